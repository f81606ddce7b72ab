//! Test doubles: an in-memory cluster ([`TestCluster`]), and peers with scripted faults
//! ([`FaultyPeers`]).

mod cluster;
mod peers;

use std::{collections::BTreeMap, sync::Arc};

use weir_core::{NodeId, testing::MemoryStore};
use weir_metadata::{action_records::ResultEvents, consensus::Consensus, placement::view};

pub use self::{
    cluster::{TestCluster, TestNode},
    peers::{Faults, FaultyPeers, Verb},
};
use crate::action_cache::ActionCache;

/// Creates the action cache of a single-node cluster.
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
