//! Agreed state: cluster state and refs, and the one function that changes them.
//!
//! [`ClusterState`] is the small part: settings, node table and epochs. Refs are too numerous to
//! hold in memory, so they are stored as separate rows and read through [`RefRows`]. [`apply()`] is
//! pure: the same state, rows and command give the same [`Effects`] on every node. [`ring`],
//! [`placement`] and [`membership`], which derive decisions from the state, are pure too.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod action_records;
pub mod apply;
pub mod archive;
pub mod authority;
pub mod blob_purges;
pub mod blocks;
mod chunk_purges;
pub mod client_tokens;
pub mod command;
pub mod consensus;
pub mod damage;
pub mod freshness;
pub mod history;
pub mod identity;
pub mod leader_loop;
pub mod legacy;
pub mod membership;
pub mod pins;
pub mod placement;
pub mod purges;
pub mod push;
pub mod records;
pub mod refs;
pub mod releases;
pub mod retention;
pub mod ring;
pub mod settings;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod upstreams;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use serde::{Deserialize, Serialize};

pub use apply::apply;
pub use blob_purges::{BlobPurges, ContentHash};
pub use chunk_purges::{ChunkErasure, ChunkProof};
pub use command::{ClusterTime, Command, RequestId, Response};
pub use pins::{NewPin, Pin, PinId};
pub use purges::{Purges, ResultFilter};
pub use refs::{Ref, RefFlags, RefKey, RefKind, RefValue};
pub use retention::Retention;
pub use settings::{ReadMode, Settings};
pub use weir_core::types::cluster_version::{ClusterVersion, UnsupportedVersion};

use weir_core::{ClusterId, Epoch, Error, NodeId};

use self::records::{Record, RecordKey};

/// Maximum number of live epochs. A further epoch has to wait until the oldest is retired.
pub const LIVE_EPOCHS: usize = 8;

/// All agreed state except the refs and records.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterState {
    pub cluster: Option<ClusterId>,
    pub version: ClusterVersion,
    pub settings: Settings,
    /// The node table: the current members by ID.
    pub members: BTreeMap<NodeId, Member>,
    /// IDs of former members, which can never rejoin.
    pub removed: BTreeSet<NodeId>,
    /// Placements not yet retired, oldest first. The last is the current one.
    pub epochs: Vec<EpochPlan>,
    pub access: Document,
    /// The CAs that nodes trust, once the cluster CA has been rotated.
    #[serde(default, skip_serializing_if = "authority::Authority::is_unused")]
    pub authority: authority::Authority,
    /// Join tokens, keyed by a name that is derived from the token but does not reveal it.
    pub join_tokens: BTreeMap<u64, JoinToken>,
    #[serde(default, skip_serializing_if = "Retention::is_unused")]
    pub retention: Retention,
    /// Purges of action results.
    #[serde(default, skip_serializing_if = "Purges::is_empty")]
    pub purges: Purges,
    /// Blobs that no node may store or serve.
    #[serde(default, skip_serializing_if = "BlobPurges::is_unused")]
    pub blob_purges: BlobPurges,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub upstreams: upstreams::Upstreams,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archive: Option<archive::Archive>,
    /// Number of blocked values. While it is zero, pushes skip the lookup of blocks.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub blocks: u64,
    #[serde(default, skip_serializing_if = "client_tokens::ClientTokens::is_empty")]
    pub client_tokens: client_tokens::ClientTokens,
    /// The log index before which the request IDs of proposals have expired.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub first_request: u64,
    /// The first epoch in which action results and key-value entries use only majorities of their
    /// owners, once `Command::AdoptMajorities` has been applied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub majorities_since: Option<Epoch>,
}

/// A secret that lets a limited number of nodes join the cluster for a limited time.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JoinToken {
    pub key: JoinKey,
    /// Unix time at which the token expires. The node that receives the join request checks this,
    /// because the state machine has no clock.
    pub expires_at: u64,
    /// Number of nodes that the token admits.
    pub uses: u32,
    /// The nodes on which the token has been spent.
    pub nodes: BTreeSet<NodeId>,
}

/// A key derived from the secret of a join token. Anyone who has it can join the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinKey(#[serde(with = "serde_bytes")] pub [u8; 32]);

/// Omits the key, so that it never appears in logs or reports.
impl fmt::Debug for JoinKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JoinKey")
    }
}

/// A rules document written by operators. Only its text is agreed: each node parses it, and nodes
/// of different versions may understand different parts of it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Document {
    pub text: String,
    /// Revision of the document's last change, or 0 if it has never been set.
    pub revision: u64,
}

/// A row of the node table.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Member {
    /// The member's human-readable name, which is unique in the cluster.
    pub name: String,
    /// The member's failure domain. Replicas are spread over zones.
    pub zone: String,
    /// The machine that the node runs on. Nodes on one machine have the same host.
    pub host: String,
    /// The member's share of the ring relative to other nodes, at least 1.
    pub weight: u32,
    /// The `host:port` at which other nodes reach this member.
    pub peer_address: String,
    /// The `host:port` at which clients reach this member.
    pub client_address: String,
    /// The `host:port` at which operators reach this member.
    pub admin_address: String,
    pub status: MemberStatus,
    /// ID of the last boot that the member announced, or 0 before the first.
    pub boot: u64,
}

/// The stage of a member's life cycle.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MemberStatus {
    /// The member is in the node table but owns no slots yet.
    Joining,
    /// The member owns its share of the ring.
    Active,
    /// The member owns no slots in the current epoch, and is removed once its handoff is complete.
    Draining,
}

/// Members and replication factor of one placement. The slot table is derived from it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EpochPlan {
    pub epoch: Epoch,
    pub replicas: u32,
    pub nodes: BTreeMap<NodeId, Share>,
    /// The owners that hold all blobs they own in this epoch (the handoff marks).
    pub handed_off: BTreeSet<NodeId>,
}

/// One node's inputs to placement, as they were when the epoch began.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Share {
    pub zone: String,
    pub host: String,
    pub weight: u32,
}

/// Read access to the refs and records, as [`apply()`] needs it.
pub trait RefRows {
    fn get(&self, key: &RefKey) -> Result<Option<Ref>, Error>;

    /// Reads a record written through [`Effects::records`]. The default implementation has no
    /// records.
    fn record(&self, _key: &RecordKey) -> Result<Option<Record>, Error> {
        Ok(None)
    }
}

/// Lets an in-memory map serve as the ref table.
impl RefRows for BTreeMap<RefKey, Ref> {
    fn get(&self, key: &RefKey) -> Result<Option<Ref>, Error> {
        Ok(Self::get(self, key).cloned())
    }
}

/// The outcome of applying a command: the rows to write, and the response.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Effects {
    /// `true` if [`ClusterState`] changed.
    pub changed: bool,
    /// Ref rows to write (`Some`) or to delete (`None`).
    pub rows: Vec<(RefKey, Option<Ref>)>,
    /// Records to write or to delete.
    pub records: Vec<(RecordKey, Option<Record>)>,
    /// The refs that the command has removed, with the reason that the history gives.
    pub removed: Vec<consensus::RemovedRefs>,
    pub response: Response,
}

/// Lets serde omit zero-valued fields that earlier cluster versions do not know.
fn is_zero(number: &u64) -> bool {
    *number == 0
}

#[cfg(test)]
mod damage_tests;
#[cfg(test)]
mod member_tests;
#[cfg(test)]
mod outside_tests;
#[cfg(test)]
mod release_tests;
#[cfg(test)]
mod tests;
