//! A cluster for in-process tests, with in-memory stores and consensus below the production layers.

use std::{collections::BTreeMap, sync::Arc};

use tokio::sync::watch;
use weir_core::{Digest, NodeId, testing::MemoryStore};
use weir_metadata::{
    ClusterState, Settings,
    action_records::ResultEvents,
    consensus::Consensus,
    placement::view::{self, View},
    testing::{MemoryConsensus, member},
};

use super::{Faults, FaultyPeers};
use crate::{
    action_cache::ActionCache,
    chunking::{Chunked, ChunkingConfig},
    gateway::Replicated,
};

type Views = BTreeMap<NodeId, watch::Receiver<Arc<View>>>;

/// A test cluster whose nodes are numbered from 1, with node 1 as the leader. Test fixtures add the
/// parts that they test.
pub struct TestCluster {
    pub consensus: Arc<MemoryConsensus>,
    pub stores: BTreeMap<NodeId, MemoryStore>,
    pub peers: FaultyPeers,
    /// The views of individual nodes. A node without an entry derives its view from the consensus.
    views: Views,
}

/// The layers of one test node, assembled as in a real node.
#[derive(Clone)]
pub struct TestNode {
    /// The top layer, which clients, retention and operators use.
    pub blobs: Chunked,
    /// The replication layer below `blobs`, for tests of replication itself.
    pub replicated: Replicated,
    pub action_cache: ActionCache,
    pub view: watch::Receiver<Arc<View>>,
}

impl TestCluster {
    /// Creates a cluster of `nodes` active members, each in its own zone.
    #[must_use]
    pub fn new(nodes: u64, settings: Settings) -> Self {
        let members = (1..=nodes).map(|number| (NodeId(number), member(number)));
        let consensus = MemoryConsensus::founded(settings, members.collect());
        Self::on(consensus.expect("the settings are valid"), nodes)
    }

    /// Creates `nodes` nodes on an existing consensus. They need not be members.
    #[must_use]
    pub fn on(consensus: MemoryConsensus, nodes: u64) -> Self {
        let first = view::watch(NodeId(1), consensus.state());
        Self::assemble(
            consensus,
            (1..=nodes).map(NodeId),
            [(NodeId(1), first)].into(),
        )
    }

    /// Creates one node for each entry of `views`, which the test updates itself.
    #[must_use]
    pub fn with_views(
        consensus: MemoryConsensus,
        views: &BTreeMap<NodeId, watch::Sender<Arc<View>>>,
    ) -> Self {
        let receivers = views.iter().map(|(id, view)| (*id, view.subscribe()));
        Self::assemble(consensus, views.keys().copied(), receivers.collect())
    }

    fn assemble(
        consensus: MemoryConsensus,
        ids: impl Iterator<Item = NodeId>,
        views: Views,
    ) -> Self {
        let stores = ids.map(|id| (id, MemoryStore::new())).collect();
        let peers = FaultyPeers::new(&stores, &views[&NodeId(1)]);
        for (id, view) in &views {
            peers.set_view(*id, view.clone());
        }
        Self {
            consensus: Arc::new(consensus),
            stores,
            peers,
            views,
        }
    }

    /// Starts a node, with empty caches.
    #[must_use]
    pub fn node(&self, id: NodeId) -> TestNode {
        let states = self.consensus.state();
        let view = self.views.get(&id).cloned();
        let view = view.unwrap_or_else(|| view::watch(id, states.clone()));
        let local = Arc::new(self.stores[&id].clone());
        let peers = Arc::new(self.peers.clone());
        let replicated = Replicated::new(id, local.clone(), peers.clone(), view.clone());
        TestNode {
            blobs: Chunked::new(
                Arc::new(replicated.clone()),
                states,
                ChunkingConfig::default(),
            ),
            replicated,
            action_cache: ActionCache::new(id, local, peers, view.clone(), ResultEvents::default()),
            view,
        }
    }

    #[must_use]
    pub fn state(&self) -> Arc<ClusterState> {
        self.consensus.state().borrow().clone()
    }

    /// Makes a node fail every call.
    pub fn down(&self, node: NodeId) {
        self.peers.set(
            node,
            Faults {
                down: true,
                ..Faults::default()
            },
        );
    }

    /// Removes a blob from every store.
    pub fn evict(&self, blob: Digest) {
        for store in self.stores.values() {
            store.remove(blob);
        }
    }

    /// Returns the nodes that have a copy of a blob.
    #[must_use]
    pub fn holders(&self, blob: Digest) -> Vec<NodeId> {
        let holding = self
            .stores
            .iter()
            .filter(|(_, store)| store.digests().contains(&blob));
        holding.map(|(id, _)| *id).collect()
    }
}
