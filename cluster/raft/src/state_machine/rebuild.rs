//! Rebuilds a failed ref store in the running process.
//!
//! A sled database is unusable after one failed write, and sled also writes from its own threads at
//! unpredictable times. So a failed store is rebuilt in place from the newest snapshot and the
//! journal, as it would be at startup, as soon as there is free space. The tempting alternative is
//! to ensure free space before each write. That is impossible, because other writers can fill the
//! volume between the check and the write.

use std::{io, sync::Arc, time::Duration};

use openraft::LogIdOptionExt;
use weir_core::{blocking, disk::is_shortage};
use weir_metadata::Response;

use super::{BATCH_ENTRIES, StateMachine, applied::AppliedState};

/// Minimum free space required before writing to the ref store. It is several times the size of a
/// transaction plus sled's background writes.
pub(super) const APPLY_HEADROOM_BYTES: u64 = 4 << 20;
/// Pause between checks of the free space.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Pause between attempts to rebuild the ref store, each of which may read all refs.
const REBUILD_PAUSE: Duration = Duration::from_secs(1);

impl StateMachine {
    /// Waits until the volume has enough free space for a transaction, which avoids most ref store
    /// failures on a full disk. In the meantime Raft continues to vote and append, using its
    /// reserved space.
    pub(super) async fn wait_for_space(&self) {
        let disk = self.shared.snapshots.disk();
        let mut warned = false;
        loop {
            // If the free space is unknown, proceed: on a full disk the write itself fails.
            let free = disk.free_bytes().unwrap_or(u64::MAX);
            if free >= APPLY_HEADROOM_BYTES || disk.release_reserve() {
                return;
            }
            if !warned {
                tracing::warn!(
                    free,
                    "the disk is full; committed changes are applied when space is available"
                );
                warned = true;
            }
            tokio::time::sleep(SPACE_CHECK_INTERVAL).await;
        }
    }

    /// Rebuilds the ref store from the newest snapshot and the journal, up to the entry `last`.
    /// Retries while the disk is full. Returns the responses to the entries from `first` onwards.
    pub(super) async fn rebuild(&self, first: u64, last: u64) -> io::Result<Vec<Response>> {
        loop {
            self.wait_for_space().await;
            match self.try_rebuild(first, last).await {
                Err(error) if is_shortage(&error) => {
                    tracing::warn!(%error, "applied state cannot be rebuilt yet");
                    tokio::time::sleep(REBUILD_PAUSE).await;
                }
                outcome => return outcome,
            }
        }
    }

    async fn try_rebuild(&self, first: u64, last: u64) -> io::Result<Vec<Response>> {
        let shared = Arc::clone(&self.shared);
        // Readers of the failed database continue to use its unlinked files.
        let restoring = move || AppliedState::restore(&*shared.stores, &shared.snapshots);
        let restored = blocking::run(restoring).await;
        let mut applied = restored.map_err(io::Error::other)??;
        let mut responses = Vec::new();
        // The log starts at index 0, the only entry that names the voter of a single-node cluster.
        while applied.position.last.next_index() <= last {
            let next = applied.position.last.next_index();
            let mut entries = (self.shared.entries)(next..last + 1).await?;
            let in_order = entries.iter().zip(next..);
            let in_order = in_order.take_while(|(entry, index)| entry.log_id.index == *index);
            let count = in_order.take(BATCH_ENTRIES).count();
            if count == 0 {
                let reason = format!("entry {next} is in no snapshot and not in the journal");
                return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
            }
            entries.truncate(count);
            let already_applied = entries.iter().filter(|entry| entry.log_id.index < first);
            let already_applied = already_applied.count();
            let applying = move || {
                let responses = applied.apply(entries, |_| Ok(()));
                responses.map(|responses| (applied, responses))
            };
            let more;
            (applied, more) = blocking::run(applying).await.map_err(io::Error::other)??;
            responses.extend(more.into_iter().skip(already_applied));
        }
        tracing::info!(applied = last, "applied state is rebuilt");
        let shared = Arc::clone(&self.shared);
        let taking_over = move || {
            shared.set_rows(Some(Arc::clone(&applied.rows)));
            shared.publish(&applied);
            *shared.applied_state() = Some(applied);
        };
        blocking::run(taking_over).await.map_err(io::Error::other)?;
        Ok(responses)
    }
}

pub(super) fn being_rebuilt() -> io::Error {
    io::Error::other("applied state is being rebuilt")
}

pub(super) fn warn_of_lost_rows(error: &io::Error) {
    tracing::warn!(
        %error,
        "the applied state database failed; rebuilding it from the snapshot and the journal"
    );
}
