//! Log compaction: removes the entries that a snapshot stands in for.
//!
//! Entries in a snapshot may go from the log, but for a part that lets a node which
//! was away for a moment catch up without one. A leader also keeps entries that nodes
//! which answer have yet to be sent. Receiving a snapshot takes as long as there are
//! refs, and pushes go on meanwhile: were the log cut under it, the receiver would need
//! another snapshot when it is done, and so on for ever. Up to a limit, since a node
//! may answer and never catch up.
//!
//! Each of these amounts is limited in entries and in bytes, since one push may have megabytes of
//! URIs. openraft's own rule knows no receivers, so it is switched off.

use std::{sync::Arc, time::Duration};

use openraft::RaftMetrics;
use weir_core::background::Task;

use super::LogStore;
use crate::raft::{
    consensus::RaftConsensus, membership::reconciler::is_responsive, types::TypeConfig,
};

/// Pause between two checks.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Part of the interval between snapshots that the log keeps in any case, as a
/// divisor.
const KEPT_PART: u64 = 10;

/// Most such intervals that the log keeps for nodes that have to catch up.
const KEPT_FOR_OTHERS: u64 = 8;

/// Compacts the log for as long as Raft runs.
pub(crate) async fn run(
    this: Arc<RaftConsensus>,
    log: LogStore,
    snapshot_entries: u64,
    task: Task,
) {
    let bytes = log.inner.snapshot_bytes;
    let last_before = |bytes| log.inner.index().last_before(bytes);
    let mut requested = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let _run = task.begin();
        let metrics = this.metrics();
        let purged = metrics.purged.map_or(0, |last| last.index);
        let snapshot = metrics.snapshot.map_or(0, |last| last.index);
        let applied = metrics.last_applied.map_or(0, |last| last.index);
        // Once for each applied index: a snapshot cannot cover entries that are not applied.
        if last_before(bytes).min(applied) > snapshot && requested.replace(applied) != Some(applied)
        {
            // An error means that Raft has stopped.
            let _ = this.raft.trigger().snapshot().await;
        }
        let by_bytes = [bytes * KEPT_FOR_OTHERS, bytes / KEPT_PART].map(last_before);
        let upto = cut(snapshot, slowest(&metrics), snapshot_entries, by_bytes);
        if upto > purged && this.raft.trigger().purge_log(upto).await.is_err() {
            // Raft has stopped.
            return;
        }
    }
}

/// Index up to which the slowest of the nodes that answer has all entries.
fn slowest(metrics: &RaftMetrics<TypeConfig>) -> Option<u64> {
    let replication = metrics.replication.iter().flatten();
    let needed = replication
        .filter(|(id, _)| is_responsive(metrics, **id))
        .map(|(_, matched)| matched.map_or(0, |last| last.index));
    needed.min()
}

/// Index of the last entry that may be removed. `snapshot` is the last index in the snapshot;
/// `by_bytes` are the last entries outside the long and the short limit in bytes.
fn cut(snapshot: u64, slowest: Option<u64>, snapshot_entries: u64, by_bytes: [u64; 2]) -> u64 {
    let keeping =
        |entries, by_bytes: u64| snapshot.saturating_sub(entries).max(by_bytes.min(snapshot));
    let long = keeping(snapshot_entries * KEPT_FOR_OTHERS, by_bytes[0]);
    let short = keeping(snapshot_entries / KEPT_PART, by_bytes[1]);
    slowest.map_or(short, |slowest| slowest.max(long).min(short))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_reaches_back_to_the_slowest_that_answers_within_a_limit() {
        // Alone, as a follower, or with others that are up to date.
        assert_eq!(cut(10_000, None, 100, [0; 2]), 9_990);
        assert_eq!(cut(10_000, Some(12_000), 100, [0; 2]), 9_990);
        // One that is behind, and one that receives its first snapshot.
        assert_eq!(cut(10_000, Some(9_500), 100, [0; 2]), 9_500);
        assert_eq!(cut(10_000, Some(0), 100, [0; 2]), 9_200);
        // Before there is a snapshot, or much of a log.
        assert_eq!(cut(0, Some(0), 100, [0; 2]), 0);
        assert_eq!(cut(50, Some(0), 100, [0; 2]), 0);
        // Large entries.
        assert_eq!(cut(50, Some(0), 100, [20, 70]), 20);
        assert_eq!(cut(50, None, 100, [20, 70]), 50);
    }
}
