//! Tests of refs whose blobs were evicted, in a cluster in which one node may be down. Such a ref
//! is a miss immediately, and is eventually removed.

use bytes::Bytes;
use tonic::Code;
use weir_core::{Digest, NodeId, blob::put_bytes};
use weir_metadata::{Command, consensus::Consensus, refs::manifest::ArtifactParts};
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
    // Node 3 may still have all blobs, and should, because they are leased.
    let fetched = fetch_from(&cluster.channel, &["a"]).await;
    assert_eq!(unconfirmed(fetched).as_deref(), Some("unreadable"));
    cluster.age("a").await;
    let fetched = fetch_from(&cluster.channel, &["a"]).await;
    assert_eq!(unconfirmed(fetched), None);
    // Clients get a miss. The cluster removes the ref only when node 3 has lost the blob too.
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
    #[ignore = "slow"]
    async fn one_blob_that_is_gone_makes_a_miss_whatever_a_node_that_is_down_may_hold() {
        let cluster = Cluster::start(5).await;
        let away = NodeId(5);
        let view = cluster.gateway.view();
        let mut blobs: Vec<_> = (10..100).map(|seed| sample(seed, 100)).collect();
        blobs.sort_by_key(|blob| Digest::of(blob));
        // Blobs are checked in order, so put the one whose presence is unknown first.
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
        // The target and the manifest are still present, so only the fetch can have reported the
        // loss.
        cluster.peers.heal();
        let refetched = async || {
            let fetched = fetch_from(&cluster.channel, &["a"]).await;
            assert_eq!(code(fetched), Code::NotFound);
            // Polling without a pause would slow down retention, which would then pause for longer.
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
            cluster.applied("a").is_none()
        };
        until("the ref is removed", refetched).await;
    }
}
