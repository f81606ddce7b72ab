//! Test doubles: a cluster in memory ([`TestCluster`]), whose nodes fail as a test scripts it
//! ([`FaultyPeers`]).

mod cluster;
mod peers;

use std::{collections::BTreeMap, sync::Arc};

use weir_core::{NodeId, testing::MemoryStore};
use weir_state::{action_records::ResultEvents, consensus::Consensus, placement::view};

pub use self::{
    cluster::{TestCluster, TestNode},
    peers::{Faults, FaultyPeers, Verb},
};
use crate::action_cache::ActionCache;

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
