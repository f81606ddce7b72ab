//! The gRPC client of upstream caches.

use std::sync::Arc;

use tokio::sync::watch;
use weir_cluster::state::ClusterState;

use crate::{
    listen::caller::Caller,
    service::sources::{UpstreamCache, Upstreams},
};

/// This node's connections to the upstreams of the cluster.
pub(crate) struct UpstreamClients;

impl UpstreamClients {
    pub(crate) fn new(_state: watch::Receiver<Arc<ClusterState>>) -> Arc<Self> {
        Arc::new(Self)
    }
}

impl Upstreams for UpstreamClients {
    fn for_caller(&self, _caller: &Caller) -> Vec<Arc<dyn UpstreamCache>> {
        Vec::new()
    }
}
