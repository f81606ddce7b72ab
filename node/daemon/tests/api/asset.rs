use tonic::{Code, Status, transport::Channel};
use weir_core::Digest;
use weir_daemon::config::ApiConfig;
use weir_metadata::{ReadMode, Settings};
use weir_proto::asset::{
    FetchBlobRequest, FetchBlobResponse, FetchDirectoryRequest, PushBlobRequest,
    PushDirectoryRequest, Qualifier, fetch_client::FetchClient, push_client::PushClient,
};

use crate::{
    requests,
    support::{Server, code, sample, unconfirmed, wire},
};

fn fetcher(server: &Server) -> FetchClient<Channel> {
    FetchClient::new(server.channel.clone())
}

pub(crate) fn pusher(server: &Server) -> PushClient<Channel> {
    PushClient::new(server.channel.clone())
}

pub(crate) fn uris(names: &[&str]) -> Vec<String> {
    names
        .iter()
        .map(|name| format!("urn:fdc:buildstream.build:2020:artifact:{name}"))
        .collect()
}

pub(crate) fn push(names: &[&str], digest: Digest) -> PushBlobRequest {
    PushBlobRequest {
        uris: uris(names),
        blob_digest: Some(wire(digest)),
        ..Default::default()
    }
}

pub(crate) fn push_directory(names: &[&str], digest: Digest) -> PushDirectoryRequest {
    PushDirectoryRequest {
        uris: uris(names),
        root_directory_digest: Some(wire(digest)),
        ..Default::default()
    }
}

pub(crate) async fn fetch(server: &Server, names: &[&str]) -> Result<FetchBlobResponse, Status> {
    fetch_from(&server.channel, names).await
}

pub(crate) async fn fetch_from(
    channel: &Channel,
    names: &[&str],
) -> Result<FetchBlobResponse, Status> {
    let request = requests::fetch(uris(names));
    let mut fetcher = FetchClient::new(channel.clone());
    Ok(fetcher.fetch_blob(request).await?.into_inner())
}

pub(crate) async fn fetch_directory(server: &Server, name: &str) -> Result<Digest, Status> {
    let request = requests::fetch_directory(uris(&[name]));
    let digest = fetcher(server)
        .fetch_directory(request)
        .await?
        .into_inner()
        .root_directory_digest;
    let digest = digest.expect("a hit has a digest");
    Ok(Digest::parse(&digest.hash, digest.size_bytes).expect("a good one"))
}

fn time(seconds: i64) -> Option<prost_types::Timestamp> {
    Some(prost_types::Timestamp { seconds, nanos: 0 })
}

fn now() -> i64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    since.expect("after 1970").as_secs() as i64
}

#[tokio::test]
async fn probes_without_uris_are_invalid_and_nothing_else() {
    let server = Server::start().await;
    let invalid = Code::InvalidArgument;
    assert_eq!(
        code(
            fetcher(&server)
                .fetch_blob(FetchBlobRequest::default())
                .await
        ),
        invalid
    );
    assert_eq!(
        code(
            fetcher(&server)
                .fetch_directory(FetchDirectoryRequest::default())
                .await
        ),
        invalid
    );
    assert_eq!(
        code(pusher(&server).push_blob(PushBlobRequest::default()).await),
        invalid
    );
    assert_eq!(
        code(
            pusher(&server)
                .push_directory(PushDirectoryRequest::default())
                .await
        ),
        invalid
    );
}

#[tokio::test]
async fn what_was_pushed_is_found_under_each_uri() {
    let server = Server::start().await;
    let digest = server.put(sample(1, 100)).await;
    assert_eq!(code(fetch(&server, &["strong"]).await), Code::NotFound);
    pusher(&server)
        .push_blob(push(&["strong", "weak"], digest))
        .await
        .unwrap();
    for (asked, answered) in [
        (vec!["strong"], "strong"),
        (vec!["weak"], "weak"),
        (vec!["none", "weak", "strong"], "weak"),
        (vec!["strong", "none"], "strong"),
    ] {
        let hit = fetch(&server, &asked).await.unwrap();
        assert_eq!(hit.blob_digest, Some(wire(digest)));
        assert_eq!(vec![hit.uri], uris(&[answered]));
        assert_eq!(hit.status.unwrap().code, 0);
        assert!(hit.expires_at.unwrap().seconds > now() + 3_600);
        assert_eq!(hit.digest_function, 1);
    }
    // Blobs and directories, instances and qualifiers are kept apart.
    assert_eq!(
        code(fetch_directory(&server, "strong").await),
        Code::NotFound
    );
    for request in [
        FetchBlobRequest {
            instance_name: "other".into(),
            uris: uris(&["strong"]),
            ..Default::default()
        },
        FetchBlobRequest {
            uris: uris(&["strong"]),
            qualifiers: vec![Qualifier {
                name: "a".into(),
                value: "b".into(),
            }],
            ..Default::default()
        },
    ] {
        assert_eq!(
            code(fetcher(&server).fetch_blob(request).await),
            Code::NotFound
        );
    }
    // A later push of one URI leaves the other unchanged.
    let newer = server.put(sample(2, 100)).await;
    pusher(&server)
        .push_blob(push(&["strong"], newer))
        .await
        .unwrap();
    assert_eq!(
        fetch(&server, &["strong"]).await.unwrap().blob_digest,
        Some(wire(newer))
    );
    assert_eq!(
        fetch(&server, &["weak"]).await.unwrap().blob_digest,
        Some(wire(digest))
    );
}

/// BuildStream skips an upload that is rejected because the cache is full, still pushes the ref,
/// and aborts the build if that push fails.
#[tokio::test]
async fn a_push_of_what_was_refused_is_answered_and_not_kept() {
    let server = Server::start().await;
    let held = server.put(sample(1, 1_000)).await;
    let rejected = Digest::of(&sample(2, 1_000));
    let with_references = |digest| PushBlobRequest {
        references_blobs: vec![wire(held)],
        ..push(&["strong"], digest)
    };
    for request in [push(&["strong"], rejected), with_references(rejected)] {
        // If the store has free space, the missing blob is the client's fault.
        server.store.inner.set_limit(None);
        let status = pusher(&server).push_blob(request.clone()).await;
        assert_eq!(code(status), Code::NotFound);
        server.store.inner.set_limit(Some(1_000));
        let response = pusher(&server).push_blob(request).await.unwrap();
        assert!(response.metadata().contains_key("weir-not-kept"));
        assert_eq!(code(fetch(&server, &["strong"]).await), Code::NotFound);
    }
    // A push that needs no space is stored.
    let response = pusher(&server).push_blob(push(&["strong"], held)).await;
    assert!(!response.unwrap().metadata().contains_key("weir-not-kept"));
    fetch(&server, &["strong"]).await.unwrap();
}

/// After a large blob was rejected, BuildStream does not even upload the small one that it pushes.
#[tokio::test]
async fn a_push_of_what_would_fit_is_answered_while_a_node_refuses_uploads() {
    let server = Server::start().await;
    server
        .is_refusing
        .store(true, std::sync::atomic::Ordering::Relaxed);
    let skipped = Digest::of(&sample(2, 600));
    let response = pusher(&server).push_blob(push(&["a"], skipped)).await;
    assert!(response.unwrap().metadata().contains_key("weir-not-kept"));
    let held = server.put(sample(1, 600)).await;
    let response = pusher(&server).push_blob(push(&["a"], held)).await;
    assert!(!response.unwrap().metadata().contains_key("weir-not-kept"));
}

#[tokio::test]
async fn qualifiers_match_in_any_order() {
    let server = Server::start().await;
    let digest = server.put(sample(1, 100)).await;
    let qualifier = |name: &str| Qualifier {
        name: name.into(),
        value: format!("{name} value"),
    };
    let request = PushBlobRequest {
        qualifiers: vec![qualifier("b"), qualifier("a")],
        ..push(&["x"], digest)
    };
    pusher(&server).push_blob(request).await.unwrap();
    let request = FetchBlobRequest {
        uris: uris(&["x"]),
        qualifiers: vec![qualifier("a"), qualifier("b")],
        ..Default::default()
    };
    let hit = fetcher(&server)
        .fetch_blob(request)
        .await
        .unwrap()
        .into_inner();
    assert_eq!(hit.qualifiers, [qualifier("a"), qualifier("b")]);
}

#[tokio::test]
async fn expired_and_too_old_refs_are_misses() {
    let server = Server::start().await;
    let digest = server.put(sample(1, 10)).await;
    for (name, expire_at, found) in [
        ("long", now() + 600, true),
        ("past", now() - 600, false),
        ("zero", 0, false),
    ] {
        let request = PushBlobRequest {
            expire_at: time(expire_at),
            ..push(&[name], digest)
        };
        pusher(&server).push_blob(request).await.unwrap();
        let outcome = fetch(&server, &[name]).await;
        match outcome {
            Ok(hit) if found => assert_eq!(hit.expires_at, time(expire_at)),
            outcome => assert_eq!(code(outcome), Code::NotFound, "{name}"),
        }
    }
    for (oldest, expected) in [
        (now() - 3_600, None),
        (now() + 3_600, Some(Code::NotFound)),
        (-1, Some(Code::InvalidArgument)),
    ] {
        let request = FetchBlobRequest {
            uris: uris(&["long"]),
            oldest_content_accepted: time(oldest),
            ..Default::default()
        };
        let outcome = fetcher(&server).fetch_blob(request).await;
        assert_eq!(
            outcome.err().map(|status| status.code()),
            expected,
            "{oldest}"
        );
    }
}

#[tokio::test]
async fn a_ref_that_is_pushed_just_after_the_oldest_accepted_time_is_a_hit() {
    let server = Server::start().await;
    let digest = server.put(sample(1, 10)).await;
    for name in ["a", "b", "c"] {
        let request = FetchBlobRequest {
            uris: uris(&[name]),
            oldest_content_accepted: Some(std::time::SystemTime::now().into()),
            ..Default::default()
        };
        let pushed = pusher(&server).push_blob(push(&[name], digest)).await;
        pushed.unwrap();
        fetcher(&server).fetch_blob(request).await.unwrap();
    }
}

#[tokio::test]
async fn hits_are_confirmed_like_misses() {
    let server = Server::start().await;
    let digest = server.put(sample(1, 10)).await;
    pusher(&server)
        .push_blob(push(&["x"], digest))
        .await
        .unwrap();
    fetch(&server, &["x"]).await.unwrap();
    assert_eq!(code(fetch(&server, &["none"]).await), Code::NotFound);
    assert_eq!(server.consensus.barriers(), 2);
    server.consensus.set_quorum(false);
    let reason = unconfirmed(fetch(&server, &["x"]).await);
    assert_eq!(reason.as_deref(), Some("no_quorum"));
}

#[tokio::test]
async fn available_reads_serve_hits_without_a_quorum_and_confirm_misses() {
    let settings = Settings {
        ref_reads: ReadMode::Available,
        ..Settings::default()
    };
    let server = Server::with(ApiConfig::default(), settings).await;
    let digest = server.put(sample(1, 10)).await;
    pusher(&server)
        .push_blob(push(&["x"], digest))
        .await
        .unwrap();
    fetch(&server, &["x"]).await.unwrap();
    assert_eq!(server.consensus.barriers(), 0);
    assert_eq!(code(fetch(&server, &["none"]).await), Code::NotFound);
    assert_eq!(server.consensus.barriers(), 1);
    server.consensus.set_quorum(false);
    fetch(&server, &["x"]).await.unwrap();
    let reason = unconfirmed(fetch(&server, &["none"]).await);
    assert_eq!(reason.as_deref(), Some("no_quorum"));
    assert_eq!(
        code(pusher(&server).push_blob(push(&["y"], digest)).await),
        Code::Unavailable
    );
}

#[tokio::test]
async fn linearizable_reads_all_pass_a_barrier() {
    let settings = Settings {
        ref_reads: ReadMode::Linearizable,
        ..Settings::default()
    };
    let server = Server::with(ApiConfig::default(), settings).await;
    let digest = server.put(sample(1, 10)).await;
    pusher(&server)
        .push_blob(push(&["x"], digest))
        .await
        .unwrap();
    fetch(&server, &["x"]).await.unwrap();
    assert_eq!(code(fetch(&server, &["none"]).await), Code::NotFound);
    assert_eq!(server.consensus.barriers(), 2);
    server.consensus.set_quorum(false);
    assert_eq!(code(fetch(&server, &["x"]).await), Code::Unavailable);
}
