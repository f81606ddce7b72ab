//! Protects: an upstream sees none of a client's credentials, one that misbehaves is a miss, and
//! requests do not circulate between clusters.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use axum::{Router, body::Body, extract::Request, response::Response};
use bytes::Bytes;
use futures::stream;
use http::HeaderMap;
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use parking_lot::Mutex;
use prost::Message;
use tokio::net::TcpListener;
use tonic::{Code, Status};
use weir_core::Digest;
use weir_metadata::{Command, consensus::Consensus, upstreams::Upstream};
use weir_proto::{
    asset::{FetchBlobRequest, FetchBlobResponse, Qualifier, fetch_client::FetchClient},
    bytestream::{ReadRequest, ReadResponse, byte_stream_client::ByteStreamClient},
    reapi::{
        ActionResult, BatchReadBlobsRequest, BatchReadBlobsResponse, CacheCapabilities,
        GetCapabilitiesRequest, ServerCapabilities, SplitBlobResponse, batch_read_blobs_response,
        capabilities_client::CapabilitiesClient, compressor::Value as Compressor,
        content_addressable_storage_client::ContentAddressableStorageClient,
    },
};

use crate::{
    action_cache::{asked, client},
    requests,
    support::{Server, code, sample, wire},
};

mod scripted;

use self::scripted::Reply;
pub(crate) use self::scripted::Scripted;

pub(crate) async fn set_upstream(server: &Server, upstream: Upstream) {
    let name = "a".into();
    let upstream = Some(Box::new(upstream));
    server
        .consensus
        .propose(Command::SetUpstream { name, upstream })
        .await
        .unwrap();
}

fn fetch_request(uri: &str) -> FetchBlobRequest {
    requests::fetch(vec![uri.into()])
}

async fn expect_miss(server: &Server, request: impl tonic::IntoRequest<FetchBlobRequest>) {
    let mut client = FetchClient::new(server.channel.clone());
    assert_eq!(code(client.fetch_blob(request).await), Code::NotFound);
}

pub(crate) async fn read(server: &Server, blob: Digest) -> Result<Vec<u8>, Status> {
    let request = requests::read(format!("blobs/{}/{}", blob.hash_hex(), blob.size));
    let mut client = ByteStreamClient::new(server.channel.clone());
    let mut messages = client.read(request).await?.into_inner();
    let mut bytes = Vec::new();
    while let Some(message) = messages.message().await? {
        bytes.extend(message.data);
    }
    Ok(bytes)
}

pub(crate) fn data(bytes: &[u8]) -> Vec<u8> {
    let data = Bytes::copy_from_slice(bytes);
    ReadResponse { data }.encode_to_vec()
}

#[tokio::test]
async fn an_upstream_gets_its_own_token_and_nothing_of_the_client() {
    let token = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&token, "\u{feff}own-token\r\n").unwrap();
    let upstream = Scripted::start(|_, _| Some((vec![], Code::NotFound))).await;
    let path = token.path().to_str().map(String::from);
    let server = upstream.mirror(|upstream| upstream.token_file = path).await;
    for uri in [
        "https://user:s3cret@a.invalid/b",
        "https://a.invalid/b?token=s3cret",
    ] {
        expect_miss(&server, fetch_request(uri)).await;
    }
    let mut message = fetch_request("urn:a");
    for name in ["http_header:Authorization", "bazel.auth_headers"] {
        let name = name.into();
        let value = "s3cret".into();
        message.qualifiers.push(Qualifier { name, value });
    }
    let mut request = tonic::Request::new(message);
    request
        .metadata_mut()
        .insert("x-api-key", "s3cret".parse().unwrap());
    expect_miss(&server, request).await;
    let requests = upstream.requests.lock();
    assert_eq!(requests[0].0["authorization"], "Bearer own-token");
    assert!(!format!("{requests:?}").contains("s3cret"), "{requests:?}");
}

#[tokio::test]
async fn a_hanging_upstream_is_soon_skipped_and_a_lying_one_is_a_miss() {
    const LOOKUPS: usize = 30;
    let hit = |uri: &str, blob_digest| {
        let response = FetchBlobResponse {
            uri: uri.into(),
            blob_digest,
            ..Default::default()
        };
        Some((vec![response.encode_to_vec()], Code::Ok))
    };
    for reply in [
        None,
        hit("urn:other", Some(wire(Digest::EMPTY))),
        hit("urn:a", None),
    ] {
        let hangs = reply.is_none();
        let upstream = Scripted::start(move |_, _| reply.clone()).await;
        let server = upstream
            .mirror(|upstream| upstream.timeout_ms = if hangs { 100 } else { 15_000 })
            .await;
        for _ in 0..LOOKUPS {
            expect_miss(&server, fetch_request("urn:a")).await;
        }
        assert_eq!(upstream.requests.lock().len() < LOOKUPS / 2, hangs);
    }
}

#[tokio::test]
async fn other_errors_than_outages_are_not_retried_and_do_not_open_the_breaker() {
    for code in [
        Code::Unimplemented,
        Code::InvalidArgument,
        Code::PermissionDenied,
        Code::Unauthenticated,
        Code::Internal,
        Code::Unknown,
        Code::ResourceExhausted,
    ] {
        let upstream = Scripted::start(move |_, _| Some((vec![], code))).await;
        let server = upstream.mirror(|_| {}).await;
        for number in 0..10 {
            expect_miss(&server, fetch_request(&format!("urn:{number}"))).await;
        }
        assert_eq!(upstream.requests.lock().len(), 10, "{code:?}");
    }
}

#[tokio::test]
async fn lookups_and_reads_outlast_a_short_outage() {
    const FAILURES: usize = 5;
    let bytes = sample(1, 2 << 20);
    let calls = Arc::new(AtomicUsize::new(0));
    let served = bytes.clone();
    let upstream = Scripted::start(move |method, _| {
        Some(match method {
            "GetCapabilities" => (vec![], Code::Unimplemented),
            _ if calls.fetch_add(1, Relaxed) % (FAILURES + 1) < FAILURES => {
                (vec![], Code::Unavailable)
            }
            "Read" => (vec![data(&served)], Code::Ok),
            _ => (vec![ActionResult::default().encode_to_vec()], Code::Ok),
        })
    });
    let server = upstream
        .await
        .mirror(|upstream| upstream.timeout_ms = 15_000)
        .await;
    client(&server)
        .get_action_result(asked(Digest::of(b"action")))
        .await
        .unwrap();
    assert!(read(&server, Digest::of(&bytes)).await.unwrap() == bytes);
}

#[tokio::test]
async fn action_results_come_from_the_storage_server_if_it_has_them() {
    let assets = Scripted::start(|_, _| Some((vec![], Code::Unimplemented))).await;
    let result = ActionResult::default().encode_to_vec();
    let storage = Scripted::start(move |_, _| Some((vec![result.clone()], Code::Ok))).await;
    let server = assets
        .mirror(|upstream| upstream.storage_url = Some(storage.url))
        .await;
    client(&server)
        .get_action_result(asked(Digest::of(b"action")))
        .await
        .unwrap();
}

#[tokio::test]
async fn batches_shrink_to_a_limit_that_the_upstream_does_not_announce() {
    let blobs: Vec<_> = (0..32).map(|seed| sample(seed, 10_000)).collect();
    let served = blobs.clone();
    let rejected = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&rejected);
    let upstream = Scripted::start(move |method, request| {
        if method != "BatchReadBlobs" {
            return Some((vec![], Code::Unimplemented));
        }
        let digests = BatchReadBlobsRequest::decode(request).unwrap().digests;
        if digests.len() > 5 {
            counted.fetch_add(1, Relaxed);
            return Some((vec![], Code::InvalidArgument));
        }
        let wanted = served
            .iter()
            .filter(|bytes| digests.contains(&wire(Digest::of(bytes))));
        let responses = wanted.map(|data| batch_read_blobs_response::Response {
            digest: Some(wire(Digest::of(data))),
            data: data.clone(),
            ..Default::default()
        });
        let response = BatchReadBlobsResponse {
            responses: responses.collect(),
        };
        Some((vec![response.encode_to_vec()], Code::Ok))
    });
    let server = upstream.await.mirror(|_| {}).await;
    let mut cas = ContentAddressableStorageClient::new(server.channel.clone());
    let mut rejections = Vec::new();
    for half in blobs.chunks(16) {
        let digests = half.iter().map(|bytes| wire(Digest::of(bytes))).collect();
        let request = BatchReadBlobsRequest {
            digests,
            ..Default::default()
        };
        let read = cas
            .batch_read_blobs(request)
            .await
            .unwrap()
            .into_inner()
            .responses;
        assert!(read.iter().map(|response| &response.data).eq(half));
        rejections.push(rejected.swap(0, Relaxed));
    }
    assert!(rejections[0] > 0 && rejections[1] == 0, "{rejections:?}");
}

#[tokio::test]
async fn an_interrupted_read_resumes_at_its_offset() {
    let bytes: Bytes = (0..3 << 20).map(|at: u32| (at % 251) as u8).collect();
    let served = bytes.clone();
    let upstream = Scripted::start(move |method, request| {
        if method != "Read" {
            return Some((vec![], Code::Unimplemented));
        }
        let offset = ReadRequest::decode(request).unwrap().read_offset as usize;
        let end = offset + (1 << 20);
        let code = if end < served.len() {
            Code::Unavailable
        } else {
            Code::Ok
        };
        Some((vec![data(&served[offset..end])], code))
    });
    let server = upstream.await.mirror(|_| {}).await;
    assert!(read(&server, Digest::of(&bytes)).await.unwrap() == bytes);
}

/// Returns the capabilities of an upstream that supports zstd and SplitBlob.
fn capable() -> Reply {
    let cache = CacheCapabilities {
        supported_compressors: vec![Compressor::Zstd.into()],
        split_blob_support: true,
        ..Default::default()
    };
    let response = ServerCapabilities {
        cache_capabilities: Some(cache),
        ..Default::default()
    };
    Some((vec![response.encode_to_vec()], Code::Ok))
}

#[tokio::test]
async fn a_compressed_read_resumes_at_its_uncompressed_offset() {
    let bytes = sample(1, 3 << 20);
    let served = bytes.clone();
    let upstream = Scripted::start(move |method, request| {
        if method != "Read" {
            return capable();
        }
        let request = ReadRequest::decode(request).unwrap();
        assert!(request.resource_name.starts_with("compressed-blobs/zstd/"));
        let rest = zstd::encode_all(&served[request.read_offset as usize..], 1).unwrap();
        Some(match rest.get(..1_700_000) {
            Some(beginning) => (vec![data(beginning)], Code::Unavailable),
            None => (vec![data(&rest)], Code::Ok),
        })
    });
    let server = upstream.await.mirror(|_| {}).await;
    assert!(read(&server, Digest::of(&bytes)).await.unwrap() == bytes);
}

#[tokio::test]
async fn a_compressed_stream_that_is_not_the_blob_is_never_served() {
    let bytes = vec![7; 2_000_000];
    let zstd = |len| zstd::encode_all(&vec![7; len][..], 1).unwrap();
    for sent in [zstd(64 << 20), zstd(bytes.len() - 1), b"not zstd".to_vec()] {
        let upstream = Scripted::start(move |method, _| match method {
            "Read" => Some((vec![data(&sent)], Code::Ok)),
            _ => capable(),
        });
        let server = upstream.await.mirror(|_| {}).await;
        assert!(read(&server, Digest::of(&bytes)).await.is_err());
    }
}

/// The upstream rejects the compression that it announces, and lists a chunk that it does not have.
#[tokio::test]
async fn a_blob_is_read_whole_and_plain_if_nothing_else_works() {
    let bytes = sample(1, 17 << 20);
    let chunks: Vec<_> = bytes
        .chunks(1 << 20)
        .map(|chunk| bytes.slice_ref(chunk))
        .collect();
    let chunk_digests = chunks.iter().map(|chunk| wire(Digest::of(chunk))).collect();
    let list = SplitBlobResponse {
        chunk_digests,
        ..Default::default()
    };
    let served = chunks.clone();
    let list = list.encode_to_vec();
    let upstream = Scripted::start(move |method, request| match method {
        "GetCapabilities" => capable(),
        "SplitBlob" => Some((vec![list.clone()], Code::Ok)),
        "Read"
            if ReadRequest::decode(request)
                .unwrap()
                .resource_name
                .starts_with("blobs/") =>
        {
            Some((served.iter().map(|chunk| data(chunk)).collect(), Code::Ok))
        }
        _ => Some((vec![], Code::Unimplemented)),
    })
    .await;
    let server = upstream.mirror(|_| {}).await;
    for chunk in &chunks[..5] {
        server.put(chunk.clone()).await;
    }
    assert!(read(&server, Digest::of(&bytes)).await.unwrap() == bytes);
    let absent = Digest::of(&chunks[5]).hash_hex();
    let asks_for_it = |request: &Bytes| String::from_utf8_lossy(request).contains(&absent);
    assert!(
        upstream
            .requests
            .lock()
            .iter()
            .any(|(_, bytes)| asks_for_it(bytes))
    );
}

#[tokio::test]
async fn a_stream_of_the_wrong_length_is_never_served() {
    let bytes = vec![7; 2 << 20];
    for messages in [
        vec![data(&bytes), data(b"more")],
        vec![data(&bytes[1..])],
        vec![data(b""); 1_000],
    ] {
        let upstream = Scripted::start(move |_, _| Some((messages.clone(), Code::Ok))).await;
        let server = upstream.mirror(|_| {}).await;
        assert!(read(&server, Digest::of(&bytes)).await.is_err());
        assert!(!upstream.requests.lock().is_empty());
    }
}

#[tokio::test]
async fn two_clusters_that_name_each_other_pass_a_miss_on_once() {
    let upstream = Scripted::start(|_, _| Some((vec![], Code::NotFound))).await;
    let first = Server::start().await;
    let second = upstream.mirror(|_| {}).await;
    set_upstream(&first, Upstream::new(second.endpoint.uri().to_string())).await;
    let back = Some(Box::new(Upstream::new(first.endpoint.uri().to_string())));
    let command = Command::SetUpstream {
        name: "back".into(),
        upstream: back,
    };
    second.consensus.propose(command).await.unwrap();
    expect_miss(&first, fetch_request("urn:a")).await;
    let requests = upstream.requests.lock();
    assert_eq!(requests.len(), 1);
    assert_eq!(
        requests[0].0["weir-via"],
        format!("{},{}", id(&first), id(&second))
    );
}

#[tokio::test]
async fn capabilities_tell_a_cluster_that_it_has_called_itself() {
    let server = Server::start().await;
    let other = Server::start().await;
    for (sender, is_loop) in [(&server, true), (&other, false)] {
        let mut request = tonic::Request::new(GetCapabilitiesRequest::default());
        request
            .metadata_mut()
            .insert("weir-via", id(sender).parse().unwrap());
        let mut client = CapabilitiesClient::new(server.channel.clone());
        let response = client.get_capabilities(request).await.unwrap();
        assert_eq!(response.metadata().contains_key("weir-loop"), is_loop);
    }
}

fn id(server: &Server) -> String {
    let cluster = server.consensus.state().borrow().cluster;
    cluster.unwrap().to_string()
}
