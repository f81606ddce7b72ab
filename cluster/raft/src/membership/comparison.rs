//! Comparison of a node's history with the leader's.
//!
//! Restoring volumes from snapshots taken at different times gives a cluster two histories: one
//! node has committed entries that the others have since replaced. The leader's history is
//! authoritative.
//!
//! A leader only reports a difference after a majority has confirmed its leadership, and that
//! confirmation must follow the request. The leader then has every entry ever committed in its
//! history, so a node that is ahead of it has diverged and is not simply more up to date.

use std::time::Duration;

use openraft::{RaftMetrics, ServerState, async_runtime::WatchReceiver};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use weir_core::blocking;

use crate::{
    proposals::read_index::read_index_as_leader,
    state_machine::{Checkpoint, CommittedState},
    transport::{Service, messages::ReadIndexResponse},
    types::{LogId, TypeConfig, Vote},
};

/// Maximum time that the leader waits to apply entries that the follower has already applied.
/// Together with `CONFIRM_DEADLINE`, which limits the confirmation by a majority, it is shorter
/// than the caller's deadline.
const APPLY_WAIT: Duration = Duration::from_millis(300);
const CONFIRM_DEADLINE: Duration = Duration::from_millis(1_200);

/// A summary of a node's Raft history, which it sends to the leader for comparison.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct History {
    /// Term and id of the leader that the node follows, if its last vote was for an elected leader.
    pub(crate) leader: Option<(u64, u64)>,
    /// Term of the last entry in the node's log.
    pub(crate) last_term: u64,
    pub(crate) applied: Option<Checkpoint>,
    /// `true` if a majority must confirm the leader even when the histories match.
    pub(crate) confirm: bool,
    /// `true` if an [audit](super::audit) has found the node's rows damaged.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_damaged: bool,
}

/// The result of comparing a node's [`History`] with the responder's own.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Comparison {
    /// The leader found no difference between the histories.
    Same(LeaderStatus),
    Differs {
        why: String,
        term: u64,
        /// The leader's voters, a majority of which has confirmed it.
        voters: Vec<u64>,
        agreed: Box<CommittedState>,
    },
    /// The responder is not the leader. Holds the id of the live leader, if it knows one.
    NotLeader(Option<u64>),
    /// The responder considers itself the leader, but could not confirm that with a majority.
    Unconfirmed,
}

/// The leader's term, log position and clock at the time of a comparison.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct LeaderStatus {
    pub(crate) term: u64,
    pub(crate) last_index: u64,
    pub(crate) applied: u64,
    /// Cluster time, in Unix seconds.
    pub(crate) time: u64,
}

impl Service {
    /// Compares another node's history with the local one, if this node is the leader.
    pub(crate) async fn compare_history(&self, theirs: &History) -> Comparison {
        let metrics = self.metrics();
        if metrics.state != ServerState::Leader {
            let leader = self.liveness.live_leader(&metrics, self.liveness_limit);
            return Comparison::NotLeader(leader.map(|id| id.0));
        }
        let term = metrics.current_term;
        let index = theirs.applied.map_or(0, |at| at.index);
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
        let voters = voters.collect();
        let machine = self.machine.clone();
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

    /// Confirms with a majority that this node is the leader in `term`, and waits until it has
    /// applied everything committed so far. Returns `false` if the confirmation fails.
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

/// Describes how a node's history differs from that of a confirmed leader, or returns `None` if it
/// does not. `ours` is the leader's checkpoint nearest to the node's last applied entry.
fn difference(
    theirs: &History,
    (term, leader): (u64, u64),
    ours: Option<Checkpoint>,
) -> Option<String> {
    if theirs.is_damaged {
        return Some("its refs differ from those of a majority of the voters".into());
    }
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
    let theirs = theirs.applied?;
    let ours = ours?;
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
    (index == ours.index && !theirs.has_log_of(&ours))
        .then(|| format!("its log has another checksum at entry {index}"))
}

/// Returns `true` if two entries, given as term and index, cannot be in the same log, because terms
/// never decrease along a log.
fn contradict((term, index): (u64, u64), (other_term, other_index): (u64, u64)) -> bool {
    (index <= other_index && term > other_term) || (index >= other_index && term < other_term)
}

/// Returns `true` if a leader's message that refers to `entries` belongs to a different history
/// than this node's. Such a message must not reach openraft, which would skip entries or panic.
pub(crate) fn is_foreign(
    metrics: &RaftMetrics<TypeConfig>,
    leader: &Vote,
    entries: impl IntoIterator<Item = LogId>,
) -> bool {
    let term = leader.leader_id.term;
    let own = &metrics.vote;
    if term < metrics.current_term {
        // A deposed leader may legitimately have other entries, and Raft rejects its message.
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
            rows: None,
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
                is_damaged: false,
            };
            let why = difference(&theirs, LEADER, ours).unwrap_or_default();
            let is_right = why.contains(expected) && why.is_empty() == expected.is_empty();
            assert!(is_right, "{theirs:?} against {ours:?}: {why:?}");
        }
    }
}
