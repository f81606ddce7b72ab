//! Comparison of a node's history with the leader's.
//!
//! Volumes that are restored from snapshots of different moments give a cluster two histories:
//! one node has committed entries that the others have since replaced. The leader's history is
//! the one that counts.
//!
//! A leader reports a difference only after a majority has confirmed it, later than the request
//! was sent. Then it has everything that was ever committed in its history, and a node that is
//! ahead of it cannot be merely better informed.

use std::time::Duration;

use openraft::{RaftMetrics, ServerState, async_runtime::WatchReceiver};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use weir_core::blocking;

use crate::raft::{
    proposals::read_index::read_index_as_leader,
    state_machine::{Checkpoint, CommittedState},
    transport::{Service, messages::ReadIndexResponse},
    types::{LogId, TypeConfig, Vote},
};

/// Wait for entries that the follower has applied before the leader, and deadline for the
/// confirmation by a majority. Together less than the deadline of the caller.
const APPLY_WAIT: Duration = Duration::from_millis(300);
const CONFIRM_DEADLINE: Duration = Duration::from_millis(1_200);

/// What a node tells the leader about itself.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct History {
    /// Term and id of the leader that it follows, if its last vote was for one that was elected.
    pub(crate) leader: Option<(u64, u64)>,
    /// Term of the last entry in its log.
    pub(crate) last_term: u64,
    pub(crate) applied: Option<Checkpoint>,
    /// `true` if the leader has to be confirmed by a majority even if nothing differs.
    pub(crate) confirm: bool,
}

/// Response to a [`History`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Comparison {
    /// Nothing differs, as far as the leader can tell.
    Same(LeaderStatus),
    Differs {
        why: String,
        term: u64,
        /// The voters of which a majority has confirmed the leader.
        voters: Vec<u64>,
        agreed: Box<CommittedState>,
    },
    /// The responder does not lead; a majority follows this node, if any.
    NotLeader(Option<u64>),
    /// The responder leads, but could not confirm it.
    Unconfirmed,
}

/// The leader at the time of a comparison.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct LeaderStatus {
    pub(crate) term: u64,
    pub(crate) last_index: u64,
    pub(crate) applied: u64,
    /// Cluster time, in Unix seconds.
    pub(crate) time: u64,
}

impl Service {
    /// Compares another node's history with this one's, if this node leads.
    pub(crate) async fn compare_history(&self, theirs: &History) -> Comparison {
        let metrics = self.metrics();
        if metrics.state != ServerState::Leader {
            let leader = self.liveness.live_leader(&metrics, self.liveness_limit);
            return Comparison::NotLeader(leader.map(|id| id.0));
        }
        let (term, index) = (
            metrics.current_term,
            theirs.applied.map_or(0, |at| at.index),
        );
        let _ = timeout(APPLY_WAIT, self.machine.wait_applied(index)).await;
        let differs = || {
            difference(
                theirs,
                (term, self.me.0),
                self.machine.checkpoint_near(index),
            )
        };
        let mut why = None;
        if theirs.confirm || differs().is_some() {
            if timeout(CONFIRM_DEADLINE, self.confirm(term)).await != Ok(true) {
                return Comparison::Unconfirmed;
            }
            why = differs();
        }
        let metrics = self.metrics();
        let voters = metrics.membership_config.voter_ids();
        let Some(why) = why else {
            return Comparison::Same(LeaderStatus {
                term,
                last_index: metrics.last_log_index.unwrap_or(0),
                applied: *self.machine.applied().borrow(),
                time: self.clocks.as_leader(voters).earliest,
            });
        };
        let (voters, machine) = (voters.collect(), self.machine.clone());
        match blocking::run(move || machine.agreed()).await {
            Ok(Some(agreed)) => Comparison::Differs {
                why,
                term,
                voters,
                agreed: Box::new(agreed),
            },
            _ => Comparison::Unconfirmed,
        }
    }

    /// `true` once a majority has confirmed this leader in a term, and it has applied all that was
    /// committed by then.
    async fn confirm(&self, term: u64) -> bool {
        let ReadIndexResponse::Index(index) = read_index_as_leader(&self.raft).await else {
            return false;
        };
        self.machine.wait_applied(index).await;
        self.raft.metrics().borrow_watched().current_term == term
    }

    fn metrics(&self) -> RaftMetrics<TypeConfig> {
        self.raft.metrics().borrow_watched().clone()
    }
}

/// The way in which a history differs from that of a confirmed leader, whose checkpoint nearest
/// to the node's applied entry is `ours`.
fn difference(
    theirs: &History,
    (term, leader): (u64, u64),
    ours: Option<Checkpoint>,
) -> Option<String> {
    let followed = theirs.leader.map_or(0, |(term, _)| term);
    let newest = followed.max(theirs.last_term);
    if newest > term {
        return Some(format!(
            "it has followed a leader of term {newest}, and the cluster is in term {term}"
        ));
    }
    if theirs
        .leader
        .is_some_and(|(of, id)| of == term && id != leader)
    {
        return Some(format!("it has followed another leader in term {term}"));
    }
    let (theirs, ours) = (theirs.applied?, ours?);
    let index = theirs.index;
    if index > ours.index {
        let end = ours.index;
        return Some(format!(
            "it has applied entry {index}, and the cluster has committed entries up to {end}"
        ));
    }
    if contradict((theirs.term, index), (ours.term, ours.index)) {
        return Some(format!("its entry {index} is from another term"));
    }
    (index == ours.index && theirs != ours)
        .then(|| format!("its log has another checksum at entry {index}"))
}

/// `true` if one log cannot have both entries, given as term and index: terms never fall.
fn contradict((term, index): (u64, u64), (other_term, other_index): (u64, u64)) -> bool {
    (index <= other_index && term > other_term) || (index >= other_index && term < other_term)
}

/// `true` if a message of a leader, which names these entries, is from another history than this
/// node's. openraft must not see such a message: it would skip entries, or panic.
pub(crate) fn is_foreign(
    metrics: &RaftMetrics<TypeConfig>,
    leader: &Vote,
    entries: impl IntoIterator<Item = LogId>,
) -> bool {
    let (term, own) = (leader.leader_id.term, &metrics.vote);
    if term < metrics.current_term {
        // A deposed leader may have other entries, and Raft rejects it.
        return false;
    }
    if own.committed && own.leader_id.term == term && own.leader_id != leader.leader_id {
        return true;
    }
    let pair = |id: LogId| (id.leader_id.term, id.index);
    let Some(committed) = metrics.local_committed.map(pair) else {
        return false;
    };
    let mut entries = entries.into_iter();
    entries.any(|entry| contradict(committed, pair(entry)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(term: u64, index: u64, checksum: u64) -> Option<Checkpoint> {
        let checksum = Some(checksum);
        Some(Checkpoint {
            term,
            index,
            checksum,
        })
    }

    #[test]
    fn a_node_that_is_behind_does_not_differ_and_one_with_another_history_does() {
        const LEADER: (u64, u64) = (5, 1);
        for (leader, last_term, applied, ours, expected) in [
            (None, 0, None, at(5, 90, 1), ""),
            (Some(LEADER), 5, at(5, 90, 1), at(5, 90, 1), ""),
            (Some((4, 2)), 4, at(3, 10, 7), at(4, 80, 1), ""),
            (Some((6, 2)), 4, at(3, 10, 7), at(4, 80, 1), "of term 6"),
            (None, 7, at(3, 10, 7), at(4, 80, 1), "of term 7"),
            (
                Some((5, 2)),
                4,
                at(3, 10, 7),
                at(4, 80, 1),
                "another leader",
            ),
            (Some((4, 2)), 4, at(4, 95, 7), at(5, 90, 1), "up to 90"),
            (Some((4, 2)), 4, at(4, 90, 7), at(5, 90, 1), "another term"),
            (Some((4, 2)), 4, at(4, 10, 7), at(3, 80, 1), "another term"),
            (Some(LEADER), 5, at(5, 90, 7), at(5, 90, 1), "checksum"),
        ] {
            let theirs = History {
                leader,
                last_term,
                applied,
                confirm: false,
            };
            let why = difference(&theirs, LEADER, ours).unwrap_or_default();
            let is_right = why.contains(expected) && why.is_empty() == expected.is_empty();
            assert!(is_right, "{theirs:?} against {ours:?}: {why:?}");
        }
    }
}
