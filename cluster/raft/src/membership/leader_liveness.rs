//! Leader liveness: is the known leader still backed by a majority?
//!
//! Raft keeps reporting the last leader it knew: a partitioned leader still considers itself the
//! leader, and a node that receives no messages keeps its last vote. Neither can commit anything.
//! So every message from a leader states how long ago a majority acknowledged it, and the other
//! nodes remember the latest such time.
//!
//! Liveness decides which leader is reported to clients and operators. Proposals are still sent to
//! the last known leader, since there is no better guess.

use std::{sync::Arc, time::Duration};

use openraft::{Instant as _, type_config::TypeConfigExt};
use parking_lot::Mutex;
use tokio::time::Instant;
use weir_core::NodeId;

use crate::types::{TypeConfig, Vote};

type Metrics = openraft::RaftMetrics<TypeConfig>;

/// The latest proof that a majority follows a leader. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct LeaderLiveness {
    // A blocking mutex: held for a comparison only, never across an await.
    last: Arc<Mutex<Option<QuorumAck>>>,
}

/// The last acknowledgement of a leader by a majority, as reported by that leader.
#[derive(Clone, Copy)]
struct QuorumAck {
    term: u64,
    leader: u64,
    /// Time of the acknowledgement, on this node's clock.
    at: Instant,
}

impl LeaderLiveness {
    /// Records that a majority acknowledged the leader `age` ago, as stated in its message.
    /// Messages from an earlier term are ignored.
    pub(crate) fn record(&self, vote: &Vote, age: Duration) {
        let at = Instant::now().checked_sub(age);
        let Some(at) = at.filter(|_| vote.committed) else {
            return;
        };
        let ack = QuorumAck {
            term: vote.leader_id.term,
            leader: vote.leader_id.voted_for,
            at,
        };
        let mut last = self.last.lock();
        // Messages may arrive out of order.
        if last.is_none_or(|last| (last.term, last.at) < (ack.term, ack.at)) {
            *last = Some(ack);
        }
    }

    /// Returns the known leader if a majority acknowledged it less than `limit` ago. Returns `None`
    /// if Raft has stopped on this node, because its information is then stale.
    pub(crate) fn live_leader(&self, metrics: &Metrics, limit: Duration) -> Option<NodeId> {
        let leader = metrics.current_leader?;
        if metrics.running_state.is_err() {
            return None;
        }
        let age = if leader == metrics.id {
            quorum_age(metrics)
        } else {
            let last = self.last.lock();
            let ack = last.filter(|last| last.leader == leader);
            ack.map(|ack| ack.at.elapsed())
        };
        age.filter(|age| *age < limit).map(|_| NodeId(leader))
    }
}

/// Returns the time since a majority last acknowledged this node as the leader. That is zero for a
/// sole voter, and `None` if no majority ever has.
pub(crate) fn quorum_age(metrics: &Metrics) -> Option<Duration> {
    let membership = metrics.membership_config.membership();
    if membership.voter_ids().eq([metrics.id]) {
        return Some(Duration::ZERO);
    }
    let at = metrics.last_quorum_acked?;
    Some(TypeConfig::now().saturating_duration_since(*at))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_millis(1_200);

    /// Returns the metrics of a node that follows `leader`.
    fn follower_of(leader: u64) -> Metrics {
        let mut metrics = Metrics::new_initial(1);
        metrics.current_leader = Some(leader);
        metrics
    }

    fn record(liveness: &LeaderLiveness, term: u64, leader: u64, age_ms: u64) {
        let vote = Vote::new_committed(term, leader);
        liveness.record(&vote, Duration::from_millis(age_ms));
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_counts_while_it_is_heard_and_a_majority_answers_it() {
        let liveness = LeaderLiveness::default();
        let metrics = follower_of(2);
        let follows =
            |liveness: &LeaderLiveness| liveness.live_leader(&metrics, LIMIT) == Some(NodeId(2));
        assert!(!follows(&liveness), "it was heard in an earlier life");
        record(&liveness, 5, 2, u64::MAX);
        assert!(!follows(&liveness), "no majority has acknowledged it");
        record(&liveness, 5, 2, 100);
        assert!(follows(&liveness));
        tokio::time::advance(Duration::from_millis(1_000)).await;
        assert!(follows(&liveness));
        // The leader still sends messages, but has had no newer acknowledgement from a majority.
        record(&liveness, 5, 2, 1_100);
        tokio::time::advance(Duration::from_millis(100)).await;
        assert!(!follows(&liveness));
        record(&liveness, 5, 2, 0);
        assert!(follows(&liveness));
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_leader_of_the_last_term_counts() {
        let liveness = LeaderLiveness::default();
        record(&liveness, 5, 2, 0);
        assert_eq!(liveness.live_leader(&follower_of(3), LIMIT), None);
        record(&liveness, 6, 3, 50);
        // An earlier message arrives late.
        record(&liveness, 5, 2, 0);
        assert_eq!(
            liveness.live_leader(&follower_of(3), LIMIT),
            Some(NodeId(3))
        );
        assert_eq!(liveness.live_leader(&follower_of(2), LIMIT), None);
        liveness.record(&Vote::new(7, 2), Duration::ZERO);
        assert_eq!(
            liveness.live_leader(&follower_of(2), LIMIT),
            None,
            "it is only a candidate"
        );
    }
}
