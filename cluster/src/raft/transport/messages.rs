//! Answers to Weir's own messages between Raft nodes.

use serde::{Deserialize, Serialize};
use weir_state::Response;

use crate::raft::types::{Proposal, SnapshotMeta, Vote};

/// A message that says nothing. It is an empty list, which is kept for its bytes on the wire.
pub(super) type Empty = Vec<Proposal>;

/// Answer to forwarded proposals from the probable leader.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum ForwardResponse {
    /// One answer for each proposal, with the log index where it was applied.
    Done(Vec<Forwarded>),
    /// Not the leader; this one may be.
    NotLeader(Option<u64>),
    /// Failed midway; proposals may have been applied.
    Failed(String),
}

/// Outcome of one forwarded proposal.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Forwarded {
    Applied {
        index: u64,
        response: Response,
    },
    /// Not written, because leadership was lost; try again.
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

/// The leader's answer to a read barrier.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum ReadIndexResponse {
    /// Index up to which entries must be applied for a read to be current.
    Index(u64),
    NotLeader(Option<u64>),
    Failed(String),
}

/// First message of a snapshot stream.
pub(crate) struct StreamHeader {
    pub(crate) vote: Vote,
    pub(crate) meta: SnapshotMeta,
}
