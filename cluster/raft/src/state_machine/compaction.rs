//! Ref store compaction: after each snapshot, its refs become the base table of a new database.
//!
//! The same step replaces a damaged base table. The snapshot and the base table are two copies of
//! the refs, and each can be rebuilt from the other ([`crate::snapshot::repair`]).

use std::{io, time::Duration};

use weir_core::{background::Task, blocking};

use super::{StateMachine, rebuild::APPLY_HEADROOM_BYTES};

/// Pause after a failed compaction, because each attempt may write all refs.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

/// Maximum time that one write of a series waits for a compaction, which may be slow or failing.
const MAX_WRITE_DELAY: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl StateMachine {
    /// Implements [`Consensus::compacted`](weir_metadata::consensus::Consensus::compacted).
    pub(crate) async fn wait_compacted(&self) {
        let waiting = async {
            while self.shared.rows().is_some_and(|rows| rows.is_bloated()) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(MAX_WRITE_DELAY, waiting).await;
    }

    /// Verifies the ref store once, and then compacts it whenever that is due. Runs until Raft
    /// stops.
    pub(crate) async fn run_compaction(self, task: Task) {
        if let Some(rows) = self.shared.rows()
            && let Ok(Err(error)) = blocking::run(move || rows.verify()).await
        {
            tracing::warn!(%error, "applied state is damaged; restoring it from the snapshot");
        }
        loop {
            let machine = self.clone();
            let run = task.begin();
            // An error means that Raft has stopped.
            let Ok(compacted) = blocking::run(move || machine.compact()).await else {
                return;
            };
            run.end(compacted.as_ref().err());
            match compacted {
                Ok(()) => self.shared.compaction_due.notified().await,
                Err(error) => {
                    tracing::warn!(%error, "applied state cannot be compacted yet");
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            }
        }
    }

    /// Compacts the ref store with the newest snapshot, if that is useful. Blocks.
    pub(super) fn compact(&self) -> io::Result<()> {
        let Some(rows) = self.shared.rows() else {
            return Ok(());
        };
        let snapshots = self.snapshots();
        let outcome = snapshots.newest().and_then(|newest| match newest {
            Some((file, head)) if rows.should_compact(&head.position)? => {
                if snapshots.disk().free_bytes()? < file.len + APPLY_HEADROOM_BYTES {
                    return Err(io::ErrorKind::StorageFull.into());
                }
                rows.compact(&head, snapshots.read(&file)?.1)
            }
            None if rows.is_damaged() => snapshots.find_damage()?.map_or(Ok(()), Err),
            _ => Ok(()),
        });
        match &outcome {
            Err(error) if rows.is_damaged() && error.kind() == io::ErrorKind::InvalidData => {
                tracing::error!(%error, "both copies of some refs are damaged; replace this node");
            }
            Err(error) if error.kind() == io::ErrorKind::InvalidData => snapshots.request_check(),
            _ => {}
        }
        outcome
    }
}
