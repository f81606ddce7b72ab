//! Leader liveness: is the known leader still backed by a majority?
//!
//! Raft goes on naming the leader that it knew: a leader that is cut off leads
//! in its own eyes, and a node that gets no messages keeps its last vote. Neither
//! can have anything agreed. So a leader says in each of its messages how long ago a
//! majority answered it, and the others keep the latest of that.
//!
//! It decides which leader is reported to clients and operators. Proposals are sent
//! to the last known leader all the same: that is as good a guess as any.

use std::{sync::Arc, time::Duration};

use openraft::{Instant as _, type_config::TypeConfigExt};
use parking_lot::Mutex;
use tokio::time::Instant;
use weir_core::NodeId;

use crate::raft::types::{TypeConfig, Vote};

type Metrics = openraft::RaftMetrics<TypeConfig>;

/// The latest proof that a majority follows a leader. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct LeaderLiveness {
    // A blocking mutex: held for a comparison only, never across an await.
    last: Arc<Mutex<Option<QuorumAck>>>,
}

/// The last time a majority answered a leader, as the leader reported it.
#[derive(Clone, Copy)]
struct QuorumAck {
    term: u64,
    leader: u64,
    /// Time of the answer, by the clock of this node.
    at: Instant,
}

impl LeaderLiveness {
    /// Records from a leader's message how long ago a majority answered it. Messages
    /// of an earlier term do not count.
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

    /// The known leader, if a majority answered it less than `limit` ago. None where
    /// this node's own part in Raft has ended: what it knew last is outdated.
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

/// Time since a majority answered this node, which leads. Zero for one that votes
/// alone, and none if no majority ever has.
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

    /// Metrics of a node that follows this leader.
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
        let (liveness, metrics) = (LeaderLiveness::default(), follower_of(2));
        let follows =
            |liveness: &LeaderLiveness| liveness.live_leader(&metrics, LIMIT) == Some(NodeId(2));
        assert!(!follows(&liveness), "it was heard in an earlier life");
        record(&liveness, 5, 2, u64::MAX);
        assert!(!follows(&liveness), "no majority has answered it");
        record(&liveness, 5, 2, 100);
        assert!(follows(&liveness));
        tokio::time::advance(Duration::from_millis(1_000)).await;
        assert!(follows(&liveness));
        // It is heard still, and its majority is as long ago as before.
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
        // What was sent before comes late.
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
            "it asks for votes"
        );
    }
}
