//! Restores refs from a backup into a running cluster.

mod pins;
mod precedence;

use std::pin::pin;

use futures::{Stream, StreamExt, TryStreamExt};
use tokio::sync::Semaphore;
use tonic::Status;
use weir_core::Digest;
use weir_metadata::{
    ClusterState, Command, Ref, RefKey,
    archive::{ArchiveId, ArchiveStep},
    push::Replacement,
    refs::rows::ref_of_row,
};
use weir_proto::cluster::{LostPin, RefRow, RestoreRefsResponse};

use self::precedence::Precedence;
use crate::{
    refs::{Refs, damage::Checker},
    to_status,
};

/// Maximum number of concurrent Raft proposals. Concurrent proposals share disk syncs.
const MAX_CONCURRENT_PROPOSALS: usize = 256;

/// Maximum number of refs whose blobs are checked concurrently.
const MAX_CONCURRENT_CHECKS: usize = 8;

const PINNED_OTHERWISE: &str =
    "it is pinned with other content; run `weir ref unpin --name '*' URI` and restore again";

/// The outcome of restoring one ref from a backup.
#[derive(Default)]
struct Outcome {
    is_restored: bool,
    has_pin: bool,
    lost_pin: Option<LostPin>,
    /// The ref's key, if it is pinned and relies on the archive.
    archived_pin: Option<RefKey>,
}

impl Refs {
    /// Restores refs from a backup. An existing ref is newer than any backup, and stays unless the
    /// backup has a pin for it, which would have prevented a later push, or has [`Precedence`] for
    /// another reason.
    pub(crate) async fn restore_refs(
        &self,
        rows: impl Stream<Item = Result<RefRow, Status>>,
    ) -> Result<RestoreRefsResponse, Status> {
        let opened = self.cluster.consensus.opened().await;
        opened.map_err(to_status)?;
        self.cluster.fresh_state().await?;
        let checker = &self.checker();
        let checks = &Semaphore::new(MAX_CONCURRENT_CHECKS);
        let restore = async |row: Result<_, Status>| self.restore_ref(row?, checker, checks).await;
        let mut outcomes = pin!(rows.map(restore).buffer_unordered(MAX_CONCURRENT_PROPOSALS));
        let mut sum = RestoreRefsResponse::default();
        let mut has_pins = false;
        let mut archived = Vec::new();
        while let Some(outcome) = outcomes.try_next().await? {
            if outcome.is_restored {
                sum.restored += 1
            } else {
                sum.kept += 1
            }
            sum.lost_pins.extend(outcome.lost_pin);
            archived.extend(outcome.archived_pin);
            has_pins |= outcome.has_pin;
        }
        let state = self.cluster.consensus.state().borrow().clone();
        if has_pins || (sum.restored > 0 && !state.retention.rules.text.is_empty()) {
            // The blobs of restored refs stay marked only once a retention pass has seen them. The
            // pass also reports damage.
            self.cluster.propose(Command::RequestPass).await?;
        }
        if state.archive.is_some() {
            // Abort any garbage collection that has not seen the refs. It may already have retired
            // their packs, so check them below.
            for step in [ArchiveStep::Begin, ArchiveStep::Request] {
                self.cluster
                    .propose(Command::ChangeArchive { step })
                    .await?;
            }
            let checker = self.checker();
            for key in archived {
                if let Some(found) = self.cluster.applied(&key)? {
                    let why = gap_text(checker.keep(&found).await);
                    sum.lost_pins.extend(why.map(|why| lost_pin(key, why)));
                }
            }
        }
        Ok(sum)
    }

    async fn restore_ref(
        &self,
        row: RefRow,
        checker: &Checker<'_>,
        checks: &Semaphore,
    ) -> Result<Outcome, Status> {
        let (key, mut saved) = ref_of_row(row, 0).map_err(Status::invalid_argument)?;
        let now = self.cluster.now();
        let is_pinned = saved.is_pinned_at(now);
        let state = self.cluster.consensus.state().borrow().clone();
        let was_archived = state.is_archived(&saved);
        let present = self.cluster.applied(&key)?;
        let left_out = |key, why| Outcome {
            lost_pin: is_pinned.then(|| lost_pin(key, why)),
            ..Outcome::default()
        };
        let permit = checks.acquire().await;
        let is_better = match self.precedence(&key, &mut saved, present.as_ref()).await? {
            Precedence::LeaveOut(why) => return Ok(left_out(key, why)),
            precedence => precedence == Precedence::Backup,
        };
        saved.archive = None;
        let mut trouble = None;
        let mut archive = None;
        if (is_pinned || was_archived || is_better) && !saved.value.index_only {
            match locate_blobs(checker, &state, &saved, was_archived).await {
                Ok(place) => archive = place,
                Err(_) if self.contains_purged(&state, &saved).await => {
                    let why = "it contains a purged blob, and was left out";
                    return Ok(left_out(key, why.into()));
                }
                Err(why) => trouble = Some(why),
            }
        }
        drop(permit);
        let is_restored = present.as_ref().is_none_or(|present| {
            let differs = present.value.digest != saved.value.digest;
            differs && (is_pinned || is_better) && trouble.is_none() && !present.is_pinned_at(now)
        });
        if is_restored {
            self.set_saved(&key, present.as_ref(), &saved).await?;
        }
        let has_closure = |set: &Ref| {
            (set.value.digest, set.value.manifest) == (saved.value.digest, saved.value.manifest)
        };
        // Do this for an existing ref too, because an earlier restore may have been interrupted at
        // this point.
        if let Some(set) = self.cluster.applied(&key)? {
            if let Some(archive) = archive.filter(|_| has_closure(&set) && set.archive != archive) {
                let refs = vec![(key.clone(), set.revision)];
                let round = None;
                self.cluster
                    .propose(Command::ArchiveRefs {
                        refs,
                        archive,
                        round,
                    })
                    .await?;
            }
            self.trim_and_pin(&key, &set, &saved, now).await?;
        }
        let why = match self.cluster.applied(&key)? {
            // An archived release could not be restored, and the bad value that replaced it
            // remains.
            _ if is_better && was_archived && !is_restored => {
                trouble.or(Some(PINNED_OTHERWISE.into()))
            }
            _ if !is_pinned => None,
            _ if trouble.is_some() => trouble,
            Some(set) if set.value.digest != saved.value.digest && set.is_pinned_at(now) => {
                Some(PINNED_OTHERWISE.into())
            }
            Some(set) if set.value.digest == saved.value.digest && set.is_pinned_at(now) => {
                let missing = self.unrestored_pins(&set, &saved)?;
                if missing.iter().all(|(_, pin)| !pin.holds_at(now)) {
                    None
                } else {
                    Some("it would exceed the limit of pins with those of the backup".into())
                }
            }
            _ => Some("it was changed during the restore; restore again".into()),
        };
        let is_archived = self
            .cluster
            .applied(&key)?
            .is_some_and(|set| state.is_archived(&set));
        Ok(Outcome {
            is_restored,
            has_pin: saved.has_pins(),
            archived_pin: (is_pinned && is_archived && why.is_none()).then(|| key.clone()),
            lost_pin: why.map(|why| lost_pin(key, why)),
        })
    }

    async fn contains_purged(&self, state: &ClusterState, saved: &Ref) -> bool {
        if state.blob_purges.is_empty() {
            return false;
        }
        let closure = match self.retention.closure(saved).await {
            Err(_) if state.archive.is_some() => self.archive.closure(saved).await.ok().flatten(),
            closure => closure.ok(),
        };
        let mut blobs = closure.into_iter().flatten().chain(saved.value.anchors());
        blobs.any(|blob| state.blob_purges.contains(&blob.hash))
    }

    /// Replaces the `present` ref, which has no active pin, with a saved ref without its pins.
    async fn set_saved(
        &self,
        key: &RefKey,
        present: Option<&Ref>,
        saved: &Ref,
    ) -> Result<(), Status> {
        let expected = present.map(|value| value.revision);
        let key = key.clone();
        let with = Some(saved.without_pins());
        let command = Command::ReplaceRefs {
            refs: vec![Replacement {
                key,
                expected,
                with,
            }],
            why: "restored from a backup".into(),
            now: self.cluster.now(),
        };
        self.cluster.propose(command).await
    }
}

/// Checks where the blobs of a saved ref are. Returns the archive's id if the ref has to rely on
/// the archive, or fails with the reason why the ref is incomplete.
async fn locate_blobs(
    checker: &Checker<'_>,
    state: &ClusterState,
    saved: &Ref,
    was_archived: bool,
) -> Result<Option<ArchiveId>, String> {
    // If the nodes have all blobs, the ref is archived again, since the archive may have dropped it
    // after the backup.
    let Some(gap) = gap_text(checker.keep(saved).await) else {
        return Ok(None);
    };
    let Some(agreed) = &state.archive else {
        return Err(gap);
    };
    match checker.absent_from_archive(saved).await {
        Ok(Some(absent)) => match absent.first() {
            None => Ok(Some(agreed.config.id)),
            Some(blob) => Err(format!(
                "neither the nodes nor the archive have all its blobs, such as {blob}"
            )),
        },
        // Keep the ref marked as archived, or it would be removed because of the blobs that the
        // nodes are missing.
        Err(_) if was_archived => Ok(Some(agreed.config.id)),
        _ => Err(gap),
    }
}

/// Describes why a ref may be incomplete, or returns `None` if it is complete.
fn gap_text(checked: Result<Option<Digest>, Status>) -> Option<String> {
    match checked {
        Ok(lost) => lost.map(|blob| format!("no node has its blob {blob}")),
        Err(status) => Some(format!(
            "its blobs were not all found: {}",
            status.message()
        )),
    }
}

fn lost_pin(key: RefKey, why: String) -> LostPin {
    let RefKey { instance, uri, .. } = key;
    LostPin { instance, uri, why }
}
