//! Consensus for a Weir cluster ([`raft`]), and the simulation that tests whole clusters.
//!
//! This is also the public interface of `weir-core`, `weir-net`, `weir-state` and
//! `weir-replication`, whose modules it exports under their stable paths.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
pub mod raft;
#[cfg(all(test, tokio_unstable))]
mod simulation;

/// Shows in the output of `cargo test` that the simulation was not compiled.
#[cfg(all(test, not(tokio_unstable)))]
#[test]
#[ignore = "the simulation needs `--cfg tokio_unstable`: add it to RUSTFLAGS"]
fn the_simulation_is_compiled_out() {}

/// Test doubles, with the feature `testing`.
#[cfg(feature = "testing")]
pub mod testing {
    pub use weir_core::testing::*;
    pub use weir_replication::testing::*;
    pub use weir_state::testing::*;
}

/// Allocator of tests, the same as in nodes: the simulation allocates all the time.
#[cfg(test)]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[doc(hidden)]
pub use action_records as results;
#[doc(hidden)]
pub use types as words;
pub use weir_core::{
    BlobHash, ClusterId, Digest, DigestFunction, Epoch, Error, Keyspace, NodeId, Slot, SlotSet,
    blob, disk, journal, task, types,
};
pub use weir_net::http2;
pub use weir_replication::{
    action_cache, chunking, gateway as replication, peer, repair, retention,
};
pub use weir_state::{self as state, action_records, membership, placement, ring};
