//! Finds damage in the bucket in the background, and triggers its repair.
//!
//! A damaged pack is retired. The next garbage collection then rewrites the blobs that refs needed
//! from it, and reports the refs for which that is not possible.

use std::{collections::HashSet, sync::Arc, time::Duration};

use tokio::time::{Instant, sleep};
use weir_core::background::Task;
use weir_metadata::{
    Command,
    archive::{ArchiveStep, DEFAULT_SCRUB_BYTES, PackId, ScrubPosition},
    leader_loop::{LeaderLoop, Turn},
};

use super::{Archive, objects, round::propose};
use crate::bucket::BucketError;

/// Interval at which the leader checks whether a pack is due for scrubbing. It is also the minimum
/// time between two damage reports.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Pause when nothing is left to verify or the bucket is failing. It is also the time before the
/// same missing blob is reported again.
const IDLE_PAUSE: Duration = Duration::from_secs(600);
/// A smaller pack counts as this many bytes towards the rate, which limits the number of requests.
const MIN_PACK_BYTES: u64 = 32 << 20;

const DAY_SECONDS: u64 = 86_400;

/// Scrubs the archive while this node is the leader. Runs until the node stops.
pub(super) async fn run(archive: Arc<Archive>, task: Task) {
    let mut turns = LeaderLoop::new(Arc::downgrade(&archive), POLL_INTERVAL);
    let mut idle = None;
    while let Some(Turn { state, .. }) = turns.next().await {
        let Some(agreed) = state.archive.as_ref() else {
            continue;
        };
        let rate = agreed.config.scrub_bytes.unwrap_or(DEFAULT_SCRUB_BYTES);
        let is_due = rate > 0
            && agreed.scrubbed.is_none_or(|last| {
                archive.now().abs_diff(last.at)
                    >= last.bytes.max(MIN_PACK_BYTES).saturating_mul(DAY_SECONDS) / rate
            });
        // A new configuration or `weir archive sync` ends the pause early.
        let is_pausing = idle.is_some_and(|(request, at): (u64, Instant)| {
            request == agreed.requested && at.elapsed() < IDLE_PAUSE
        });
        if is_due && !is_pausing {
            let scrubbed = task.run(archive.scrub_next()).await;
            if let Err(error) = &scrubbed {
                tracing::debug!(%error, "the scrub of the archive has failed; will retry");
            }
            idle = (!scrubbed.unwrap_or(false)).then(|| (agreed.requested, Instant::now()));
        }
    }
}

/// Reports the damage that this node's reads have found to the cluster. Runs until the node stops.
pub(super) async fn report_suspected_damage(archive: Arc<Archive>, task: Task) {
    let mut reported = HashSet::new();
    let mut since = Instant::now();
    loop {
        let suspected_damage = archive.reader.checks.suspected_damage().await;
        if since.elapsed() >= IDLE_PAUSE {
            (reported, since) = (HashSet::new(), Instant::now());
        }
        let run = task.begin();
        let mut outcome = archive.retire_damaged(suspected_damage.packs).await;
        if let Some(blob) = suspected_damage.gap.filter(|blob| !reported.contains(blob)) {
            let step = ArchiveStep::Request;
            outcome = propose(&archive, Command::ChangeArchive { step })
                .await
                .map(drop);
            reported.extend(outcome.is_ok().then_some(blob));
        }
        run.end(outcome.as_ref().err());
        if let Err(error) = outcome {
            tracing::debug!(%error, "cannot report damage in the archive; the next read will retry");
        }
        sleep(POLL_INTERVAL).await;
    }
}

impl Archive {
    /// Verifies the next pack that has entries without a recent verification. Returns `false` if
    /// there is no such pack.
    pub(super) async fn scrub_next(&self) -> anyhow::Result<bool> {
        let catalog = self.reader.current().await?;
        let state = self.state();
        let Some(agreed) = &state.archive else {
            return Ok(false);
        };
        let mut files = catalog.index.packs().to_vec();
        files.retain(|file| !agreed.retired.contains_key(&file.id));
        let last = agreed.scrubbed.map(|position| position.pack);
        files.sort_unstable_by_key(|file| (Some(file.id) <= last, file.id));
        for file in files {
            let Ok(Some(table)) = catalog.table(file).await else {
                continue;
            };
            let checks = &catalog.checks;
            if table.cut_off.is_empty()
                && table
                    .entries
                    .iter()
                    .all(|entry| checks.is_verified(file.id, entry))
            {
                continue;
            }
            // One request reads the entries and the table. The cached table may have come from the
            // cluster's copy, which a restore does not have.
            match objects::check(&catalog.bucket, &file, true).await {
                Ok(state) if state.is_intact() => {
                    checks.note_verified(file.id, table.entries.iter())
                }
                Ok(_) | Err(BucketError::NotFound(_)) => {
                    checks.distrust(file.id);
                    self.retire_damaged([file.id]).await?;
                }
                // A locked or cold pack is not known to be damaged.
                Err(error) if error.is_rejection() => {}
                Err(error) => return Err(error.into()),
            }
            self.notes_changed.notify_one();
            let pack = file.id;
            let bytes = file.size;
            let at = self.now();
            let position = ScrubPosition { pack, bytes, at };
            let step = ArchiveStep::Scrubbed { position };
            propose(self, Command::ChangeArchive { step }).await?;
            return Ok(true);
        }
        Ok(false)
    }

    /// Retires damaged packs, and requests a collection if any was still in use.
    async fn retire_damaged(&self, packs: impl IntoIterator<Item = PackId>) -> anyhow::Result<()> {
        let state = self.state();
        let is_used = |id: &PackId| {
            state
                .archive
                .iter()
                .any(|archive| !archive.retired.contains_key(id))
        };
        let packs: Vec<_> = packs.into_iter().filter(is_used).collect();
        if packs.is_empty() {
            return Ok(());
        }
        tracing::error!(
            ?packs,
            "packs of the archive are damaged or gone; replacing them"
        );
        let round = None;
        let at = self.start_of_grace();
        for step in [
            ArchiveStep::Retire { round, packs, at },
            ArchiveStep::Request,
        ] {
            propose(self, Command::ChangeArchive { step }).await?;
        }
        Ok(())
    }
}
