//! Protects: HTTP serves the same blobs as gRPC, with all headers that clients and caches need, and
//! every rejection has the right status and an explanation.

use std::{convert::Infallible, time::Duration};

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, header::EXPECT, request::Builder};
use http_body_util::StreamBody;
use hyper::body::Frame;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, client::Grpc};
use tonic_prost::ProstCodec;
use weir_core::{Digest, blob::BlobStore};
use weir_daemon::config::ApiConfig;
use weir_metadata::Settings;
use weir_proto::{
    bytestream::byte_stream_client::ByteStreamClient,
    reapi::{ActionResult, GetActionResultRequest},
};

use crate::{
    compression::{self, blob, compress},
    requests,
    support::{Server, code, sample, until},
};

fn path(digest: Digest) -> String {
    format!("/main/cas/{}", digest.hash_hex())
}

fn header<'a>(response: &'a Response<Bytes>, name: &str) -> &'a str {
    let value = response.headers().get(name);
    value.map_or("", |value| value.to_str().unwrap())
}

/// Returns the status of an error response, after checking that it has an explanation.
fn refusal(response: &Response<Bytes>) -> u16 {
    assert!(response.body().len() > 10, "{response:?} says nothing");
    response.status().as_u16()
}

async fn read(server: &Server, digest: Digest) -> Bytes {
    let request = requests::read(format!("main/blobs/{digest}"));
    let mut client = ByteStreamClient::new(server.channel.clone());
    let mut parts = client.read(request).await.unwrap().into_inner();
    let mut bytes = Vec::new();
    while let Some(part) = parts.message().await.unwrap() {
        bytes.extend_from_slice(&part.data);
    }
    bytes.into()
}

#[tokio::test]
async fn blobs_go_in_and_out_by_either_protocol() {
    let server = Server::start().await;
    for (seed, length) in (0..).zip([0, 1, 70_000, 1 << 20, (9 << 20) + 5]) {
        let bytes = sample(seed, length);
        let path = path(Digest::of(&bytes));
        if length > 0 {
            let missed = server.http(Request::get(&path), "").await;
            assert_eq!(refusal(&missed), 404);
            let missed = server.http(Request::head(&path), "").await;
            assert_eq!(missed.status(), 404);
        }
        // The second upload finds the blob already present, and also succeeds.
        for _ in 0..2 {
            let stored = server.http(Request::put(&path), bytes.clone()).await;
            assert_eq!(stored.status(), 200, "{stored:?}");
        }
        assert!(read(&server, Digest::of(&bytes)).await == bytes);
        let got = server.http(Request::get(&path), "").await;
        assert_eq!(got.status(), 200);
        assert!(*got.body() == bytes, "{length} bytes");
        let head = server.http(Request::head(&path), "").await;
        assert_eq!(head.status(), 200);
        for response in [&got, &head] {
            assert_eq!(header(response, "content-length"), length.to_string());
            assert_eq!(header(response, "transfer-encoding"), "");
        }
    }
    assert_eq!(server.store.live_uploads(), 0);
    let by_grpc = server.put(sample(99, 100)).await;
    let got = server.http(Request::get(path(by_grpc)), "").await;
    assert_eq!(*got.body(), sample(99, 100));
}

#[tokio::test]
async fn parts_and_caches_get_what_they_ask_for() {
    let server = Server::start().await;
    let bytes = sample(1, 3 << 20);
    let digest = server.put(bytes.clone()).await;
    let path = path(digest);
    let size = bytes.len();
    let tag = format!("\"{}\"", digest.hash_hex());
    for (range, part) in [
        ("bytes=0-0", Some(0..1)),
        ("bytes=5-99", Some(5..100)),
        ("bytes=2000000-", Some(2_000_000..size)),
        ("bytes=-7", Some(size - 7..size)),
        ("bytes=7-99999999", Some(7..size)),
        // Sending the whole blob is always a valid response.
        ("bytes=0-1,5-6", None),
        ("bytes=9-1", None),
        ("pages=1-2", None),
    ] {
        let request = Request::get(&path).header("range", range);
        let response = server.http(request, "").await;
        match part {
            None => assert!(
                response.status() == 200 && *response.body() == bytes,
                "{range}"
            ),
            Some(part) => {
                assert_eq!(response.status(), 206, "{range}");
                let told = format!("bytes {}-{}/{size}", part.start, part.end - 1);
                assert_eq!(header(&response, "content-range"), told);
                assert!(response.body()[..] == bytes[part], "{range}");
            }
        }
    }
    let beyond = Request::get(&path).header("range", format!("bytes={size}-"));
    let rejected = server.http(beyond, "").await;
    assert_eq!(refusal(&rejected), 416);
    assert_eq!(
        header(&rejected, "content-range"),
        format!("bytes */{size}")
    );

    let response = server.http(Request::get(&path), "").await;
    assert_eq!(header(&response, "etag"), tag);
    let kept = "public, max-age=31536000, immutable";
    assert_eq!(header(&response, "cache-control"), kept);
    for (known, status) in [(&*tag, 304), ("*", 304), ("\"other\"", 200)] {
        let request = Request::get(&path).header("if-none-match", known);
        let response = server.http(request, "").await;
        assert_eq!(response.status(), status, "{known}");
        assert_eq!(response.body().is_empty(), status == 304);
    }
    let other = Request::get(&path).header("range", "bytes=0-0");
    let other = server.http(other.header("if-range", "\"other\""), "").await;
    assert_eq!(other.status(), 200);
}

#[tokio::test]
async fn what_cannot_be_stored_is_refused_with_the_reason() {
    let config = ApiConfig {
        max_blob_bytes: 5 << 20,
        ..ApiConfig::default()
    };
    let server = Server::with(config, Settings::default()).await;
    let bytes = sample(1, 2 << 20);
    let path = path(Digest::of(&bytes));
    let put = |body: Bytes| server.http(Request::put(&path), body);
    assert_eq!(refusal(&put(sample(2, 2 << 20)).await), 400);
    assert_eq!(refusal(&put(Bytes::new()).await), 400);
    assert_eq!(refusal(&put(sample(2, 6 << 20)).await), 413);
    let pieces = tokio_stream::iter([Ok::<_, Infallible>(Frame::data(bytes.clone()))]);
    let piped = Request::put(&path).body(StreamBody::new(pieces)).unwrap();
    assert_eq!(refusal(&server.send(piped).await), 411);
    server.store.inner.set_limit(Some(1 << 20));
    assert_eq!(refusal(&put(bytes.clone()).await), 507);
    server.store.inner.set_limit(None);
    server.store.lose_quorum(true);
    for request in [Request::put(&path), Request::get(&path)] {
        let rejected = server.http(request, bytes.clone()).await;
        assert_eq!(refusal(&rejected), 503);
        assert_eq!(header(&rejected, "retry-after"), "1");
    }
    server.store.lose_quorum(false);
    assert_eq!(server.store.inner.digests(), []);
    assert_eq!(server.store.live_uploads(), 0);
    assert_eq!(put(bytes).await.status(), 200);
}

/// Bytes that are sent after the response would destroy it, since HTTP/1.1 then closes the
/// connection.
#[tokio::test]
async fn a_client_that_asks_first_sends_nothing_in_vain() {
    let server = Server::start().await;
    let body = StreamBody::new(tokio_stream::pending::<Result<Frame<Bytes>, Infallible>>());
    let request = Request::put("/blobs/cas/0").header(EXPECT, "100-continue");
    let request = request.header("content-length", 1_000).body(body).unwrap();
    let response = tokio::time::timeout(Duration::from_secs(10), server.send(request));
    assert_eq!(refusal(&response.await.unwrap()), 400);
}

#[tokio::test]
async fn an_upload_that_is_cut_short_leaves_nothing() {
    let server = Server::start().await;
    let bytes = sample(1, 3 << 20);
    let (sender, pieces) = mpsc::channel(1);
    let body = StreamBody::new(ReceiverStream::new(pieces));
    let request = Request::put(path(Digest::of(&bytes))).header("content-length", bytes.len());
    let sending = server.send(request.body(body).unwrap());
    let first = Ok::<_, Infallible>(Frame::data(bytes.slice(..1 << 20)));
    sender.send(first).await.unwrap();
    let begun = until("it has begun", async || server.store.live_uploads() == 1);
    tokio::select! {
        answer = sending => panic!("{answer:?}"),
        () = begun => {}
    }
    drop(sender);
    until("it is over", async || server.store.live_uploads() == 0).await;
    assert_eq!(server.store.inner.digests(), []);
}

#[tokio::test]
async fn other_requests_are_told_what_there_is() {
    let server = Server::start().await;
    let hash = Digest::of(b"").hash_hex();
    let cas = format!("/cas/{hash}");
    let request = |method: Method, path: &str| Request::builder().method(method).uri(path);
    let rejected: [(Builder, u16, &str); 8] = [
        (request(Method::POST, &cas), 405, "GET, HEAD, PUT"),
        (request(Method::DELETE, &cas), 405, "GET, HEAD, PUT"),
        (request(Method::PUT, "/status"), 405, "GET, HEAD"),
        (request(Method::POST, "/"), 405, "GET, HEAD"),
        (request(Method::GET, "/kv/a/b"), 404, ""),
        (request(Method::GET, "/cas/abc"), 400, ""),
        (request(Method::GET, &format!("/a%2F%2Fb{cas}")), 400, ""),
        (request(Method::GET, &format!("/blobs{cas}")), 400, ""),
    ];
    for (request, status, allowed) in rejected {
        let response = server.http(request, "").await;
        assert_eq!(refusal(&response), status);
        assert_eq!(header(&response, "allow"), allowed);
    }
    let status = server.http(Request::get("/status"), "").await;
    assert_eq!(status.status(), StatusCode::OK);
    let status: serde_json::Value = serde_json::from_slice(status.body()).unwrap();
    for name in [
        "CurrSize",
        "UncompressedSize",
        "ReservedSize",
        "MaxSize",
        "NumFiles",
        "ServerTime",
        "NumGoroutines",
    ] {
        assert!(status[name].is_u64(), "{name}: {status}");
    }
    let welcome = server.http(Request::get("/"), "").await;
    let text = str::from_utf8(welcome.body()).unwrap();
    assert!(text.contains("--remote_cache=grpc://127.0.0.1:"), "{text}");
    assert!(text.contains("\n  remote_storage = http://"), "{text}");
    // With a TLS address, ccache would fail every compilation.
    let by_tls = Request::get("/").header("x-forwarded-proto", "https");
    let welcome = server.http(by_tls, "").await;
    let text = str::from_utf8(welcome.body()).unwrap();
    assert!(text.contains("\n  # remote_storage = https://"), "{text}");

    let mut client = Grpc::new(server.channel.clone());
    client.ready().await.unwrap();
    let codec = ProstCodec::<GetActionResultRequest, ActionResult>::default();
    let unknown = "/no.such.Service/Method".parse().unwrap();
    let request = tonic::Request::new(GetActionResultRequest::default());
    let response = client.unary(request, unknown, codec).await;
    assert_eq!(code(response), Code::Unimplemented);
}

/// A blob that is reported as present stays for the duration of a lease.
#[tokio::test]
async fn head_renews_the_lease() {
    let server = Server::start().await;
    let digest = server.put(sample(1, 100)).await;
    let before = server.store.questions();
    server.http(Request::head(path(digest)), "").await;
    assert_eq!(server.store.questions(), before + 1);
    let found = server.store.size_of(digest.into()).await.unwrap();
    assert_eq!(found, Some(100));
}

/// moon appends its paths to a URL that may end in a slash.
#[tokio::test]
async fn repeated_slashes_count_as_one() {
    let server = Server::start().await;
    let bytes = sample(1, 100);
    let hash = Digest::of(&bytes).hash_hex();
    for prefix in ["//moon-outputs/cas/", "/team//cas/", "/a//b/cas//"] {
        let path = format!("{prefix}{hash}");
        let stored = server.http(Request::put(&path), bytes.clone()).await;
        assert_eq!(stored.status(), 200, "{path}");
        assert_eq!(*server.http(Request::get(&path), "").await.body(), bytes);
    }
}

#[tokio::test]
async fn a_hash_of_another_function_gets_advice() {
    let rules = "[[instance]]\nname = 'b3'\ndigest_function = 'blake3'\n";
    let server = Server::with_rules(ApiConfig::default(), Settings::default(), rules).await;
    let hash = Digest::of(b"other bytes").hash_hex();
    for (instance, advice) in [
        ("a", "digest_function = \"blake3\""),
        ("b3", "expects BLAKE3"),
    ] {
        for length in [100, 2 << 20] {
            let upload = Request::put(format!("/{instance}/cas/{hash}"));
            let rejected = server.http(upload, sample(1, length)).await;
            let text = str::from_utf8(rejected.body()).unwrap();
            assert!(rejected.status() == 400 && text.contains(advice), "{text}");
        }
    }
}

mod slow {
    use super::*;

    #[tokio::test]
    #[ignore = "slow"]
    async fn blobs_are_sent_and_taken_compressed() {
        let server = compression::server().await;
        for (seed, size) in [(1, 0), (2, 10), (3, 3_000_000)] {
            let bytes = blob(seed, size);
            let digest = Digest::of(&bytes);
            let path = path(digest);
            let put = |coding: &str| Request::put(&path).header("content-encoding", coding);
            let sized = |request: Builder| request.header("x-digest-sizebytes", size);
            let input = compress(&bytes);
            for (request, body, expected) in [
                (put("zstd"), &input, 411),
                (sized(put("gzip")), &input, 415),
                (sized(put("zstd")), &bytes.slice(..size / 2), 400),
                (sized(put("zstd")), &input, 200),
                (sized(put("zstd")), &input, 200),
                (put("identity"), &bytes, 200),
            ] {
                // The empty blob is always present, whatever is sent.
                let is_there = size == 0 && expected == 400;
                let response = server.http(request, body.clone()).await;
                let expected = if is_there { 200 } else { expected };
                assert_eq!(response.status(), expected, "{size} {response:?}");
            }
            let get = || Request::get(&path).header("accept-encoding", "gzip, zstd");
            let response = server.http(get(), "").await;
            assert_eq!(header(&response, "content-encoding"), "zstd");
            assert_eq!(header(&response, "vary"), "accept-encoding");
            assert_eq!(header(&response, "content-length"), "");
            let tag = format!("W/\"{}\"", digest.hash_hex());
            assert_eq!(header(&response, "etag"), tag);
            assert!(zstd::decode_all(&**response.body()).unwrap() == bytes);
            let known = server.http(get().header("if-none-match", tag), "").await;
            assert_eq!(known.status(), 304);
            let plain = server.http(Request::get(&path), "").await;
            assert_eq!(header(&plain, "content-encoding"), "");
            assert_eq!(header(&plain, "vary"), "accept-encoding");
            assert!(*plain.body() == bytes);
            if size > 0 {
                let part = server.http(get().header("range", "bytes=1-3"), "").await;
                assert_eq!(part.status(), 206);
                assert_eq!(part.body()[..], bytes[1..4]);
            }
        }
    }
}
