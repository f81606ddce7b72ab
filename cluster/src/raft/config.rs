//! Raft settings: `[raft]` of `weir.toml`.

use serde::{Deserialize, Serialize};
use weir_core::{NodeId, types::units::deserialize::milliseconds};

use crate::raft::consensus::QUEUE_LIMIT;

/// Timing and snapshots of Raft. Use the same values on all nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RaftConfig {
    /// Milliseconds between the leader's heartbeats.
    #[serde(deserialize_with = "milliseconds")]
    pub heartbeat_ms: u64,
    /// Milliseconds of silence after which a node may call an election, at least
    /// and at most; each node draws its own between them. Shorter finds a dead
    /// leader sooner; too short, and a disk that stalls costs an election. At
    /// least three heartbeats, and ten times what an fsync takes here.
    #[serde(deserialize_with = "milliseconds")]
    pub election_min_ms: u64,
    #[serde(deserialize_with = "milliseconds")]
    pub election_max_ms: u64,
    /// Log entries after which a snapshot is made and the log cut; each node adds
    /// up to half of it, so that they do not write all refs at the same time.
    /// Fewer make a restart quicker; more let a node that was away catch up
    /// without a snapshot.
    pub snapshot_entries: u64,
}

impl Default for RaftConfig {
    fn default() -> Self {
        Self {
            heartbeat_ms: 100,
            election_min_ms: 300,
            election_max_ms: 600,
            snapshot_entries: 50_000,
        }
    }
}

impl RaftConfig {
    /// Invalid values, as key and message.
    #[must_use]
    pub fn faults(&self) -> Vec<(&'static str, String)> {
        let mut faults = Vec::new();
        let mut expect = |holds: bool, key, message: &str| {
            if !holds {
                faults.push((key, message.to_owned()));
            }
        };
        let heartbeat = self.heartbeat_ms;
        expect(
            (10..=10_000).contains(&heartbeat),
            "raft.heartbeat_ms",
            "expected 10 to 10000",
        );
        expect(
            self.election_min_ms >= 3 * heartbeat,
            "raft.election_min_ms",
            "expected at least three times raft.heartbeat_ms",
        );
        expect(
            self.election_max_ms > self.election_min_ms && self.election_max_ms <= 60_000,
            "raft.election_max_ms",
            "expected more than raft.election_min_ms and at most 60000",
        );
        expect(
            (10..=10_000_000).contains(&self.snapshot_entries),
            "raft.snapshot_entries",
            "expected 10 to 10000000",
        );
        faults
    }

    /// Entries between two snapshots of one node. Its share follows from its id:
    /// ids are drawn, so shares differ, and intervals that differ drift apart.
    fn entries_between(&self, me: NodeId) -> u64 {
        const SHARES: u64 = 1_024;
        self.snapshot_entries + self.snapshot_entries * (me.0 % SHARES) / (2 * SHARES)
    }

    pub(crate) fn to_openraft(&self, me: NodeId) -> openraft::Config {
        openraft::Config {
            cluster_name: "weir".into(),
            heartbeat_interval: self.heartbeat_ms,
            election_timeout_min: self.election_min_ms,
            election_timeout_max: self.election_max_ms,
            snapshot_policy: openraft::SnapshotPolicy::LogsSinceLast(self.entries_between(me)),
            // Left to `super::log::compaction`.
            max_in_snapshot_log_to_keep: u64::MAX,
            // Until the gate opens. A founder that catches up passes the time when it voted alone.
            enable_elect: false,
            // A node that comes back must not unseat a leader that others follow.
            enable_pre_vote: Some(true),
            // A leader without a majority would keep nodes that its heartbeats
            // reach from electing another: it pauses them for as long as a lease
            // and an election take, now and then.
            quorum_loss_probe_interval: Some(2 * self.election_max_ms),
            // A log that has become shorter passes the check-in only where no
            // leader knew better. Then the leader sends it again what it lacks;
            // the alternative, to stop the leader, harms the others too.
            allow_log_reversion: Some(true),
            // A leader that starts again may have lost entries that others hold:
            // it would give their places in its old term to other entries.
            enable_leader_restore: Some(false),
            // Our own deadlines bound it (`super::transport`).
            install_snapshot_timeout: 600_000,
            max_payload_entries: 1_024,
            // Each advance of the commit index takes a place until it is applied,
            // and where there is none left Raft itself stands still. No more
            // proposals than this wait on one node.
            state_machine_channel_size: Some(QUEUE_LIMIT as u64),
            ..openraft::Config::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn nodes_make_snapshots_at_different_entries() {
        let config = RaftConfig::default();
        let ids = (0..5).map(|number| NodeId(0x9e37_79b9_7f4a_7c15_u64.wrapping_mul(number)));
        let intervals: BTreeSet<_> = ids.map(|id| config.entries_between(id)).collect();
        assert_eq!(intervals.len(), 5, "{intervals:?}");
        let least = config.snapshot_entries;
        assert!(intervals.iter().all(|n| (least..least * 3 / 2).contains(n)));
    }
}
