//! Types of the messages between Raft nodes that Weir adds to openraft's.

use serde::{Deserialize, Serialize};
use weir_state::Response;

use crate::raft::types::{Proposal, SnapshotMeta, Vote};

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
