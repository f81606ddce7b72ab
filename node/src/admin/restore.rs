//! Restores refs from a backup into a running cluster.

use futures::{Stream, StreamExt, TryStreamExt};
use tokio::sync::Semaphore;
use tonic::Status;
use weir_cluster::{
    Digest,
    state::{Command, Pin, Ref, RefKey, RefKind, RefValue, refs::manifest::ArtifactParts},
};
use weir_proto::cluster::{LostPin, RefRow, RestoreRefsResponse};

use super::{Admin, to_status};

/// Proposals that wait for Raft at once. They share its syncs.
const PROPOSALS: usize = 256;

/// Pinned refs whose blobs are looked for at once.
const CHECKS: usize = 8;

/// What became of one ref of a backup.
struct Outcome {
    is_restored: bool,
    has_pin: bool,
    lost_pin: Option<LostPin>,
}

impl Admin {
    /// Sets refs. Those that exist are newer than any backup, and stay unless it has a pin for
    /// them: that would have kept a later push out.
    pub(super) async fn restore_refs(
        &self,
        rows: impl Stream<Item = Result<RefRow, Status>>,
    ) -> Result<RestoreRefsResponse, Status> {
        let opened = self.parts.consensus.opened().await;
        opened.map_err(to_status)?;
        self.fresh_state().await?;
        let checks = &Semaphore::new(CHECKS);
        let begin = (RestoreRefsResponse::default(), false);
        let (sum, has_pins) = rows
            .map(async |row| self.restore_ref(row?, checks).await)
            .buffer_unordered(PROPOSALS)
            .try_fold(begin, async |(mut sum, has_pins), outcome| {
                match outcome.is_restored {
                    true => sum.restored += 1,
                    false => sum.kept += 1,
                }
                sum.lost_pins.extend(outcome.lost_pin);
                Ok((sum, has_pins || outcome.has_pin))
            })
            .await?;
        if has_pins {
            // Their blobs stay marked only if a pass has seen the pins.
            self.propose(Command::RequestPass).await?;
        }
        Ok(sum)
    }

    async fn restore_ref(&self, row: RefRow, checks: &Semaphore) -> Result<Outcome, Status> {
        let (key, saved) = ref_of_row(row, 0).map_err(Status::invalid_argument)?;
        let now = self.now();
        let is_pinned = saved.is_pinned_at(now);
        let mut trouble = None;
        if is_pinned && !saved.value.index_only {
            let _turn = checks.acquire().await;
            trouble = self.find_gap(&saved).await;
        }
        let present = self.applied(&key)?;
        let is_restored = present.as_ref().is_none_or(|present| {
            let differs = present.value.digest != saved.value.digest;
            differs && is_pinned && trouble.is_none() && !present.is_pinned_at(now)
        });
        if is_restored {
            // Its pin has ended, but may have held at the time of the saved push.
            if let Some(present) = present.filter(|present| present.pin.is_some()) {
                let refs = vec![(key.clone(), present.revision)];
                self.propose(Command::PinRefs { refs, pin: None }).await?;
            }
            let (keys, value) = (vec![key.clone()], saved.value.clone());
            self.propose(Command::SetRefs { keys, value }).await?;
        }
        // Also for one that was there: an earlier restore may have been interrupted at this point.
        if let Some(set) = self.applied(&key)? {
            self.trim_and_pin(&key, &set, &saved, now).await?;
        }
        let why = match self.applied(&key)? {
            _ if !is_pinned => None,
            _ if trouble.is_some() => trouble,
            Some(set) if set.value.digest != saved.value.digest && set.is_pinned_at(now) => Some(
                "it is pinned with other content; run `weir ref unpin` and restore again".into(),
            ),
            Some(set) if set.value.digest == saved.value.digest && set.is_pinned_at(now) => None,
            _ => Some("it was changed during the restore; restore again".into()),
        };
        Ok(Outcome {
            is_restored,
            has_pin: saved.pin.is_some(),
            lost_pin: why.map(|why| LostPin {
                instance: key.instance,
                uri: key.uri,
                why,
            }),
        })
    }

    /// Marks the blobs of a ref as kept; says why it may be incomplete, if it may.
    async fn find_gap(&self, saved: &Ref) -> Option<String> {
        let pass = self.parts.consensus.state().borrow().retention.next_pass();
        match self.parts.keeper.keep(saved, pass).await {
            Ok(lacks) => lacks.map(|blob| format!("no node has its blob {blob}")),
            Err(error) => Some(format!("its blobs were not all found: {error}")),
        }
    }

    /// Gives a ref the trimmed parts and the pin of a saved one with the same content. A pin is
    /// never shortened.
    async fn trim_and_pin(
        &self,
        key: &RefKey,
        set: &Ref,
        saved: &Ref,
        now: u64,
    ) -> Result<(), Status> {
        let refs = vec![(key.clone(), set.revision)];
        let is_unfinished = set.value == saved.value && set.pin.is_none();
        if is_unfinished && set.without != saved.without {
            self.propose(Command::TrimRefs {
                refs: refs.clone(),
                parts: saved.without,
                unless_pinned_at: None,
            })
            .await?;
        }
        let end = |it: &Ref| it.pin.as_ref().map(|pin| pin.until.unwrap_or(u64::MAX));
        let is_same = set.value.digest == saved.value.digest;
        if end(saved) > end(set) && (is_unfinished || (is_same && saved.is_pinned_at(now))) {
            let pin = saved.pin.clone();
            self.propose(Command::PinRefs { refs, pin }).await?;
        }
        Ok(())
    }

    fn applied(&self, key: &RefKey) -> Result<Option<Ref>, Status> {
        let found = self.parts.consensus.applied_ref(key);
        found.map_err(to_status)
    }
}

/// The ref of a row, with this revision; an error says what is wrong with it.
pub(crate) fn ref_of_row(row: RefRow, revision: u64) -> Result<(RefKey, Ref), String> {
    let kind = match &*row.kind {
        "blob" => RefKind::Blob,
        "directory" => RefKind::Directory,
        "buildstream1" => RefKind::BuildStream1,
        other => return Err(format!("refs of kind {other:?} are not known here")),
    };
    let qualifiers = row.qualifiers.iter().map(|text| {
        let (name, value) = text.split_once('=').ok_or("a qualifier has no value")?;
        Ok((name.to_owned(), value.to_owned()))
    });
    let qualifiers: Result<_, String> = qualifiers.collect();
    let manifest = (!row.manifest.is_empty()).then(|| digest(&row.manifest));
    let without = row.without.iter();
    let found = Ref {
        value: RefValue {
            digest: digest(&row.blob)?,
            manifest: manifest.transpose()?,
            index_only: row.index_only,
            expire_at: Some(row.expire_at).filter(|at| *at > 0),
            pushed_at: row.pushed_at,
            pushed_by: row.pushed_by,
        },
        revision,
        pin: row.pin.map(|pin| Pin {
            until: (pin.until > 0).then_some(pin.until),
            note: pin.note,
        }),
        without: without
            .filter_map(|it| ArtifactParts::of_name(it))
            .collect(),
    };
    Ok((RefKey::new(kind, row.instance, row.uri, qualifiers?), found))
}

pub(super) fn digest(key: &str) -> Result<Digest, String> {
    let digest = Digest::parse_key(key).map_err(|error| error.to_string())?;
    digest.ok_or_else(|| format!("{key:?} names no blob"))
}
