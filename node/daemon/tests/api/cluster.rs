//! A client port in front of several stores in memory, whose nodes can fail.

use std::{ops::Deref, sync::Arc, time::Duration};

use tokio::sync::mpsc;
use tonic::transport::{Channel, Endpoint};
use weir_auth::access::Access;
use weir_core::{Digest, NodeId, blob::put_bytes};
use weir_daemon::{assemble::ClientPortParts, config::ApiConfig};
use weir_metadata::{
    Ref, RefKey, RefKind, Settings, consensus::Consensus, testing::commands::set_refs,
};
use weir_proto::asset::{PushBlobRequest, push_client::PushClient};
use weir_protocols::http::Usage;
use weir_replication::{
    gateway::Replicated,
    retention::{RetentionParts, RetentionTask},
    testing::{TestCluster, TestNode},
};

use crate::{
    asset::{push, uris},
    support::{sample, serve, wire},
};

/// The client port of node 1, and the stores of all.
pub(crate) struct Cluster {
    pub(crate) endpoint: Endpoint,
    pub(crate) channel: Channel,
    pub(crate) gateway: Replicated,
    nodes: TestCluster,
    pub(crate) retention: RetentionTask,
}

impl Deref for Cluster {
    type Target = TestCluster;

    fn deref(&self) -> &TestCluster {
        &self.nodes
    }
}

impl Cluster {
    pub(crate) async fn start(nodes: u64) -> Self {
        let config = ApiConfig {
            closure_trust_seconds: 0,
            ..ApiConfig::default()
        };
        Self::with(nodes, config, Settings::default()).await
    }

    pub(crate) async fn with(nodes: u64, config: ApiConfig, settings: Settings) -> Self {
        let me = NodeId(1);
        let nodes = TestCluster::new(nodes, settings);
        let node = nodes.node(me);
        let retention = RetentionTask::start(RetentionParts {
            clock: Arc::new(|| 0),
            me,
            blobs: Arc::new(node.blobs.clone()),
            peers: Arc::new(nodes.peers.clone()),
            consensus: nodes.consensus.clone(),
            interval: Duration::from_millis(100),
        });
        let parts = ClientPortParts {
            suspects: retention.suspects(),
            ..port_of(&nodes, &node, config)
        };
        let (endpoint, channel) = serve(parts, Access::default()).await;
        Self {
            endpoint,
            channel,
            gateway: node.replicated,
            nodes,
            retention,
        }
    }

    /// Pushes an artifact that references these blobs, and returns the artifact's own digest.
    pub(crate) async fn push(&self, name: &str, references: &[Digest]) -> Digest {
        let artifact = put_bytes(&self.gateway, sample(9, 300)).await.unwrap();
        let request = PushBlobRequest {
            references_blobs: references.iter().copied().map(wire).collect(),
            ..push(&[name], artifact)
        };
        let mut pusher = PushClient::new(self.channel.clone());
        pusher.push_blob(request).await.unwrap();
        artifact
    }

    /// Makes a ref look as if it had been pushed long ago.
    pub(crate) async fn age(&self, name: &str) {
        let mut value = self.applied(name).unwrap().value;
        value.pushed_at = 0;
        let keys = vec![key(name)];
        let command = set_refs(keys, value);
        self.consensus.propose(command).await.unwrap();
    }

    pub(crate) fn applied(&self, name: &str) -> Option<Ref> {
        self.consensus.applied_ref(&key(name)).unwrap()
    }
}

/// Returns the dependencies of a node's client port.
pub(crate) fn port_of(nodes: &TestCluster, node: &TestNode, config: ApiConfig) -> ClientPortParts {
    ClientPortParts {
        outside: Default::default(),
        chunked: Some(node.blobs.clone()),
        refusals: Arc::new(|| Box::pin(async { false })),
        store: Arc::new(node.blobs.clone()),
        consensus: nodes.consensus.clone(),
        action_cache: node.action_cache.clone(),
        suspects: mpsc::channel(1).0,
        usage: Arc::new(Usage::default),
        config,
    }
}

pub(crate) fn key(name: &str) -> RefKey {
    let uri = uris(&[name]).remove(0);
    RefKey::new(RefKind::Blob, "", uri, vec![])
}
