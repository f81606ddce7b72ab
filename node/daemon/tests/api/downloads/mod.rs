//! Protects: the remote downloader serves only verified files from allowed origins, downloads each
//! once, and keeps a client's secrets from other origins, other clients and refs.

use std::{future::ready, io::Write, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD};
use flate2::{Compression, write::GzEncoder};
use prost::Message;
use sha2::{Digest as _, Sha512};
use tonic::{Code, Request, Status, metadata::MetadataValue};
use weir_core::{Digest, DigestFunction};
use weir_daemon::config::ApiConfig;
use weir_metadata::{
    Command, ContentHash, RefFlags, RefKey, RefKind, Settings, consensus::Consensus,
    testing::commands::set_refs,
};
use weir_proto::{
    asset::{
        FetchBlobRequest, FetchBlobResponse, PushBlobRequest, Qualifier, fetch_client::FetchClient,
    },
    reapi,
};

use self::origin::Origin;
use crate::{
    asset::pusher,
    support::{Server, code, sample, until, wire},
};

mod like_bazel;
mod origin;
mod through_upstreams;

const SRI: &str = "checksum.sri";
const TOKEN: (&str, &str) = ("http_header:Authorization", "Bearer secret");

/// Starts a server on which anonymous callers may push. Each token has the permission that it is
/// named after.
async fn server(allowed: &[&Origin]) -> Server {
    let mut settings = Settings::default();
    settings.downloads.allow = allowed.iter().map(|origin| origin.base.clone()).collect();
    settings.downloads.max_bytes = 4 << 20;
    let rule = |name: &str| {
        let hash = Digest::of(name.as_bytes()).hash_hex();
        format!(
            "[[rule]]\nwho = 'token:{name}'\nmay = '{name}'\n\
             [[token]]\nname = '{name}'\nsha256 = '{hash}'\n"
        )
    };
    let rules = ["nothing", "pull", "store"].map(rule).concat();
    let rules = rules + "[[rule]]\nwho = 'anyone'\nmay = 'push'\n";
    Server::with_rules(ApiConfig::default(), settings, &rules).await
}

fn sha256(file: &[u8]) -> String {
    format!("sha256-{}", STANDARD.encode(Digest::of(file).hash))
}

fn sha512(file: &[u8]) -> String {
    format!("sha512-{}", STANDARD.encode(Sha512::digest(file)))
}

fn request(uris: &[&str], qualifiers: &[(&str, &str)]) -> FetchBlobRequest {
    let qualifier = |&(name, value): &(&str, &str)| Qualifier {
        name: name.into(),
        value: value.into(),
    };
    FetchBlobRequest {
        uris: uris.iter().map(|uri| uri.to_string()).collect(),
        qualifiers: qualifiers.iter().map(qualifier).collect(),
        ..Default::default()
    }
}

async fn fetch_as(
    server: &Server,
    token: &str,
    request: FetchBlobRequest,
) -> Result<FetchBlobResponse, Status> {
    let mut request = Request::new(request);
    if !token.is_empty() {
        let value = format!("Bearer {token}").parse().unwrap();
        request.metadata_mut().insert("authorization", value);
    }
    let mut client = FetchClient::new(server.channel.clone());
    Ok(client.fetch_blob(request).await?.into_inner())
}

async fn fetch(server: &Server, request: FetchBlobRequest) -> FetchBlobResponse {
    fetch_as(server, "", request).await.unwrap()
}

#[track_caller]
fn assert_serves(response: &FetchBlobResponse, file: &[u8]) {
    assert_eq!(response.status, Some(Default::default()));
    assert_eq!(response.blob_digest, Some(wire(Digest::of(file))));
}

#[track_caller]
fn assert_fails(response: FetchBlobResponse, code: Code, cause: &str) {
    let status = response.status.unwrap();
    assert_eq!(
        (status.code, response.blob_digest),
        (code as i32, None),
        "{status:?}"
    );
    assert!(
        status.message.contains(cause) && !status.message.contains("secret"),
        "{status:?}"
    );
}

fn key(uri: &str, qualifiers: &[(&str, &str)]) -> RefKey {
    let qualifiers = qualifiers
        .iter()
        .map(|qualifier| (qualifier.0.into(), qualifier.1.into()));
    RefKey::new(RefKind::Blob, "", uri, qualifiers.collect())
}

fn has_ref(server: &Server, key: &RefKey) -> bool {
    server.consensus.applied_ref(key).unwrap().is_some()
}

#[tokio::test]
async fn a_download_is_retained_only_once_a_caller_who_may_push_has_asked_for_it() {
    let origin = Origin::start().await;
    let url = origin.file("/f", b"file");
    let checksum = sha256(b"file");
    let server = server(&[&origin]).await;
    let qualifiers = [(SRI, &*checksum)];
    for (token, is_retained) in [
        ("pull", false),
        ("store", false),
        ("", true),
        ("pull", true),
    ] {
        let response = fetch_as(&server, token, request(&[&url], &qualifiers)).await;
        assert_serves(&response.unwrap(), b"file");
        let found = server
            .consensus
            .applied_ref(&key(&url, &qualifiers))
            .unwrap()
            .unwrap();
        assert_eq!(
            !found.flags.contains(RefFlags::UNRETAINED),
            is_retained,
            "{token}"
        );
    }
}

#[tokio::test]
async fn a_checksum_finds_a_blob_without_a_download() {
    let origin = Origin::start().await;
    let url = origin.file("/f", b"file");
    let hashes = format!(
        "{} {} {}",
        sha512(b"file"),
        sha256(b"other"),
        sha256(b"file")
    );
    let asked = request(&[&url], &[(SRI, &hashes)]);
    let off = server(&[]).await;
    assert_eq!(
        code(fetch_as(&off, "", asked.clone()).await),
        Code::NotFound
    );
    for server in [off, server(&[&origin]).await] {
        server.put("file").await;
        let renewals = server.store.questions();
        let hit = fetch_as(&server, "pull", asked.clone()).await.unwrap();
        assert_serves(&hit, b"file");
        assert_eq!((&hit.uri, hit.digest_function), (&url, 1));
        assert!(hit.expires_at.is_some() && server.store.questions() > renewals);
        let denied = fetch_as(&server, "nothing", asked.clone()).await;
        assert_eq!(code(denied), Code::PermissionDenied);
    }
    assert_eq!(origin.requests(), [""; 0]);
}

#[tokio::test]
async fn a_file_is_downloaded_once_from_the_first_mirror_that_has_it() {
    let origin = Origin::start().await;
    let server = server(&[&origin]).await;
    let missing = format!("{}/none", origin.base);
    let wrong = origin.file("/wrong", b"wrong");
    for (file, checksum) in [
        (sample(1, 3 << 20), sha256 as fn(&[u8]) -> String),
        (sample(2, 100), sha512),
        (sample(3, 0), sha512),
    ] {
        let url = origin.file("/f", &file);
        let before = origin.requests().len();
        let checksum = checksum(&file);
        let qualifiers = [(SRI, &checksum[..]), ("bazel.canonical_id", "id")];
        for _ in 0..2 {
            let asked = request(&["urn:a", &missing, &wrong, &url], &qualifiers);
            let hit = fetch_as(&server, "pull", asked).await.unwrap();
            assert_serves(&hit, &file);
            assert_eq!((&hit.uri, origin.requests().len()), (&url, before + 3));
        }
        assert!(has_ref(&server, &key(&url, &qualifiers)));
        let read = http::Request::get(format!("/cas/{}", Digest::of(&file).hash_hex()));
        assert!(server.http(read, "").await.into_body() == file);
    }
}

#[tokio::test]
async fn a_download_is_named_by_the_callers_digest_function() {
    let origin = Origin::start().await;
    let server = server(&[&origin]).await;
    let mut asked = request(&[&origin.file("/f", b"file")], &[(SRI, &sha256(b"file"))]);
    asked.digest_function = reapi::digest_function::Value::Blake3 as i32;
    let hash = DigestFunction::Blake3.hash(b"file");
    let expected = wire(Digest {
        hash,
        ..Digest::of(b"file")
    });
    assert_eq!(fetch(&server, asked).await.blob_digest, Some(expected));
}

#[tokio::test]
async fn each_failure_has_its_status_and_names_its_cause() {
    use Code::*;
    let origin = Origin::start().await;
    let unlisted = Origin::start().await;
    let server = server(&[&origin]).await;
    let elsewhere = unlisted.file("/f", b"file");
    let chunked = "200 OK\r\ntransfer-encoding: chunked";
    let endless = [b"500000\r\n", &[0; 5 << 20][..]].concat();
    for (url, code, cause) in [
        (elsewhere.clone(), PermissionDenied, "downloads.allow"),
        (
            origin.redirect("/out", &elsewhere),
            PermissionDenied,
            &unlisted.base[..],
        ),
        (origin.redirect("/loop", "/loop"), Aborted, "39 times"),
        (format!("{}/none", origin.base), NotFound, "404"),
        (
            origin.raw("/private", "403 Forbidden", b""),
            PermissionDenied,
            "403",
        ),
        (origin.raw("/down", "503 Down", b""), Unavailable, "503"),
        (
            origin.raw("/part", "206 Partial Content", b"fi"),
            Aborted,
            "206",
        ),
        (
            origin.raw("/cut", "200 OK\r\ncontent-length: 9", b"fi"),
            Unavailable,
            "broke off",
        ),
        (
            origin.raw("/cut-chunks", chunked, b"2\r\nfi\r\n"),
            Unavailable,
            "broke off",
        ),
        (origin.raw("/open", "200 OK", b"fi"), Aborted, "no length"),
        (
            origin.raw("/big", "200 OK\r\ncontent-length: 5000000", b""),
            ResourceExhausted,
            "4MiB",
        ),
        (
            origin.raw("/endless", chunked, &endless),
            ResourceExhausted,
            "4MiB",
        ),
    ] {
        let url = url.replace("://", "://me:secret@") + "?secret";
        assert_fails(
            fetch(&server, request(&[&url], &[TOKEN])).await,
            code,
            cause,
        );
    }
    let wrong = origin.file("/wrong", b"wrong");
    let failed = fetch(
        &server,
        request(&[&elsewhere, &wrong], &[(SRI, &sha256(b"file"))]),
    )
    .await;
    assert_eq!(failed.uri, wrong);
    assert_fails(failed, Aborted, SRI);
    let read = http::Request::get(format!("/cas/{}", Digest::of(b"wrong").hash_hex()));
    assert_eq!(server.http(read, "").await.status(), 404);
    assert_eq!(unlisted.requests(), [""; 0]);
}

#[tokio::test]
async fn requests_that_a_download_cannot_satisfy_reach_no_origin() {
    let origin = Origin::start().await;
    let server = server(&[&origin]).await;
    let url = origin.file("/f", b"file");
    for (uri, qualifier, expected) in [
        ("urn:a", TOKEN, Code::NotFound),
        (&url, ("vcs.commit", "abc"), Code::NotFound),
        (&url, (SRI, "md5-AAAA"), Code::InvalidArgument),
        (
            &url,
            ("http_header:A", "b\r\nHost: c"),
            Code::InvalidArgument,
        ),
        (
            &url,
            ("http_header_url:first:A", "b"),
            Code::InvalidArgument,
        ),
    ] {
        let outcome = fetch_as(&server, "", request(&[uri], &[qualifier])).await;
        assert_eq!(code(outcome), expected, "{qualifier:?}");
    }
    assert_eq!(origin.requests(), [""; 0]);
}

#[tokio::test]
async fn secrets_reach_their_origin_and_nothing_else() {
    let origin = Origin::start().await;
    let other = Origin::start().await;
    let server = server(&[&origin, &other]).await;
    origin.redirect("/moved", &other.file("/f", b"file"));
    let url = origin.redirect("/f", "/moved");
    let signed = format!("{url}?secret");
    let missing = format!("{}/none", other.base);
    let checksum = sha512(b"file");
    let token = "secret".repeat(1_000);
    let qualifiers = [
        (SRI, &checksum[..]),
        ("bazel.canonical_id", &signed),
        ("http_header_url:1:Authorization", &token),
        ("http_header:Host", "secret"),
    ];
    for _ in 0..2 {
        let hit = fetch(&server, request(&[&missing, &signed], &qualifiers)).await;
        assert_serves(&hit, b"file");
        assert_eq!(hit.qualifiers.len(), 2);
    }
    let count = |origin: &Origin, text: &str| {
        origin
            .requests()
            .iter()
            .filter(|request| request.contains(text))
            .count()
    };
    assert_eq!(
        (count(&origin, &token), count(&origin, "host: secret")),
        (2, 0)
    );
    assert_eq!((count(&other, "GET"), count(&other, "secret")), (2, 0));
    assert!(has_ref(&server, &key(&url, &[(SRI, &checksum)])));
}

#[tokio::test]
async fn only_a_pushers_public_download_is_kept_without_a_checksum() {
    let origin = Origin::start().await;
    let server = server(&[&origin]).await;
    let url = origin.file("/f", b"old");
    let plain = request(&[&url], &[]);
    for (token, private) in [
        ("store", plain.clone()),
        ("", request(&[&url], &[TOKEN])),
        ("", request(&[&format!("{url}?secret")], &[])),
        ("", request(&[&url.replace("://", "://me:secret@")], &[])),
    ] {
        assert_serves(&fetch_as(&server, token, private).await.unwrap(), b"old");
        let by_url = fetch_as(&server, "pull", plain.clone()).await;
        assert_eq!(code(by_url), Code::PermissionDenied);
    }
    assert_serves(&fetch(&server, plain.clone()).await, b"old");
    origin.file("/f", b"new");
    assert_serves(
        &fetch_as(&server, "pull", plain.clone()).await.unwrap(),
        b"old",
    );
    let mut fresh = plain;
    fresh.oldest_content_accepted = Some(prost_types::Timestamp {
        seconds: 1 << 40,
        nanos: 0,
    });
    assert_serves(&fetch(&server, fresh).await, b"new");
}

#[tokio::test]
async fn a_retry_joins_the_download_of_a_caller_that_gave_up() {
    let origin = Origin::start().await;
    let server = server(&[&origin]).await;
    let asked = request(&[&origin.file("/f", b"file")], &[(SRI, &sha256(b"file"))]);
    let gate = origin.gate.write().await;
    tokio::select! {
        _ = fetch(&server, asked.clone()) => panic!("the origin has not responded"),
        () = until("the origin is asked", || ready(!origin.requests().is_empty())) => {}
    }
    // The retry arrives while this request runs into its timeout.
    let mut impatient = request(&[&origin.file("/slow", b"slow")], &[]);
    impatient.timeout = Some(prost_types::Duration {
        seconds: 0,
        nanos: 200_000_000,
    });
    let (retried, ()) = tokio::join!(fetch(&server, asked), async {
        assert_fails(
            fetch(&server, impatient).await,
            Code::DeadlineExceeded,
            "200ms",
        );
        drop(gate);
    });
    assert_serves(&retried, b"file");
    let requests = origin.requests();
    assert_eq!(
        requests
            .iter()
            .filter(|request| request.contains("/f "))
            .count(),
        1
    );
}

#[tokio::test]
async fn a_purged_file_is_not_served_again() {
    let origin = Origin::start().await;
    let server = server(&[&origin]).await;
    let url = origin.file("/f", b"file");
    let hashes = [ContentHash(server.put("file").await.hash)].into();
    let purge = Command::PurgeBlob { hashes, at: 1 };
    server.consensus.propose(purge).await.unwrap();
    for checksum in [sha256(b"file"), sha512(b"file")] {
        let failed = fetch(&server, request(&[&url], &[(SRI, &checksum)])).await;
        assert_fails(failed, Code::PermissionDenied, "purged");
    }
}

#[tokio::test]
async fn headers_leave_the_keys_of_pushes_and_older_refs_are_still_found() {
    let server = server(&[]).await;
    let asked = request(&["urn:a"], &[TOKEN]);
    let push = PushBlobRequest {
        uris: asked.uris.clone(),
        qualifiers: asked.qualifiers.clone(),
        blob_digest: Some(wire(server.put("new").await)),
        ..Default::default()
    };
    pusher(&server).push_blob(push).await.unwrap();
    assert!(!has_ref(&server, &key("urn:a", &[TOKEN])));

    let pushed = server.consensus.applied_ref(&key("urn:a", &[])).unwrap();
    let mut value = pushed.unwrap().value;
    (value.digest, value.pushed_at) = (server.put("old").await, value.pushed_at - 60);
    let keys = vec![key("urn:a", &[TOKEN]), key("urn:b", &[TOKEN])];
    let older = set_refs(keys, value);
    server.consensus.propose(older).await.unwrap();
    assert_serves(&fetch(&server, asked).await, b"new");
    assert_serves(&fetch(&server, request(&["urn:b"], &[TOKEN])).await, b"old");
}

#[tokio::test]
async fn a_download_outlives_the_timeout_of_its_request() {
    let origin = Origin::start().await;
    let server = server(&[&origin]).await;
    let mut asked = request(&[&origin.file("/f", b"file")], &[(SRI, &sha256(b"file"))]);
    asked.timeout = Duration::from_millis(10).try_into().ok();
    let gate = origin.gate.write().await;
    assert_fails(fetch(&server, asked).await, Code::DeadlineExceeded, "10ms");
    drop(gate);
    until("the file is stored", || {
        ready(server.store.inner.contains(Digest::of(b"file")))
    })
    .await;
}

/// Pushes a file under a URL and a checksum. The checksum is not verified during the push.
async fn push_file(server: &Server, asked: &FetchBlobRequest, file: &'static str) {
    let push = PushBlobRequest {
        uris: asked.uris.clone(),
        qualifiers: asked.qualifiers.clone(),
        blob_digest: Some(wire(server.put(file).await)),
        ..Default::default()
    };
    pusher(server).push_blob(push).await.unwrap();
}

#[tokio::test]
async fn a_ref_whose_file_does_not_match_its_checksum_is_a_miss() {
    let server = server(&[]).await;
    for checksum in [sha256(b"file"), sha512(b"file")] {
        let asked = request(&["https://a.invalid/f"], &[(SRI, &checksum)]);
        push_file(&server, &asked, "back soon").await;
        assert_eq!(code(fetch_as(&server, "", asked).await), Code::NotFound);
    }
    let asked = request(&["https://a.invalid/f"], &[(SRI, &sha512(b"file"))]);
    push_file(&server, &asked, "file").await;
    assert_serves(&fetch(&server, asked).await, b"file");
}
