//! Raft settings: the `[raft]` section of `weir.toml`.

use serde::{Deserialize, Serialize};
use weir_core::{NodeId, types::units::deserialize::milliseconds};

use crate::consensus::QUEUE_LIMIT;

/// Timing and snapshot settings for Raft. Use the same values on all nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RaftConfig {
    /// Milliseconds between the leader's heartbeats.
    #[serde(deserialize_with = "milliseconds")]
    pub heartbeat_ms: u64,
    /// Lower bound of the election timeout, in milliseconds. Each node picks a random timeout
    /// between this and `election_max_ms`, and may start an election after hearing nothing for that
    /// long. A shorter timeout detects a dead leader sooner, but if it is too short, a stalled disk
    /// causes an election. Use at least three heartbeats, and ten times the duration of an fsync.
    #[serde(deserialize_with = "milliseconds")]
    pub election_min_ms: u64,
    #[serde(deserialize_with = "milliseconds")]
    pub election_max_ms: u64,
    /// Number of log entries after which a snapshot is taken and the log is compacted. Each node
    /// adds up to 50%, so that the nodes do not all write their refs at the same time. A lower
    /// value makes restarts faster. A higher value lets a node that was down catch up without a
    /// snapshot.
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
    /// Validates the settings, and returns the key and an error message for each invalid value.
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

    /// Returns the number of log entries between two snapshots on node `me`. The amount added to
    /// `snapshot_entries` is derived from the node id. Ids are random, so the intervals differ and
    /// the nodes' snapshots drift apart.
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
            // `super::log::compaction` purges the log instead of openraft.
            max_in_snapshot_log_to_keep: u64::MAX,
            // Elections are disabled until the gate opens. While the founding node catches up, it
            // replays memberships in which it was the only voter.
            enable_elect: false,
            // A returning node must not depose a leader that the others still follow.
            enable_pre_vote: Some(true),
            // The heartbeats of a leader without a majority would prevent the nodes that receive
            // them from electing a new one. So it periodically suspends heartbeats, entries and
            // snapshots for the duration of a lease plus an election.
            quorum_loss_probe_interval: Some(2 * self.election_max_ms),
            // A node whose log has shrunk only passes the check-in if no leader could detect that.
            // The leader then resends the missing entries. The alternative, stopping the leader,
            // would harm the other nodes too.
            allow_log_reversion: Some(true),
            // Otherwise a restarted leader would campaign immediately, despite `enable_elect` and
            // before it has checked in.
            enable_leader_restore: Some(false),
            // Snapshot transfers are bounded by the deadlines in `super::transport` instead.
            install_snapshot_timeout: 600_000,
            max_payload_entries: 1_024,
            // By default, this pause before another call to an unreachable node grows to a second.
            // The connection has its own backoff, which ends when that node checks in.
            backoff: Some("200ms ...200ms".into()),
            // Each advance of the commit index occupies a slot in this channel until it is applied,
            // and Raft stalls when the channel is full. At most this many proposals are queued on
            // one node.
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
        let min = config.snapshot_entries;
        assert!(intervals.iter().all(|n| (min..min * 3 / 2).contains(n)));
    }
}
