//! Weir's type parameters for openraft.
//!
//! Each Raft entry carries one [`Proposal`], so that every proposal has its own log index and
//! therefore its own revision. Batching is left to the log (group commit) and to openraft
//! (`client_write_many`).
//!
//! A term has at most one leader (`leader_id_std`), as in the Raft paper.

use std::fmt;

use serde::{Deserialize, Serialize};
use weir_metadata::{Command, Response, command::RequestId};

/// A command with a request id, which ensures that it is applied only once even if it is resent.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Proposal {
    pub request: RequestId,
    pub command: Command,
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = <&str>::from(self.command.inner()).replace('_', " ");
        write!(f, "{what} ({:032x})", self.request.0)
    }
}

/// A node in Raft's membership.
///
/// This holds the address that the node had when it was added; the node table has the current one.
/// It is only used until the node table has been applied, for example while the applied state is
/// being rebuilt.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RaftNode {
    pub peer_address: String,
}

#[cfg(test)]
use super::seeded_runtime::Runtime;
#[cfg(not(test))]
type Runtime = openraft_rt_tokio::TokioRuntime;

openraft::declare_raft_types!(
    /// Type parameters of openraft.
    pub TypeConfig:
        D = Proposal,
        R = Response,
        NodeId = u64,
        Node = RaftNode,
        Term = u64,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>,
        AsyncRuntime = Runtime,
);

pub(crate) type LeaderId = openraft::alias::LeaderIdOf<TypeConfig>;
pub(crate) type CommittedLeaderId = openraft::alias::CommittedLeaderIdOf<TypeConfig>;
pub(crate) type Vote = openraft::alias::VoteOf<TypeConfig>;
pub(crate) type LogId = openraft::alias::LogIdOf<TypeConfig>;
pub(crate) type Entry = openraft::alias::EntryOf<TypeConfig>;
pub(crate) type Membership = openraft::Membership<u64, RaftNode>;
pub(crate) type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;
