//! Protects: the key-value cache gives ccache, sccache and Gradle responses with which they keep
//! working.

use std::{convert::Infallible, time::Duration};

use bytes::Bytes;
use http::{Method, Request, Response, request::Builder};
use http_body_util::StreamBody;
use hyper::body::Frame;
use weir_core::Keyspace;
use weir_daemon::config::ApiConfig;
use weir_metadata::{Command, ResultFilter, Settings, consensus::Consensus};

use crate::support::{Server, sample};

fn request(method: &str, path: &str) -> Builder {
    Request::builder().method(method).uri(path)
}

fn header<'a>(response: &'a Response<Bytes>, name: &str) -> &'a str {
    let value = response.headers().get(name);
    value.map_or("", |value| value.to_str().unwrap())
}

async fn status(server: &Server, method: &str, path: &str) -> u16 {
    let response = server.http(request(method, path), "").await;
    response.status().as_u16()
}

async fn put(server: &Server, path: &str, bytes: impl Into<Bytes>) -> u16 {
    let stored = server.http(Request::put(path), bytes).await;
    stored.status().as_u16()
}

async fn get(server: &Server, path: &str) -> Option<Bytes> {
    let response = server.http(Request::get(path), "").await;
    match response.status().as_u16() {
        200 => Some(response.into_body()),
        404 => None,
        _ => panic!("{response:?}"),
    }
}

#[tokio::test]
async fn an_upload_needs_no_length_and_one_that_is_cut_short_changes_nothing() {
    let server = Server::start().await;
    let bytes = sample(1, 9 << 20);
    let path = "/kv/a/b";
    let pieces: Vec<_> = bytes.chunks(70_001).map(Bytes::copy_from_slice).collect();
    let pieces = pieces
        .into_iter()
        .map(|piece| Ok::<_, Infallible>(Frame::data(piece)));
    let body = StreamBody::new(tokio_stream::iter(pieces));
    let stored = server.send(Request::put(path).body(body).unwrap()).await;
    assert_eq!(stored.status(), 200);
    assert!(get(&server, path).await.unwrap() == bytes);

    let (sender, pieces) = tokio::sync::mpsc::channel(1);
    let body = StreamBody::new(tokio_stream::wrappers::ReceiverStream::new(pieces));
    let cut = Request::put(path).header("content-length", 9 << 20);
    let sending = server.send(cut.body(body).unwrap());
    let first = Ok::<_, Infallible>(Frame::data(sample(2, 5 << 20)));
    sender.send(first).await.unwrap();
    let late = tokio::time::timeout(Duration::from_millis(200), sending).await;
    assert!(late.is_err(), "{late:?}");
    assert!(get(&server, path).await.unwrap() == bytes);
}

/// A value with an evicted piece is a miss, before any of it is sent.
#[tokio::test]
async fn what_is_not_whole_is_a_miss() {
    let server = Server::start().await;
    for length in [100 << 10, 9 << 20] {
        assert_eq!(put(&server, "/kv/a/b", sample(1, length)).await, 200);
        let pieces = server.store.inner.digests().into_iter();
        let pieces = pieces.filter(|digest| digest.space == Keyspace::SHARED);
        let last = pieces.min_by_key(|digest| digest.size).unwrap();
        assert!(server.store.inner.remove(last));
        for method in ["GET", "HEAD", "PROPFIND"] {
            assert_eq!(status(&server, method, "/kv/a/b").await, 404, "{method}");
        }
    }
}

/// On any other status, Gradle disables its cache for the rest of the build.
#[tokio::test]
async fn a_cluster_in_trouble_is_a_cache_that_misses() {
    let config = ApiConfig {
        max_blob_bytes: 5 << 20,
        ..ApiConfig::default()
    };
    let server = Server::with(config, Settings::default()).await;
    let path = "/kv/gradle/0123456789abcdef0123456789abcdef";
    assert_eq!(status(&server, "GET", path).await, 404);
    let asks_first = Request::put(path).header("expect", "100-continue");
    let stored = server.http(asks_first, sample(1, 1 << 20)).await;
    assert_eq!(stored.status(), 200);
    assert_eq!(put(&server, path, sample(2, 6 << 20)).await, 413);

    server.store.lose_quorum(true);
    assert_eq!(put(&server, path, sample(2, 1 << 20)).await, 202);
    assert_eq!(status(&server, "HEAD", path).await, 404);
    server.store.lose_quorum(false);
    assert!(get(&server, path).await.unwrap() == sample(1, 1 << 20));
    server.store.inner.set_limit(Some(1 << 20));
    assert_eq!(put(&server, path, sample(2, 4 << 20)).await, 202);
}

/// Covers ccache's layouts `subdirs`, `flat` and `bazel`. ccache requests a value before it stores
/// one.
#[tokio::test]
async fn ccache_has_its_layouts() {
    let server = Server::start().await;
    let hash = "0123456789abcdef0123456789abcdef01234567";
    let paths = [
        format!("/kv/ccache/{}/{}", &hash[..2], &hash[2..]),
        format!("/kv/ccache/{hash}"),
        format!("/kv/ccache/ac/{hash}{}", &hash[..24]),
    ];
    for path in &paths {
        assert_eq!(status(&server, "GET", path).await, 404);
        assert_eq!(status(&server, "HEAD", path).await, 404);
        assert_eq!(put(&server, path, path.clone()).await, 200);
        assert_eq!(status(&server, "HEAD", path).await, 200);
    }
    for path in &paths {
        assert_eq!(get(&server, path).await.unwrap(), *path);
    }
}

/// sccache tries to read and write at its start, and makes directories before it writes.
#[tokio::test]
async fn sccache_finds_and_makes_folders() {
    let server = Server::start().await;
    let directory = "/kv/sccache/a/b%20%26/";
    for path in ["/kv/sccache/", directory] {
        let found = server
            .http(request("PROPFIND", path).header("depth", "0"), "")
            .await;
        let text = str::from_utf8(found.body()).unwrap();
        assert_eq!(found.status(), 207, "{text}");
        for part in ["<D:collection/>", "<D:getlastmodified>", "200 OK", path] {
            assert!(text.contains(part), "{text}");
        }
    }
    assert_eq!(status(&server, "MKCOL", directory).await, 201);
    let path = "/kv/sccache/a/b'&";
    assert_eq!(put(&server, path, "four").await, 200);
    let found = server.http(request("PROPFIND", path), "").await;
    let text = str::from_utf8(found.body()).unwrap();
    assert_eq!(found.status(), 207, "{text}");
    for part in ["<D:getcontentlength>4<", "<D:resourcetype></", "b%27%26<"] {
        assert!(text.contains(part), "{text}");
    }
}

#[tokio::test]
async fn a_space_can_be_cleared_and_forgets_what_is_old() {
    let rules = "[[instance]]\nname = 'kv/old'\ncas = 'isolated'\nmax_age = '1s'\n";
    let server = Server::with_rules(ApiConfig::default(), Settings::default(), rules).await;
    for space in ["a", "b", "old"] {
        assert_eq!(put(&server, &format!("/kv/{space}/x"), space).await, 200);
    }
    let results = ResultFilter {
        instance: Some("kv/a".into()),
        ..ResultFilter::default()
    };
    let clear = Command::PurgeResultsAt { results, at: 0 };
    server.consensus.propose(clear).await.unwrap();
    assert_eq!(get(&server, "/kv/a/x").await, None);
    assert_eq!(get(&server, "/kv/b/x").await.unwrap(), "b");
    assert_eq!(put(&server, "/kv/a/x", "new").await, 200);
    assert_eq!(get(&server, "/kv/a/x").await.unwrap(), "new");
    crate::support::until("it is old", async || {
        get(&server, "/kv/old/x").await.is_none()
    })
    .await;
}

#[tokio::test]
async fn other_requests_are_told_what_there_is() {
    let server = Server::start().await;
    let methods = "GET, HEAD, PUT, DELETE, PROPFIND, MKCOL";
    for (method, path, status, allowed) in [
        (Method::POST, "/kv/a/b", 405, methods),
        (Method::PUT, "/kv/a/b/", 405, "GET, HEAD, PROPFIND, MKCOL"),
        (Method::DELETE, "/kv/a", 405, "GET, HEAD, PROPFIND, MKCOL"),
        (Method::GET, "/kv/a", 404, ""),
        (Method::GET, "/kv//", 400, ""),
        (Method::GET, "/kv/..%2Fa/b", 400, ""),
        (Method::GET, "/kv", 404, ""),
    ] {
        let response = server
            .http(Request::builder().method(method).uri(path), "")
            .await;
        assert_eq!(response.status(), status, "{path}");
        assert_eq!(header(&response, "allow"), allowed);
        assert!(response.body().len() > 10, "{response:?} says nothing");
    }
}

/// `curl --continue-at` sends such partial uploads.
#[tokio::test]
async fn a_part_of_a_value_does_not_replace_the_whole() {
    let server = Server::start().await;
    let path = "/kv/files/key";
    assert_eq!(put(&server, path, "01234567").await, 200);
    let part = Request::put(path).header("content-range", "bytes 4-7/8");
    assert_eq!(server.http(part, "4567").await.status(), 400);
    assert_eq!(get(&server, path).await.unwrap(), "01234567");
}

/// Nx fails its build on 202, and hides the text of a 401 of another type.
#[tokio::test]
async fn nx_gets_only_responses_that_it_accepts() {
    let server = Server::start().await;
    let path = "/kv/nx/v1/cache/123";
    let upload = async |seed| server.http(Request::put(path), sample(seed, 1 << 20)).await;
    let stored = upload(1).await;
    assert_eq!(stored.status(), 200);
    assert_eq!(header(&stored, "weir-not-stored"), "");

    server.store.lose_quorum(true);
    let without_quorum = upload(2).await;
    server.store.lose_quorum(false);
    server.store.inner.set_limit(Some(1 << 19));
    for response in [without_quorum, upload(3).await] {
        assert_eq!(response.status(), 200);
        assert_eq!(header(&response, "weir-not-stored"), "true");
    }

    let rules = "rule = [{ who = 'anyone', may = 'nothing' }]";
    let closed = Server::with_rules(ApiConfig::default(), Settings::default(), rules).await;
    let rejected = closed.http(Request::get(path), "").await;
    assert_eq!(rejected.status(), 401);
    assert_eq!(header(&rejected, "content-type"), "text/plain");
}

#[tokio::test]
async fn repeated_slashes_before_the_key_count_as_one() {
    let server = Server::start().await;
    // The key under which earlier releases stored `/kv/s//k`.
    assert_eq!(put(&server, "/kv/s/%2Fk", "earlier").await, 200);
    assert_eq!(get(&server, "/kv/s//k").await.unwrap(), "earlier");
    let paths = ["/kv/s/k", "//kv/s/k", "/kv//s/k", "/kv/s//k", "/kv/s///k"];
    for written in paths {
        assert_eq!(put(&server, written, written).await, 200);
        for read in paths {
            assert_eq!(get(&server, read).await.unwrap(), written, "{read}");
        }
    }
    assert_eq!(status(&server, "DELETE", "/kv/s//k").await, 200);
    assert_eq!(get(&server, "/kv/s//k").await, None);
}

mod slow {
    use super::*;

    /// Uses sizes around the limits at which a value is stored in its record, in one piece, and in
    /// several.
    #[tokio::test]
    #[ignore = "slow"]
    async fn values_of_any_size_are_returned_until_they_are_replaced_or_removed() {
        let server = Server::start().await;
        let small = 64 << 10;
        let piece = 4 << 20;
        let lengths = [
            0,
            1,
            small,
            small + 1,
            piece,
            piece + 1,
            2 * piece,
            3 * piece + 5,
        ];
        for (seed, length) in (0..).zip(lengths) {
            let bytes = sample(seed, length);
            let path = "/kv/ccache/ab/cdef";
            assert_eq!(put(&server, path, bytes.clone()).await, 200);
            let got = server.http(Request::get(path), "").await;
            assert!(*got.body() == bytes, "{length} bytes");
            let head = server.http(Request::head(path), "").await;
            for response in [got, head] {
                assert_eq!(response.status(), 200);
                assert_eq!(header(&response, "content-length"), length.to_string());
                assert_eq!(header(&response, "cache-control"), "no-store");
                assert!(header(&response, "last-modified").ends_with("GMT"));
            }
            for elsewhere in [
                "/kv/ccache/ab/cde",
                "/kv/other/ab/cdef",
                "/kv/ccache/ab/cdef/",
            ] {
                assert_eq!(status(&server, "GET", elsewhere).await, 404, "{elsewhere}");
            }
        }
        let path = "/kv/ccache/ab/cdef";
        assert_eq!(status(&server, "DELETE", path).await, 200);
        for method in ["DELETE", "GET", "HEAD", "PROPFIND"] {
            assert_eq!(status(&server, method, path).await, 404, "{method}");
        }
        assert_eq!(put(&server, path, "again").await, 200);
        assert_eq!(get(&server, path).await.unwrap(), "again");
    }
}

#[tokio::test]
async fn a_value_keeps_its_content_encoding() {
    let server = Server::start().await;
    let long = "gzip, ".repeat(30);
    for (coding, status, kept) in [
        ("gzip", 200, "gzip"),
        (&long, 415, "gzip"),
        ("identity", 200, ""),
    ] {
        let upload = Request::put("/kv/a/b").header("content-encoding", coding);
        assert_eq!(server.http(upload, "bytes").await.status(), status);
        for method in ["GET", "HEAD"] {
            let response = server.http(request(method, "/kv/a/b"), "").await;
            assert_eq!(header(&response, "content-encoding"), kept);
        }
    }
}

#[tokio::test]
async fn a_nix_path_is_complete_or_absent_and_its_cache_always_exists() {
    let server = Server::start().await;
    let info = "/kv/nix/stable/nix-cache-info";
    assert!(
        get(&server, info)
            .await
            .unwrap()
            .starts_with(b"WantMassQuery")
    );
    put(&server, info, "Priority: 1\n").await;
    assert_eq!(get(&server, info).await.unwrap(), "Priority: 1\n");

    let narinfo = "/kv/nix/stable/a.narinfo";
    let nar = "/kv/nix/stable/nar/b.nar";
    let archive = sample(1, 100 << 10);
    // The second narinfo is too large to be stored inside its record.
    for references in [0, 100_000] {
        let text = format!(
            "StorePath: /nix/store/a\nURL: nar/b.nar\nReferences: {}\n",
            "c".repeat(references)
        );
        put(&server, nar, archive.clone()).await;
        put(&server, narinfo, text.clone()).await;
        assert_eq!(get(&server, narinfo).await.unwrap(), text);
        assert!(server.store.inner.remove(weir_core::Digest::of(&archive)));
        for method in ["GET", "HEAD"] {
            assert_eq!(status(&server, method, narinfo).await, 404, "{method}");
        }
    }
}

#[tokio::test]
async fn a_client_that_asks_first_is_not_invited_to_send_more_than_fits() {
    let server = Server::start().await;
    server.store.inner.set_limit(Some(2 << 20));
    let body = StreamBody::new(tokio_stream::pending::<Result<Frame<Bytes>, Infallible>>());
    let request = Request::put("/kv/a/b")
        .header("expect", "100-continue")
        .header("content-length", 8 << 20);
    assert_eq!(server.send(request.body(body).unwrap()).await.status(), 202);
}
