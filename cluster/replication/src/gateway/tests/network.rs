//! A test network with the gateways and stores of several nodes in one process.

use std::{collections::BTreeMap, ops::Deref, sync::Arc};

use tokio::sync::watch;
use weir_core::{Digest, NodeId};
use weir_metadata::{
    ClusterState,
    placement::view::View,
    testing::{
        MemoryConsensus,
        states::{node, state_of},
    },
};

use crate::{
    gateway::Replicated,
    testing::{Faults, TestCluster},
};

pub(crate) struct Network {
    nodes: TestCluster,
    pub(crate) state: Arc<ClusterState>,
    views: BTreeMap<NodeId, watch::Sender<Arc<View>>>,
    gateways: BTreeMap<NodeId, Replicated>,
}

impl Deref for Network {
    type Target = TestCluster;

    fn deref(&self) -> &TestCluster {
        &self.nodes
    }
}

impl Network {
    /// Creates one node for each entry of `zones`, with three replicas and a write quorum of two.
    pub(crate) fn new(zones: &[&str]) -> Self {
        Self::with(zones, zones.len(), 3, 2)
    }

    /// Creates a network in which only the first `placed` nodes are owners in the first epoch.
    pub(crate) fn with(zones: &[&str], placed: usize, replicas: u32, write_quorum: u32) -> Self {
        let mut state = ClusterState::clone(&state_of(zones, replicas, write_quorum));
        state.epochs[0]
            .nodes
            .retain(|id, _| id.0 as usize <= placed);
        let state = Arc::new(state);
        let view = |id| watch::Sender::new(Arc::new(View::from_state(id, &state, None)));
        let views = state.members.keys().map(|id| (*id, view(*id))).collect();
        let nodes = TestCluster::with_views(MemoryConsensus::empty(node(1)), &views);
        let gateways = views
            .keys()
            .map(|id| (*id, nodes.node(*id).replicated))
            .collect();
        Self {
            nodes,
            state,
            views,
            gateways,
        }
    }

    pub(crate) fn gateway(&self, id: u64) -> &Replicated {
        &self.gateways[&node(id)]
    }

    pub(crate) fn views(&self, id: u64) -> watch::Receiver<Arc<View>> {
        self.views[&node(id)].subscribe()
    }

    pub(crate) fn view(&self) -> Arc<View> {
        self.gateway(1).view()
    }

    pub(crate) fn fault(&self, node: NodeId, faults: Faults) {
        self.peers.set(node, faults);
    }

    /// Updates one node's view to the given cluster state.
    pub(crate) fn show(&self, id: u64, state: &Arc<ClusterState>) {
        self.views[&node(id)].send_modify(|view| {
            *view = Arc::new(View::from_state(node(id), state, Some(view)));
        });
    }

    /// Waits until at least `count` nodes hold a blob.
    pub(crate) async fn held_by(&self, digest: Digest, count: usize) {
        while self.holders(digest).len() < count {
            tokio::task::yield_now().await;
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        }
    }

    /// Returns the owners of a blob other than node 1, which is the gateway.
    pub(crate) fn other_owners(&self, digest: Digest) -> Vec<NodeId> {
        let view = self.view();
        view.owners(digest)
            .filter(|owner| *owner != node(1))
            .collect()
    }
}
