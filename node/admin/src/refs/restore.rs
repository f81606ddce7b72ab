//! Restores refs from a backup into a running cluster.

use std::pin::pin;

use futures::{Stream, StreamExt, TryStreamExt};
use tokio::sync::Semaphore;
use tonic::Status;
use weir_core::Digest;
use weir_proto::cluster::{LostPin, RefRow, RestoreRefsResponse};
use weir_state::{
    ClusterState, Command, NewPin, PinId, Ref, RefKey, archive::ArchiveStep, refs::rows::ref_of_row,
};

use crate::{
    refs::{Refs, damage::Checker},
    to_status,
};

/// Proposals that wait for Raft at once. They share its syncs.
const PROPOSALS: usize = 256;

/// Pinned refs whose blobs are looked for at once.
const CHECKS: usize = 8;

const NAMES_NEED_FINALIZE: &str =
    "its pins became one without a name; run `weir finalize` and restore again";

/// What became of one ref of a backup.
#[derive(Default)]
struct Outcome {
    is_restored: bool,
    has_pin: bool,
    lost_pin: Option<LostPin>,
    /// Its key, if it is pinned and relies on the archive.
    archived_pin: Option<RefKey>,
}

impl Refs {
    /// Sets refs. Those that exist are newer than any backup, and stay unless it has a pin for
    /// them: that would have kept a later push out.
    pub(crate) async fn restore_refs(
        &self,
        rows: impl Stream<Item = Result<RefRow, Status>>,
    ) -> Result<RestoreRefsResponse, Status> {
        let opened = self.cluster.consensus.opened().await;
        opened.map_err(to_status)?;
        self.cluster.fresh_state().await?;
        let (checker, checks) = (&self.checker(), &Semaphore::new(CHECKS));
        let restore = async |row: Result<_, Status>| self.restore_ref(row?, checker, checks).await;
        let mut outcomes = pin!(rows.map(restore).buffer_unordered(PROPOSALS));
        let (mut sum, mut has_pins, mut archived) =
            (RestoreRefsResponse::default(), false, Vec::new());
        while let Some(outcome) = outcomes.try_next().await? {
            match outcome.is_restored {
                true => sum.restored += 1,
                false => sum.kept += 1,
            }
            sum.lost_pins.extend(outcome.lost_pin);
            archived.extend(outcome.archived_pin);
            has_pins |= outcome.has_pin;
        }
        let state = self.cluster.consensus.state().borrow().clone();
        if has_pins || (sum.restored > 0 && !state.retention.rules.text.is_empty()) {
            // Their blobs stay marked only if a pass has seen them. It also reports damage.
            self.cluster.propose(Command::RequestPass).await?;
        }
        if state.archive.is_some() {
            // A collection that has not seen the refs ends here, but may have doomed their packs.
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
        let has_names = self.cluster.consensus.state().borrow().has_named_pins();
        let loses_names = !has_names && !saved.named_pins.is_empty();
        if loses_names {
            saved.pin = saved.longest_pin().cloned();
            saved.named_pins.clear();
        }
        let state = self.cluster.consensus.state().borrow().clone();
        let was_archived = state.is_archived(&saved);
        saved.archive = None;
        let (mut trouble, mut archive) = (None, None);
        if (is_pinned || was_archived) && !saved.value.index_only {
            let _turn = checks.acquire().await;
            trouble = gap_text(checker.keep(&saved).await);
            // What the nodes have is archived again. The archive may have dropped it since the backup.
            if let Some(agreed) = state.archive.as_ref().filter(|_| trouble.is_some()) {
                match checker.absent_from_archive(&saved).await {
                    Ok(Some(absent)) if absent.is_empty() => {
                        (trouble, archive) = (None, Some(agreed.config.id))
                    }
                    Ok(absent) => {
                        let blob = absent.and_then(|it| it.first().copied());
                        let why = blob.map(|it| {
                            format!(
                                "neither the nodes nor the archive have all its blobs, such as {it}"
                            )
                        });
                        trouble = why.or(trouble);
                    }
                    // Without the flag, the ref would be removed for the blobs that the nodes lack.
                    Err(_) if was_archived => (trouble, archive) = (None, Some(agreed.config.id)),
                    Err(_) => {}
                }
            }
            if trouble.is_some() && self.contains_purged(&state, &saved).await {
                let why = "it contains a purged blob, and was left out".into();
                return Ok(Outcome {
                    lost_pin: is_pinned.then(|| lost_pin(key, why)),
                    ..Outcome::default()
                });
            }
        }
        let present = self.cluster.applied(&key)?;
        let is_restored = present.as_ref().is_none_or(|present| {
            let differs = present.value.digest != saved.value.digest;
            differs && is_pinned && trouble.is_none() && !present.is_pinned_at(now)
        });
        if is_restored {
            // Its pins have ended, but may have held at the time of the saved push.
            if let Some(present) = &present {
                let ended: Vec<PinId> = present.pins().map(|(id, _)| id.clone()).collect();
                for id in ended {
                    let refs = vec![(key.clone(), present.revision)];
                    self.cluster.propose(id.removal(refs)).await?;
                }
            }
            let (keys, value) = (vec![key.clone()], saved.value.clone());
            self.cluster
                .propose(Command::SetRefs { keys, value })
                .await?;
        }
        let has_closure = |set: &Ref| {
            (set.value.digest, set.value.manifest) == (saved.value.digest, saved.value.manifest)
        };
        // Also for one that was there: an earlier restore may have been interrupted at this point.
        if let Some(set) = self.cluster.applied(&key)? {
            if let Some(archive) = archive.filter(|_| has_closure(&set) && set.archive != archive) {
                let (refs, round) = (vec![(key.clone(), set.revision)], None);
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
            _ if !is_pinned => None,
            _ if trouble.is_some() => trouble,
            Some(set) if set.value.digest != saved.value.digest && set.is_pinned_at(now) => Some(
                "it is pinned with other content; run `weir ref unpin --name '*' URI` and restore \
                 again"
                    .into(),
            ),
            Some(set) if set.value.digest == saved.value.digest && set.is_pinned_at(now) => {
                let mut in_force = saved.pins().filter(|(_, pin)| pin.holds_at(now));
                if loses_names {
                    Some(NAMES_NEED_FINALIZE.into())
                } else if in_force.all(|(id, pin)| set.covers(id, pin)) {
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

    /// Gives a ref the trimmed parts and the pins of a saved one with the same content. A pin is
    /// never shortened.
    async fn trim_and_pin(
        &self,
        key: &RefKey,
        set: &Ref,
        saved: &Ref,
        now: u64,
    ) -> Result<(), Status> {
        let refs = vec![(key.clone(), set.revision)];
        let is_unfinished = set.value == saved.value && !set.has_pins();
        if is_unfinished && set.without != saved.without {
            self.cluster
                .propose(Command::TrimRefs {
                    refs,
                    parts: saved.without,
                    unless_pinned_at: None,
                })
                .await?;
        }
        let is_same = set.value.digest == saved.value.digest;
        let state = self.cluster.consensus.state().borrow().clone();
        let mut commands = Vec::new();
        for (id, pin) in saved.pins() {
            if !set.covers(id, pin) && (is_unfinished || (is_same && pin.holds_at(now))) {
                let (id, pin, force) = (id.clone(), pin.clone(), false);
                let refs = vec![(key.clone(), set.clone())];
                commands.extend(state.pinning(refs, &NewPin { id, pin, force }, now));
            }
        }
        for command in commands {
            self.cluster.propose(command).await?;
        }
        Ok(())
    }
}

/// Why a ref may be incomplete, if it may.
fn gap_text(checked: Result<Option<Digest>, Status>) -> Option<String> {
    match checked {
        Ok(lacks) => lacks.map(|blob| format!("no node has its blob {blob}")),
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
