//! Restores refs from a backup into a running cluster.

use futures::{Stream, StreamExt, TryStreamExt};
use tokio::sync::Semaphore;
use tonic::Status;
use weir_cluster::state::{Command, NewPin, PinId, Ref, RefKey};
use weir_proto::cluster::{LostPin, RefRow, RestoreRefsResponse};

use super::{Admin, refs::convert::ref_of_row, to_status};

/// Proposals that wait for Raft at once. They share its syncs.
const PROPOSALS: usize = 256;

/// Pinned refs whose blobs are looked for at once.
const CHECKS: usize = 8;

const NAMES_NEED_FINALIZE: &str =
    "its pins became one without a name; run `weir finalize` and restore again";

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
        let (key, mut saved) = ref_of_row(row, 0).map_err(Status::invalid_argument)?;
        let now = self.now();
        let is_pinned = saved.is_pinned_at(now);
        let has_names = self.parts.consensus.state().borrow().has_named_pins();
        let loses_names = !has_names && !saved.named_pins.is_empty();
        if loses_names {
            saved.pin = saved.longest_pin().cloned();
            saved.named_pins.clear();
        }
        // The archive may have dropped it since the backup. So it counts as archived only if the
        // nodes do not have it; otherwise it is archived again.
        let is_archived = self.parts.consensus.state().borrow().is_archived(&saved);
        let mut archive = saved.archive.take().filter(|_| is_archived);
        let mut trouble = None;
        if (is_pinned || is_archived) && !saved.value.index_only {
            let _turn = checks.acquire().await;
            trouble = self.find_gap(&saved).await;
        }
        archive = archive.filter(|_| trouble.take().is_some());
        let present = self.applied(&key)?;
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
                    self.propose(id.removal(refs)).await?;
                }
            }
            let (keys, value) = (vec![key.clone()], saved.value.clone());
            self.propose(Command::SetRefs { keys, value }).await?;
        }
        // Also for one that was there: an earlier restore may have been interrupted at this point.
        if let Some(set) = self.applied(&key)? {
            if let Some(archive) =
                archive.filter(|_| set.value == saved.value && set.archive != archive)
            {
                let (refs, round) = (vec![(key.clone(), set.revision)], None);
                self.propose(Command::ArchiveRefs {
                    refs,
                    archive,
                    round,
                })
                .await?;
            }
            self.trim_and_pin(&key, &set, &saved, now).await?;
        }
        let why = match self.applied(&key)? {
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
        Ok(Outcome {
            is_restored,
            has_pin: saved.has_pins(),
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
        match self.parts.retention.keep(saved, pass).await {
            Ok(lacks) => lacks.map(|blob| format!("no node has its blob {blob}")),
            Err(error) => Some(format!("its blobs were not all found: {error}")),
        }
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
            self.propose(Command::TrimRefs {
                refs,
                parts: saved.without,
                unless_pinned_at: None,
            })
            .await?;
        }
        let is_same = set.value.digest == saved.value.digest;
        let state = self.parts.consensus.state().borrow().clone();
        let mut commands = Vec::new();
        for (id, pin) in saved.pins() {
            if !set.covers(id, pin) && (is_unfinished || (is_same && pin.holds_at(now))) {
                let (id, pin, force) = (id.clone(), pin.clone(), false);
                let refs = vec![(key.clone(), set.clone())];
                commands.extend(state.pinning(refs, &NewPin { id, pin, force }, now));
            }
        }
        for command in commands {
            self.propose(command).await?;
        }
        Ok(())
    }
}
