//! Rebuild of lost rows in the running process.
//!
//! sled is lost to a process once one of its writes failed, and it also writes
//! on threads of its own, whenever it likes. So rows that fail are rebuilt where
//! they stand, from the newest snapshot and the journal, as a start does with
//! damaged ones, and as soon as there is room. The tempting alternative, to keep
//! room free whenever sled writes, cannot be had: others fill the volume between
//! the check and the write.

use std::{io, sync::Arc, time::Duration};

use openraft::LogIdOptionExt;
use weir_core::{blocking, disk::is_shortage};
use weir_state::Response;

use super::{BATCH_ENTRIES, StateMachine, applied::AppliedState};

/// Least free space before rows are written: a transaction and what sled writes on
/// its own, several times over.
pub(super) const APPLY_HEADROOM_BYTES: u64 = 4 << 20;
/// Pause between checks of the free space.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Pause between attempts to rebuild the rows: each may read all refs.
const REBUILD_PAUSE: Duration = Duration::from_secs(1);

impl StateMachine {
    /// Waits until the volume has room for a transaction, which spares the rows
    /// most failures on a full disk. Raft votes and appends meanwhile, from its
    /// reserve, and the entries are applied when there is room.
    pub(super) async fn wait_for_space(&self) {
        let disk = self.shared.snapshots.disk();
        let mut warned = false;
        loop {
            // If that is unknown, the write itself fails on a full disk.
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

    /// Rebuilds the rows from the newest snapshot and the journal up to the entry
    /// `last`; tries again while the disk is full. Returns the responses to the
    /// entries from `first` on.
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
        // Readers of the lost rows go on in files that have no name any more.
        let restoring = move || AppliedState::restore(&*shared.stores, &shared.snapshots);
        let restored = blocking::run(restoring).await;
        let mut applied = restored.map_err(io::Error::other)??;
        let mut responses = Vec::new();
        // The log begins at 0, with the only entry that names the voter of a single node.
        while applied.position.last.next_index() <= last {
            let next = applied.position.last.next_index();
            let mut entries = (self.shared.entries)(next..last + 1).await?;
            let in_order = entries.iter().zip(next..);
            let in_order = in_order.take_while(|(entry, index)| entry.log_id.index == *index);
            let count = in_order.take(BATCH_ENTRIES).count();
            if count == 0 {
                let why = format!("entry {next} is in no snapshot and not in the journal");
                return Err(io::Error::new(io::ErrorKind::InvalidData, why));
            }
            entries.truncate(count);
            let answered = entries.iter().filter(|entry| entry.log_id.index < first);
            let answered = answered.count();
            let applying = move || {
                let responses = applied.apply(entries, |_| Ok(()));
                responses.map(|responses| (applied, responses))
            };
            let more;
            (applied, more) = blocking::run(applying).await.map_err(io::Error::other)??;
            responses.extend(more.into_iter().skip(answered));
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
        "applied state is lost to this process; rebuilding it from the snapshot and the journal"
    );
}
