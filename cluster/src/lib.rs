//! Agreement, placement, replication and repair of a Weir cluster.
//!
//! Modules build on each other in one order, which `tests/floors.rs` checks. From the
//! bottom up: [`words`] (basic types), `entropy` and `blocking`, [`journal`],
//! [`blob`], [`ring`], [`state`], [`results`], [`placement`], [`membership`], [`peer`],
//! [`replication`], [`action_cache`], [`raft`], [`repair`], [`retention`].
//!
//! There are three kinds of code:
//!
//! - **policy** is synchronous and pure: [`state`], [`membership`], [`ring`],
//!   [`placement`], [`replication::quorum`], [`replication::read_order`],
//!   [`repair::plan`], [`repair::surplus`], [`repair::budget`], [`retention::rules`],
//!   [`retention::survey`];
//! - **seams** are traits that the node or the network implement:
//!   [`blob::BlobStore`], [`blob::Inventory`], [`peer::Peers`],
//!   [`raft::Consensus`], and [`journal::disk::Disk`] under everything that writes
//!   files;
//! - **shell** is the dull code around them: [`journal`], [`replication`],
//!   [`raft`], [`peer`], [`repair`], [`retention`].
//!
//! Doubles of the seams for tests are in `testing`, with the feature of that name.

pub mod action_cache;
pub mod blob;
mod blocking;
mod entropy;
#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
pub mod journal;
pub mod membership;
pub mod peer;
pub mod placement;
pub mod raft;
pub mod repair;
pub mod replication;
pub mod results;
pub mod retention;
pub mod ring;
#[cfg(all(test, tokio_unstable))]
mod simulation;
pub mod state;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod words;

/// Allocator of tests, the same as in nodes: the simulation allocates all the time.
#[cfg(test)]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

pub use words::{
    blob_hash::BlobHash,
    digest::{Digest, DigestFunction},
    error::Error,
    ids::{ClusterId, Epoch, NodeId, Slot},
    key::Keyspace,
    slot_set::SlotSet,
};
