//! Protects: a cluster that has lost a quorum serves what it can read, misses the rest, and fails
//! BuildStream's push probe instead of its pushes.

use bytes::Bytes;
use http::Request;
use http_body_util::Full;
use tonic::Code;
use weir_core::{Digest, NodeId, blob::put_bytes};
use weir_daemon::config::ApiConfig;
use weir_metadata::{ReadMode, Settings};
use weir_proto::{
    asset::{
        FetchBlobRequest, PushBlobRequest, PushDirectoryRequest, fetch_client::FetchClient,
        push_client::PushClient,
    },
    buildstream::v2::{
        GetReferenceRequest, StatusRequest, reference_storage_client::ReferenceStorageClient,
    },
    bytestream::byte_stream_client::ByteStreamClient,
    reapi::{
        ActionResult, GetActionResultRequest, UpdateActionResultRequest,
        action_cache_client::ActionCacheClient,
    },
};
use weir_replication::testing::Faults;

use crate::{
    asset::{fetch_from, uris},
    bytestream::{message, upload_name},
    cluster::Cluster,
    requests,
    support::{code, sample, send, unconfirmed, until, wire},
};

/// Uploads a small and a large blob, and pushes the ref "a" that needs both.
async fn push_artifact(cluster: &Cluster) -> [Digest; 2] {
    let small = put_bytes(&cluster.gateway, sample(1, 100)).await.unwrap();
    let large = put_bytes(&cluster.gateway, sample(2, 2 << 20))
        .await
        .unwrap();
    cluster.push("a", &[small, large]).await;
    [small, large]
}

/// Waits until node 1 has as many blobs as any other: the last copy follows the response.
async fn settle(cluster: &Cluster) {
    let count = |node| cluster.stores[&NodeId(node)].digests().len();
    let has_all = async || count(1) >= count(2).max(count(3));
    until("node 1 has every blob", has_all).await;
}

async fn http(cluster: &Cluster, method: &str, path: &str, body: Bytes) -> u16 {
    let request = Request::builder().method(method).uri(path);
    let request = request.body(Full::new(body)).unwrap();
    send(&cluster.endpoint, request).await.status().as_u16()
}

#[tokio::test]
async fn with_available_reads_the_last_node_serves_a_ref_that_it_has_never_checked() {
    let settings = Settings {
        ref_reads: ReadMode::Available,
        ..Settings::default()
    };
    let cluster = Cluster::with(3, ApiConfig::default(), settings).await;
    let [small, _] = push_artifact(&cluster).await;
    settle(&cluster).await;
    (2..=3).for_each(|node| cluster.down(NodeId(node)));
    cluster.consensus.set_quorum(false);
    fetch_from(&cluster.channel, &["a"]).await.unwrap();
    let path = format!("/cas/{}", small.hash_hex());
    assert_eq!(http(&cluster, "HEAD", &path, Bytes::new()).await, 200);
}

#[tokio::test]
async fn everything_is_served_while_one_node_is_down_and_another_is_full() {
    let cluster = Cluster::start(3).await;
    cluster.stores[&NodeId(3)].set_limit(Some(0));
    let [small, _] = push_artifact(&cluster).await;
    let mut results = ActionCacheClient::new(cluster.channel.clone());
    let action_digest = Some(wire(Digest::of(b"action")));
    let update = UpdateActionResultRequest {
        action_digest: action_digest.clone(),
        action_result: Some(ActionResult {
            stdout_digest: Some(wire(small)),
            ..Default::default()
        }),
        ..Default::default()
    };
    results.update_action_result(update).await.unwrap();
    assert_eq!(
        http(&cluster, "PUT", "/kv/s/k", sample(3, 5 << 20)).await,
        200
    );

    cluster.down(NodeId(2));
    fetch_from(&cluster.channel, &["a"]).await.unwrap();
    let get = GetActionResultRequest {
        action_digest,
        ..Default::default()
    };
    results.get_action_result(get).await.unwrap();
    for method in ["GET", "HEAD"] {
        assert_eq!(http(&cluster, method, "/kv/s/k", Bytes::new()).await, 200);
    }
}

#[tokio::test]
async fn a_fetch_restores_missing_copies_in_the_background() {
    let cluster = Cluster::start(5).await;
    let [small, large] = push_artifact(&cluster).await;
    let view = cluster.gateway.view();
    let copies = |blob| {
        cluster
            .stores
            .values()
            .filter(|store| store.contains(blob))
            .count()
    };
    until("all are stored", async || {
        copies(small) + copies(large) == 6
    })
    .await;
    // One is left on a single owner, the other only on a node that does not own it.
    for owner in view.owners(small).skip(1) {
        cluster.stores[&owner].remove(small);
    }
    cluster.evict(large);
    let fallback = &cluster.stores[&view.fallbacks(large)[0]];
    put_bytes(fallback, sample(2, 2 << 20)).await.unwrap();
    fetch_from(&cluster.channel, &["a"]).await.unwrap();
    until("both are restored", async || {
        copies(small).min(copies(large)) >= 3
    })
    .await;
}

#[tokio::test]
async fn every_kind_of_ref_is_a_miss_without_a_quorum() {
    let cluster = Cluster::start(3).await;
    cluster.consensus.set_quorum(false);
    let directory = requests::fetch_directory(uris(&["a"]));
    let reference = GetReferenceRequest {
        key: "a".into(),
        ..Default::default()
    };
    let mut fetcher = FetchClient::new(cluster.channel.clone());
    let mut references = ReferenceStorageClient::new(cluster.channel.clone());
    for reason in [
        unconfirmed(fetch_from(&cluster.channel, &["a"]).await),
        unconfirmed(fetcher.fetch_directory(directory).await),
        unconfirmed(references.get_reference(reference).await),
    ] {
        assert_eq!(reason.as_deref(), Some("no_quorum"));
    }
}

#[tokio::test]
async fn the_push_probe_fails_while_pushes_would() {
    let cluster = Cluster::start(3).await;
    let passes = async || {
        let channel = || cluster.channel.clone();
        let probe = FetchBlobRequest::default();
        let pull = code(FetchClient::new(channel()).fetch_blob(probe).await);
        assert_eq!(pull, Code::InvalidArgument, "pulls always go on");
        let mut pusher = PushClient::new(channel());
        let blob = code(pusher.push_blob(PushBlobRequest::default()).await);
        let directory = code(pusher.push_directory(PushDirectoryRequest::default()).await);
        let mut references = ReferenceStorageClient::new(channel());
        let status = references.status(StatusRequest::default()).await.unwrap();
        let passes = status.into_inner().allow_updates;
        let expected = if passes {
            Code::InvalidArgument
        } else {
            Code::FailedPrecondition
        };
        assert_eq!([blob, directory], [expected; 2]);
        passes
    };
    let fill = |node| cluster.stores[&NodeId(node)].set_limit(Some(0));
    cluster.down(NodeId(2));
    assert!(passes().await, "one node is down");
    cluster.consensus.set_quorum(false);
    assert!(!passes().await, "no Raft quorum");
    cluster.consensus.set_quorum(true);
    fill(3);
    assert!(!passes().await, "one node is down and one is full");
    cluster.peers.set(NodeId(2), Faults::default());
    (1..=2).for_each(fill);
    assert!(
        passes().await,
        "a full cache ends no build, and keeps its pulls"
    );
}

#[tokio::test]
async fn a_present_blob_ends_a_resumed_upload_although_an_owner_lacks_it() {
    let cluster = Cluster::start(3).await;
    for lacking in 1..=3 {
        let bytes = sample(lacking, 2 << 20);
        let others = cluster
            .stores
            .iter()
            .filter(|(id, _)| **id != NodeId(lacking));
        for (_, store) in others {
            put_bytes(store, bytes.clone()).await.unwrap();
        }
        let end = message(
            &upload_name(Digest::of(&bytes)),
            bytes.len(),
            Bytes::new(),
            true,
        );
        let mut client = ByteStreamClient::new(cluster.channel.clone());
        let response = client.write(tokio_stream::iter([end])).await.unwrap();
        assert_eq!(response.into_inner().committed_size, 2 << 20);
    }
}

mod slow {
    use super::*;

    /// A hit would abort the build, since the blobs cannot be pulled.
    #[tokio::test]
    #[ignore = "slow"]
    async fn a_node_that_is_cut_off_stops_trusting_its_earlier_checks() {
        for (ref_reads, expected) in [
            (ReadMode::Confirmed, Code::NotFound),
            (ReadMode::Available, Code::NotFound),
            (ReadMode::Linearizable, Code::Unavailable),
        ] {
            let settings = Settings {
                ref_reads,
                ..Settings::default()
            };
            let cluster = Cluster::with(5, ApiConfig::default(), settings).await;
            let view = cluster.gateway.view();
            let mut blobs = (10..).map(|seed| sample(seed, 100));
            let remote = blobs.find(|blob| !view.owns(NodeId(1), Digest::of(blob)));
            let remote = put_bytes(&cluster.gateway, remote.unwrap()).await.unwrap();
            cluster.push("a", &[remote]).await;
            let fetch = || fetch_from(&cluster.channel, &["a"]);
            fetch().await.unwrap();
            (2..=5).for_each(|node| cluster.down(NodeId(node)));
            until("the ref is hidden", async || fetch().await.is_err()).await;
            assert_eq!(code(fetch().await), expected);
            cluster.peers.heal();
            fetch().await.unwrap();
        }
    }
}
