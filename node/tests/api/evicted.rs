//! Refs whose blobs were evicted, in a cluster of several nodes of which one may
//! be down: a miss at once, and withdrawn in the end.

use bytes::Bytes;
use tonic::Code;
use weir_cluster::{
    Digest, NodeId,
    blob::put_bytes,
    raft::Consensus,
    state::{Command, refs::manifest::ArtifactParts},
};
use weir_proto::asset::{PushBlobRequest, push_client::PushClient};

use crate::{
    asset::{fetch_from, push},
    cluster::{Cluster, key},
    support::{Server, code, sample, unconfirmed, until, wire},
};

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
    assert_eq!(unconfirmed(fetched).as_deref(), Some("unreadable"));
    cluster.age("a").await;
    let fetched = fetch_from(&cluster.channel, &["a"]).await;
    assert_eq!(unconfirmed(fetched), None);
    // For clients it is gone. The cluster forgets it when node 3 has lost it, too.
    assert!(cluster.applied("a").is_some());
    cluster.peers.heal();
    let withdrawn = async || cluster.retention.removed_refs() == 1;
    until("the ref is withdrawn", withdrawn).await;
    assert!(cluster.applied("a").is_none());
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

mod slow {
    use super::*;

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
        assert_eq!(unconfirmed(fetched).as_deref(), Some("unreadable"));
        cluster.evict(gone);
        let fetched = fetch_from(&cluster.channel, &["a"]).await;
        assert_eq!(unconfirmed(fetched), None);
        // Target and manifest are there still: the fetch itself has told of it.
        cluster.peers.heal();
        let refetched = async || {
            let fetched = fetch_from(&cluster.channel, &["a"]).await;
            assert_eq!(code(fetched), Code::NotFound);
            // Polling without a pause would slow down retention, which then rests longer.
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
            cluster.applied("a").is_none()
        };
        until("the ref is removed", refetched).await;
    }
}
