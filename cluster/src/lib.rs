//! Agreement, placement, replication and repair of a Weir cluster.
//!
//! Modules build on each other in one order, which `tests/layering.rs` checks. From the
//! bottom up: [`types`] (basic types), `entropy` and `blocking`, [`journal`],
//! [`blob`], [`ring`], [`state`], [`action_records`], [`placement`], [`membership`], [`peer`],
//! [`replication`], [`chunking`], [`action_cache`], [`raft`], [`repair`], [`retention`].
//!
//! There are three kinds of code:
//!
//! - **policy** is synchronous and pure: [`state`], [`membership`], [`ring`],
//!   [`placement`], [`replication::quorum`], [`replication::read_order`],
//!   [`repair::plan`], [`repair::surplus`], [`repair::budget`], [`retention::rules`],
//!   [`retention::survey`];
//! - **seams** are traits that the node or the network implement:
//!   [`blob::BlobStore`], [`blob::ClusterBlobs`], [`blob::Inventory`], [`peer::Peers`],
//!   [`raft::Consensus`], and [`disk::Disk`] under everything that writes
//!   files;
//! - **shell** is the dull code around them: [`journal`], [`replication`],
//!   [`raft`], [`peer`], [`repair`], [`retention`].
//!
//! Doubles of the seams for tests are in `testing`, with the feature of that name.

pub mod action_cache;
pub mod action_records;
pub mod blob;
mod blocking;
pub mod chunking;
#[doc(hidden)]
pub mod dial;
pub mod disk;
mod entropy;
#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
pub mod http2;
pub mod journal;
pub mod membership;
pub mod peer;
pub mod placement;
pub mod raft;
pub mod repair;
pub mod replication;
pub mod retention;
pub mod ring;
#[cfg(all(test, tokio_unstable))]
mod simulation;
pub mod state;
pub mod task;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod types;

/// Allocator of tests, the same as in nodes: the simulation allocates all the time.
#[cfg(test)]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[doc(hidden)]
pub use action_records as results;
#[doc(hidden)]
pub use types as words;
pub use types::{
    blob_hash::BlobHash,
    digest::{Digest, DigestFunction},
    error::Error,
    ids::{ClusterId, Epoch, NodeId, Slot},
    key::Keyspace,
    slot_set::SlotSet,
};
