//! Log compaction: removes the entries that a snapshot covers.
//!
//! The most recent of those entries are retained, so that a node that was briefly down can catch up
//! without a snapshot. A leader also retains the entries that it has yet to send to responsive
//! nodes. Receiving a snapshot takes longer the more refs there are, and pushes continue in the
//! meantime. If the log were compacted past the snapshot being sent, the receiver would need
//! another one afterwards, and might never catch up. The number of retained entries is limited,
//! because a node may respond and still make no progress.
//!
//! Each of these amounts is limited both in entries and in bytes, since one push may contain
//! megabytes of URIs. openraft's own compaction policy ignores snapshot receivers, so it is
//! disabled.

use std::{sync::Arc, time::Duration};

use openraft::RaftMetrics;
use weir_core::background::Task;

use super::LogStore;
use crate::{consensus::RaftConsensus, membership::reconciler::is_responsive, types::TypeConfig};

/// Interval between checks of whether the log can be compacted.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The log always retains the snapshot interval divided by this number.
const MIN_RETAINED_DIVISOR: u64 = 10;

/// Maximum number of snapshot intervals that the log retains for nodes that are catching up.
const MAX_RETAINED_INTERVALS: u64 = 8;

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
        let is_due = last_before(bytes) > snapshot || this.machine.needs_snapshot(snapshot);
        // Request at most one snapshot per applied index: a snapshot can only cover applied
        // entries.
        if is_due && applied > snapshot && requested.replace(applied) != Some(applied) {
            // An error means that Raft has stopped.
            let _ = this.raft.trigger().snapshot().await;
        }
        let by_bytes =
            [bytes * MAX_RETAINED_INTERVALS, bytes / MIN_RETAINED_DIVISOR].map(last_before);
        let upto = last_purgeable(snapshot, slowest(&metrics), snapshot_entries, by_bytes);
        if upto > purged && this.raft.trigger().purge_log(upto).await.is_err() {
            // Raft has stopped.
            return;
        }
    }
}

/// Returns the highest log index that has been replicated to all responsive nodes.
fn slowest(metrics: &RaftMetrics<TypeConfig>) -> Option<u64> {
    let replication = metrics.replication.iter().flatten();
    let needed = replication
        .filter(|(id, _)| is_responsive(metrics, **id))
        .map(|(_, matched)| matched.map_or(0, |last| last.index));
    needed.min()
}

/// Returns the index of the last entry that may be purged. `snapshot` is the last index that the
/// snapshot covers. `by_bytes` holds the last indices outside the maximum and the minimum number of
/// retained bytes.
fn last_purgeable(
    snapshot: u64,
    slowest: Option<u64>,
    snapshot_entries: u64,
    by_bytes: [u64; 2],
) -> u64 {
    let retaining =
        |entries, by_bytes: u64| snapshot.saturating_sub(entries).max(by_bytes.min(snapshot));
    let long = retaining(snapshot_entries * MAX_RETAINED_INTERVALS, by_bytes[0]);
    let short = retaining(snapshot_entries / MIN_RETAINED_DIVISOR, by_bytes[1]);
    slowest.map_or(short, |slowest| slowest.max(long).min(short))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_reaches_back_to_the_slowest_that_answers_within_a_limit() {
        // A single node, a follower, or a leader whose followers are up to date.
        assert_eq!(last_purgeable(10_000, None, 100, [0; 2]), 9_990);
        assert_eq!(last_purgeable(10_000, Some(12_000), 100, [0; 2]), 9_990);
        // A follower that is behind, and a follower that is receiving its first snapshot.
        assert_eq!(last_purgeable(10_000, Some(9_500), 100, [0; 2]), 9_500);
        assert_eq!(last_purgeable(10_000, Some(0), 100, [0; 2]), 9_200);
        // There is no snapshot yet, or the log is still short.
        assert_eq!(last_purgeable(0, Some(0), 100, [0; 2]), 0);
        assert_eq!(last_purgeable(50, Some(0), 100, [0; 2]), 0);
        // With large entries, the byte limits apply.
        assert_eq!(last_purgeable(50, Some(0), 100, [20, 70]), 20);
        assert_eq!(last_purgeable(50, None, 100, [20, 70]), 50);
    }
}
