//! Weir's type parameters for openraft.
//!
//! Each Raft entry carries one [`Proposal`], so that every proposal has its own log index and
//! therefore its own revision. Batching is left to the log (group commit) and to openraft
//! (`client_write_many`).
//!
//! A term has at most one leader (`leader_id_std`), as in the Raft paper.

use std::fmt;

use serde::{Deserialize, Serialize};
use weir_state::{Command, Response, command::RequestId};

/// A command with a request id, which ensures that it is applied only once even if it is resent.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Proposal {
    pub request: RequestId,
    pub command: Command,
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match self.command.inner() {
            Command::Publish(_) => "publish refs",
            Command::ReplaceRefs { .. } => "replace refs",
            Command::UpgradeRefs { .. } => "upgrade refs",
            Command::RestorePins { .. } => "restore pins",
            Command::BlockPushes { .. } => "block pushes",
            Command::Recorded { .. } | Command::Note => "add to the history",
            Command::InitCluster { .. } => "init cluster",
            Command::SetRefs { .. } => "set refs",
            Command::PushRefs { .. } => "push refs",
            Command::RemoveRefs { .. } => "remove refs",
            Command::AddMember { .. } => "add member",
            Command::Announce { .. } => "announce",
            Command::Drain { .. } => "drain",
            Command::Remove { .. } => "remove",
            Command::Replace { .. } => "replace",
            Command::Relabel { .. } => "relabel",
            Command::HandedOff { .. } => "handed off",
            Command::Activate { .. } => "activate",
            Command::ChangeSettings { .. } => "change settings",
            Command::SetAccess { .. } => "set access rules",
            Command::EditTokens { .. } => "edit client tokens",
            Command::SignIn { .. } => "sign in",
            Command::ExpireRequests { .. } => "expire request ids",
            Command::TokensUsed { .. } => "record uses of tokens",
            Command::CreateJoinToken { .. } => "create join token",
            Command::SpendJoinToken { .. } => "spend join token",
            Command::RevokeJoinTokens => "revoke join tokens",
            Command::RotateCa { .. } => "rotate the cluster CA",
            Command::RaiseVersion { .. } => "raise cluster version",
            Command::SetRetention { .. } => "set retention rules",
            Command::PinRefs { .. } => "pin refs",
            Command::AddPin { .. } => "add a pin",
            Command::RemovePin { .. } => "remove a pin",
            Command::RetainRefs { .. } => "retain refs",
            Command::AdoptMajorities => "adopt majorities",
            Command::TrimRefs { .. } => "trim refs",
            Command::SetUpstream { .. } => "set an upstream",
            Command::MirrorRefs { .. } => "mirror refs",
            Command::ChangeArchive { .. } => "change the archive",
            Command::ArchiveRefs { .. } => "archive refs",
            Command::UnarchiveRefs { .. } => "unarchive refs",
            Command::ReportDamage { .. } => "report damaged refs",
            Command::RequestPass => "request a retention pass",
            Command::EndPass { .. } => "end a retention pass",
            Command::PurgeResults { .. } | Command::PurgeResultsAt { .. } => {
                "remove action results"
            }
            Command::PurgeBlob { .. } => "purge a blob",
            Command::LiftPurges { .. } => "lift purges",
            Command::BlobsErased { .. } => "blobs erased",
            Command::BeginChunkSearch => "begin chunk search",
            Command::EndChunkSearch { .. } => "end chunk search",
            Command::PurgeChunkedBlobs { .. } => "purge chunked blobs",
        };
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
