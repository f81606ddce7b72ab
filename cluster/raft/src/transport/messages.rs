//! Types of the messages between Raft nodes that Weir adds to openraft's.

use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, VoteRequest};
use serde::{Deserialize, Serialize};
use weir_core::Error;
use weir_metadata::Response;

use crate::types::{LogId, Proposal, SnapshotMeta, TypeConfig, Vote};

/// A message without content. It is encoded as an empty list, for wire compatibility.
pub(super) type Empty = Vec<Proposal>;

/// The presumed leader's response to a batch of forwarded proposals.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum ForwardResponse {
    /// The outcome of each proposal, in the order of the batch.
    Done(Vec<Forwarded>),
    /// The responder is not the leader. Holds the id of the node that may be.
    NotLeader(Option<u64>),
    /// The batch failed partway, so some proposals may have been applied.
    Failed(String),
}

/// Outcome of one forwarded proposal.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Forwarded {
    Applied {
        index: u64,
        response: Response,
    },
    /// The proposal was not written because leadership was lost, and should be retried.
    Lost,
}

impl Forwarded {
    pub(crate) fn index(&self) -> Option<u64> {
        match self {
            Self::Applied { index, .. } => Some(*index),
            Self::Lost => None,
        }
    }
}

/// The leader's response to a read barrier.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum ReadIndexResponse {
    /// The index up to which entries must be applied for a read to be up to date.
    Index(u64),
    NotLeader(Option<u64>),
    Failed(String),
}

/// First message of a snapshot stream.
pub(crate) struct StreamHeader {
    pub(crate) vote: Vote,
    pub(crate) meta: SnapshotMeta,
}

/// A request for a vote or a pre-vote, in the form that all releases exchange.
#[derive(Debug)]
pub(crate) struct Candidacy {
    pub(crate) vote: Vote,
    pub(crate) last_log_id: Option<LogId>,
    /// Whether the leader of the preceding term told the candidate to take over.
    pub(crate) is_transfer: bool,
}

impl From<VoteRequest<TypeConfig>> for Candidacy {
    fn from(request: VoteRequest<TypeConfig>) -> Self {
        Self {
            vote: request.vote,
            last_log_id: request.last_log_id,
            is_transfer: request.leadership_transfer_from.is_some(),
        }
    }
}

impl Candidacy {
    /// Converts the message for a voter whose current vote is `own_vote`.
    ///
    /// A voter ignores its leader's lease only for a transfer that this leader has ordered. The
    /// message does not name the leader, but a successor campaigns for the next term, and a term
    /// has only one leader.
    pub(super) fn into_request(self, own_vote: Vote) -> VoteRequest<TypeConfig> {
        let next_term = own_vote.leader_id.term.checked_add(1);
        let is_from_own_leader =
            self.is_transfer && own_vote.committed && next_term == Some(self.vote.leader_id.term);
        let mut request = VoteRequest::new(self.vote, self.last_log_id);
        request.leadership_transfer_from = is_from_own_leader.then_some(own_vote);
        request
    }
}

/// A follower's response to entries or to a heartbeat, in the form that all releases exchange.
#[derive(Debug)]
pub(crate) enum AppendResponse {
    /// The follower has stored all entries of the request.
    Success,
    /// The follower has stored the entries up to this one. No release sends this.
    PartialSuccess(Option<LogId>),
    /// The follower does not have the entry that precedes those of the request.
    Conflict,
    /// The follower has a later vote than the leader.
    HigherVote(Vote),
}

impl From<AppendResult<TypeConfig>> for AppendResponse {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

impl AppendResponse {
    /// Converts the message for the leader, which takes the log IDs from the request it sent.
    pub(super) fn into_result(
        self,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendResult<TypeConfig>, Error> {
        Ok(match (self, request.prev_log_id) {
            (Self::Success, _) => Ok(request.last_log_id()),
            (Self::PartialSuccess(last), _) => Ok(last),
            (Self::HigherVote(vote), _) => Err(AppendError::HigherVote(vote)),
            (Self::Conflict, Some(log_id)) => Err(AppendError::Conflict { log_id, hint: None }),
            (Self::Conflict, None) => {
                let reason = "a follower reported a conflict before the first log entry";
                return Err(Error::Invalid(reason.into()));
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_transfer_from_the_voters_own_leader_overrides_its_lease() {
        let authority = |is_transfer, own_vote| {
            let candidacy = Candidacy {
                vote: Vote::new(5, 2),
                last_log_id: None,
                is_transfer,
            };
            candidacy.into_request(own_vote).leadership_transfer_from
        };
        let leader = Vote::new_committed(4, 1);
        assert_eq!(authority(true, leader), Some(leader));
        assert_eq!(authority(false, leader), None);
        for other in [3, 5, u64::MAX].map(|term| Vote::new_committed(term, 1)) {
            assert_eq!(authority(true, other), None, "{other}");
        }
        assert_eq!(authority(true, Vote::new(4, 1)), None, "it is no leader");
    }
}
