//! Agreed state: cluster state and refs, and the one function that changes them.
//!
//! [`ClusterState`] is the small part: settings, node table, epochs. Refs are
//! rows beside it, too many to hold in memory, and reached through
//! [`RefRows`]. [`apply()`] is pure: the same state, rows and command give the
//! same [`Effects`] on every node, whatever the time or the machine. So are [`ring`], [`placement`] and
//! [`membership`], which derive decisions from the state.
//!
//! The stable paths of these items are those in `weir_cluster`. What it does not export, or hides,
//! is internal to Weir.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod action_records;
pub mod apply;
pub mod archive;
pub mod authority;
pub mod blob_purges;
mod chunk_purges;
pub mod command;
pub mod consensus;
pub mod damage;
#[doc(hidden)]
pub mod history;
#[doc(hidden)]
pub mod identity;
pub mod membership;
pub mod pins;
pub mod placement;
pub mod purges;
#[doc(hidden)]
pub mod push;
#[doc(hidden)]
pub mod records;
pub mod refs;
#[doc(hidden)]
pub mod releases;
pub mod retention;
pub mod ring;
pub mod settings;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod upstreams;
pub mod version;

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
pub use version::{ClusterVersion, UnsupportedVersion};

use weir_core::{ClusterId, Epoch, Error, NodeId};

use self::records::{Record, RecordKey};

/// Most live epochs; a further one waits until the oldest is retired.
pub const LIVE_EPOCHS: usize = 8;

/// Cluster state: everything agreed but the refs.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterState {
    pub cluster: Option<ClusterId>,
    pub version: ClusterVersion,
    pub settings: Settings,
    /// The node table.
    pub members: BTreeMap<NodeId, Member>,
    /// Ids of former members. None of them comes back.
    pub removed: BTreeSet<NodeId>,
    /// Placements not yet retired, oldest first. The last is the current one.
    pub epochs: Vec<EpochPlan>,
    pub access: Document,
    /// The CAs that nodes trust, once the cluster CA has been rotated.
    #[serde(default, skip_serializing_if = "authority::Authority::is_unused")]
    pub authority: authority::Authority,
    /// By a name that is made from the token, and does not give it away.
    pub join_tokens: BTreeMap<u64, JoinToken>,
    #[serde(default, skip_serializing_if = "Retention::is_unused")]
    pub retention: Retention,
    /// Removals of action results.
    #[serde(default, skip_serializing_if = "Purges::is_empty")]
    pub purges: Purges,
    /// Blobs that no node may store or serve.
    #[serde(default, skip_serializing_if = "BlobPurges::is_unused")]
    pub blob_purges: BlobPurges,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub upstreams: upstreams::Upstreams,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archive: Option<archive::Archive>,
    /// The number of blocked values. While there are none, a push looks none up.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub blocks: u64,
}

/// A secret with which machines become nodes, for some time and a number of them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JoinToken {
    pub key: JoinKey,
    /// Unix second from which on it is rejected. The node that is asked judges that: agreed
    /// state knows no clock.
    pub expires_at: u64,
    /// Number of nodes that it admits.
    pub uses: u32,
    /// Nodes that it was spent for.
    pub nodes: BTreeSet<NodeId>,
}

/// Key that is made from the secret of a join token. Whoever has it can join.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinKey(#[serde(with = "serde_bytes")] pub [u8; 32]);

/// No log or report shows a key.
impl fmt::Debug for JoinKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JoinKey")
    }
}

/// A document of rules that operators write. Agreed is its text alone: each node reads it, and
/// one of another version may understand more or less of it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Document {
    pub text: String,
    /// Revision of its last change; zero before the first.
    pub revision: u64,
}

/// A row of the node table.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Member {
    /// A label for people; unique among members.
    pub name: String,
    /// Failure domain; replicas are spread over zones.
    pub zone: String,
    /// The machine; nodes on one machine share a host.
    pub host: String,
    /// Share of the ring relative to other nodes, at least 1.
    pub weight: u32,
    /// `host:port` where other nodes reach it.
    pub peer_address: String,
    /// `host:port` where clients reach it.
    pub client_address: String,
    /// `host:port` where operators reach it.
    pub admin_address: String,
    pub status: MemberStatus,
    /// The start of its process that it announced last; zero before the first.
    pub boot: u64,
}

/// Stage in the life of a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MemberStatus {
    /// In the table, owner of nothing yet.
    Joining,
    /// Owns its share of the ring.
    Active,
    /// Owns nothing in the current epoch; leaves when nothing needs it.
    Draining,
}

/// Members and replication factor of one placement. The slot table is derived from it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EpochPlan {
    pub epoch: Epoch,
    pub replicas: u32,
    pub nodes: BTreeMap<NodeId, Share>,
    /// Owners that hold all they own in this epoch (the handoff marks).
    pub handed_off: BTreeSet<NodeId>,
}

/// Input of placement for one node, as it was when the epoch began.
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

    /// Reads what [`Effects::records`] has written. By default there are no records.
    fn record(&self, _key: &RecordKey) -> Result<Option<Record>, Error> {
        Ok(None)
    }
}

/// Refs in memory.
impl RefRows for BTreeMap<RefKey, Ref> {
    fn get(&self, key: &RefKey) -> Result<Option<Ref>, Error> {
        Ok(Self::get(self, key).cloned())
    }
}

/// Effects of a command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Effects {
    /// `true` if [`ClusterState`] changed.
    pub changed: bool,
    /// Ref rows to write (`Some`) or to delete (`None`).
    pub rows: Vec<(RefKey, Option<Ref>)>,
    /// Records to write or to delete.
    pub records: Vec<(RecordKey, Option<Record>)>,
    pub response: Response,
}

/// For fields that earlier cluster versions do not have.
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
pub(crate) mod tests;
