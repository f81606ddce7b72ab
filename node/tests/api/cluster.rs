//! A client port in front of several stores in memory, whose nodes can fail.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tonic::transport::{Channel, Endpoint};
use weir_cluster::{
    Digest, NodeId,
    action_cache::ActionCache,
    action_records::ResultEvents,
    blob::put_bytes,
    placement::view,
    raft::Consensus,
    replication::Replicated,
    retention::{RetentionParts, RetentionTask},
    state::{Command, Ref, RefKey, RefKind, Settings},
    testing::{Faults, FaultyPeers, MemoryConsensus, MemoryStore},
};
use weir_node::{access::Access, assemble::ClientPortParts, config::ApiConfig, http::Usage};
use weir_proto::asset::{PushBlobRequest, push_client::PushClient};

use crate::{
    asset::{push, uris},
    support::{member, sample, serve, wire},
};

/// The client port of node 1, and the stores of all.
pub(crate) struct Cluster {
    pub(crate) endpoint: Endpoint,
    pub(crate) channel: Channel,
    pub(crate) gateway: Replicated,
    pub(crate) consensus: Arc<MemoryConsensus>,
    pub(crate) stores: BTreeMap<NodeId, MemoryStore>,
    pub(crate) peers: FaultyPeers,
    pub(crate) retention: RetentionTask,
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
        let members = (1..=nodes).map(|number| (NodeId(number), member(number)));
        let consensus = MemoryConsensus::founded(settings, members.collect());
        let consensus = Arc::new(consensus.expect("members make a cluster"));
        let stores: BTreeMap<_, _> = (1..=nodes)
            .map(|number| (NodeId(number), MemoryStore::new()))
            .collect();
        let view = view::watch(me, consensus.state());
        let peers = FaultyPeers::new(&stores, &view);
        let gateway = Replicated::new(
            me,
            Arc::new(stores[&me].clone()),
            Arc::new(peers.clone()),
            view.clone(),
        );
        let retention = RetentionTask::start(RetentionParts {
            clock: Arc::new(|| 0),
            me,
            blobs: Arc::new(gateway.clone()),
            peers: Arc::new(peers.clone()),
            consensus: Arc::clone(&consensus) as _,
            interval: Duration::from_millis(100),
        });
        let parts = ClientPortParts {
            outside: Default::default(),
            chunked: None,
            refusals: Arc::new(|| Box::pin(async { false })),
            store: Arc::new(gateway.clone()),
            consensus: Arc::clone(&consensus) as _,
            action_cache: ActionCache::new(
                me,
                Arc::new(stores[&me].clone()),
                Arc::new(peers.clone()),
                view,
                ResultEvents::default(),
            ),
            suspects: retention.suspects(),
            usage: Arc::new(Usage::default),
            config,
        };
        let (endpoint, channel) = serve(parts, Access::default()).await;
        Self {
            endpoint,
            channel,
            gateway,
            consensus,
            stores,
            peers,
            retention,
        }
    }

    /// Pushes an artifact that refers to these blobs; its own blob.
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

    /// Has a ref look as if it had been pushed long ago.
    pub(crate) async fn age(&self, name: &str) {
        let mut value = self.applied(name).unwrap().value;
        value.pushed_at = 0;
        let keys = vec![key(name)];
        let command = Command::SetRefs { keys, value };
        self.consensus.propose(command).await.unwrap();
    }

    pub(crate) fn applied(&self, name: &str) -> Option<Ref> {
        self.consensus.applied_ref(&key(name)).unwrap()
    }

    pub(crate) fn evict(&self, digest: Digest) {
        for store in self.stores.values() {
            store.remove(digest);
        }
    }

    pub(crate) fn down(&self, node: NodeId) {
        let down = true;
        self.peers.set(
            node,
            Faults {
                down,
                ..Faults::default()
            },
        );
    }
}

pub(crate) fn key(name: &str) -> RefKey {
    let uri = uris(&[name]).remove(0);
    RefKey::new(RefKind::Blob, "", uri, vec![])
}
