//! Test doubles of the seams, and the suites that implementations of a seam have to
//! pass. Compiled for tests alone, here and with the feature `testing` for other crates.
//!
//! ```text
//!  SimDisk          Disk          a disk in memory that loses power, fails and runs full
//!  MemoryStore      BlobStore, Inventory
//!  MemoryConsensus  Consensus     one node, no log; its quorum can be taken away
//!  FaultyPeers      Peers         stores of other nodes, with answers as a test scripts them
//!  conformance                    the rules of every BlobStore and Inventory
//! ```
//!
//! Whole clusters of real nodes are in `simulation`.

mod archive;
pub mod conformance;
mod consensus;
mod disk;
pub mod frames;
mod peers;
#[cfg(test)]
pub(crate) mod states;
mod store;

pub use archive::{archive_config, set_archive};
pub use consensus::{MemoryConsensus, init_cluster, member};
pub use disk::{Keep, SimDisk};
pub use peers::{Faults, FaultyPeers, Verb};
pub use store::MemoryStore;

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use rand::{RngCore, SeedableRng, rngs::SmallRng};

use crate::{
    NodeId, action_cache::ActionCache, action_records::ResultEvents, placement::view,
    raft::Consensus,
};

/// The action cache of a node that is alone.
#[must_use]
pub fn action_cache(store: &MemoryStore, consensus: &dyn Consensus) -> ActionCache {
    let me = NodeId(1);
    let view = view::watch(me, consensus.state());
    let peers = FaultyPeers::new(&BTreeMap::from([(me, store.clone())]), &view);
    ActionCache::new(
        me,
        Arc::new(store.clone()),
        Arc::new(peers),
        view,
        ResultEvents::default(),
    )
}

/// Random bytes, the same for the same seed.
#[must_use]
pub fn sample(seed: u64, len: usize) -> Bytes {
    let mut bytes = vec![0; len];
    SmallRng::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes.into()
}
