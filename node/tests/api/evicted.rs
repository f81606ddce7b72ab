//! Refs whose blobs were evicted, in a cluster of several nodes of which one may
//! be down: a miss at once, and withdrawn in the end.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use tonic::{Code, transport::Channel};
use weir_cluster::{
    Digest, NodeId,
    action_cache::ActionCache,
    blob::put_bytes,
    placement::view,
    raft::Consensus,
    replication::Replicated,
    results::ResultEvents,
    retention::{Retention, RetentionParts},
    state::{Command, Ref, RefKey, RefKind, Settings, refs::manifest::ArtifactParts},
    testing::{Faults, FaultyPeers, MemoryConsensus, MemoryStore},
};
use weir_node::{access::Access, assemble::ClientPortParts, config::ApiConfig, http::Usage};
use weir_proto::asset::{PushBlobRequest, push_client::PushClient};

use crate::{
    asset::{fetch_from, push, uris},
    support::{Server, code, member, sample, serve, until, wire},
};

/// The client port of node 1, and the stores of all.
struct Cluster {
    channel: Channel,
    gateway: Replicated,
    consensus: Arc<MemoryConsensus>,
    stores: BTreeMap<NodeId, MemoryStore>,
    peers: FaultyPeers,
    retention: Retention,
}

impl Cluster {
    async fn start(nodes: u64) -> Self {
        let me = NodeId(1);
        let members = (1..=nodes).map(|number| (NodeId(number), member(number)));
        let consensus = MemoryConsensus::founded(Settings::default(), members.collect());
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
        let retention = Retention::start(RetentionParts {
            clock: Arc::new(|| 0),
            me,
            local: Arc::new(stores[&me].clone()),
            peers: Arc::new(peers.clone()),
            consensus: Arc::clone(&consensus) as _,
            view: view.clone(),
            interval: Duration::from_millis(100),
        });
        let parts = ClientPortParts {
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
            config: ApiConfig {
                closure_trust_seconds: 0,
                ..ApiConfig::default()
            },
        };
        let (_, channel) = serve(parts, Access::default()).await;
        Self {
            channel,
            gateway,
            consensus,
            stores,
            peers,
            retention,
        }
    }

    /// Pushes an artifact that refers to these blobs; its own blob.
    async fn push(&self, name: &str, references: &[Digest]) -> Digest {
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
    async fn age(&self, name: &str) {
        let mut value = self.applied(name).unwrap().value;
        value.pushed_at = 0;
        let keys = vec![key(name)];
        let command = Command::SetRefs { keys, value };
        self.consensus.propose(command).await.unwrap();
    }

    fn applied(&self, name: &str) -> Option<Ref> {
        self.consensus.applied_ref(&key(name)).unwrap()
    }

    fn evict(&self, digest: Digest) {
        for store in self.stores.values() {
            store.remove(digest);
        }
    }

    fn down(&self, node: NodeId) {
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

fn key(name: &str) -> RefKey {
    let uri = uris(&[name]).remove(0);
    RefKey::new(RefKind::Blob, "", uri, vec![])
}

#[tokio::test]
async fn an_old_ref_without_its_blobs_is_a_miss_while_a_node_is_down() {
    let cluster = Cluster::start(3).await;
    let log = put_bytes(&cluster.gateway, sample(1, 100)).await.unwrap();
    cluster.push("a", &[log]).await;
    cluster.down(NodeId(3));
    assert!(fetch_from(&cluster.channel, &["a"]).await.is_ok());
    for store in cluster.stores.values() {
        store.digests().into_iter().for_each(|blob| {
            store.remove(blob);
        });
    }
    // Node 3 may have it all, and has to: it is leased.
    let fetched = fetch_from(&cluster.channel, &["a"]).await;
    assert_eq!(code(fetched), Code::Unavailable);
    cluster.age("a").await;
    let fetched = fetch_from(&cluster.channel, &["a"]).await;
    assert_eq!(code(fetched), Code::NotFound);
    // For clients it is gone. The cluster forgets it when node 3 has lost it, too.
    assert!(cluster.applied("a").is_some());
    cluster.peers.heal();
    let withdrawn = async || cluster.retention.withdrawn() == 1;
    until("the ref is withdrawn", withdrawn).await;
    assert!(cluster.applied("a").is_none());
}

#[tokio::test]
async fn one_blob_that_is_gone_makes_a_miss_whatever_a_node_that_is_down_may_hold() {
    let cluster = Cluster::start(5).await;
    let away = NodeId(5);
    let view = cluster.gateway.view();
    let mut blobs: Vec<_> = (10..100).map(|seed| sample(seed, 100)).collect();
    blobs.sort_by_key(|blob| Digest::of(blob));
    // Looked for in order: the one in doubt comes first.
    let owned = |blob: &&Bytes| view.owns(away, Digest::of(blob));
    let doubted = blobs.iter().find(owned).unwrap().clone();
    let gone = blobs.iter().rfind(|blob| !owned(blob)).unwrap().clone();
    let doubted = put_bytes(&cluster.gateway, doubted).await.unwrap();
    let gone = put_bytes(&cluster.gateway, gone).await.unwrap();
    cluster.push("a", &[doubted, gone]).await;
    cluster.down(away);
    cluster.evict(doubted);
    let fetched = fetch_from(&cluster.channel, &["a"]).await;
    assert_eq!(code(fetched), Code::Unavailable);
    cluster.evict(gone);
    let fetched = fetch_from(&cluster.channel, &["a"]).await;
    assert_eq!(code(fetched), Code::NotFound);
    // Target and manifest are there still: the fetch itself has told of it.
    cluster.peers.heal();
    let refetched = async || {
        let fetched = fetch_from(&cluster.channel, &["a"]).await;
        assert_eq!(code(fetched), Code::NotFound);
        cluster.applied("a").is_none()
    };
    until("the ref is withdrawn", refetched).await;
}

#[tokio::test]
async fn a_trimmed_key_does_not_vouch_for_another_of_its_push() {
    let server = Server::start().await;
    let artifact = server.put(sample(9, 300)).await;
    let part = server.put(sample(1, 10)).await;
    let request = PushBlobRequest {
        references_blobs: vec![wire(part)],
        ..push(&["trimmed", "whole"], artifact)
    };
    let mut pusher = PushClient::new(server.channel.clone());
    pusher.push_blob(request).await.unwrap();
    let pushed = server.consensus.applied_ref(&key("trimmed")).unwrap();
    let trim = Command::TrimRefs {
        refs: vec![(key("trimmed"), pushed.unwrap().revision)],
        parts: ArtifactParts::OTHER,
        unless_pinned_at: None,
    };
    server.consensus.propose(trim).await.unwrap();
    server.store.inner.remove(part);
    fetch_from(&server.channel, &["trimmed"]).await.unwrap();
    let whole = fetch_from(&server.channel, &["whole"]).await;
    assert_eq!(code(whole), Code::NotFound);
}
