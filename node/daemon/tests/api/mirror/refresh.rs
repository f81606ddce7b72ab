//! Protects: a mirror follows the corrections and, on request, the removals of its upstream, but
//! never mistakes an outage for a removal, and never serves a blocked value.

use std::sync::Arc;

use parking_lot::Mutex;
use weir_metadata::{
    ResultFilter,
    push::Block,
    refs::RefFlags,
    testing::{archive_config, commands::pin_refs, set_archive},
};
use weir_proto::{asset::FetchBlobResponse, rpc};

use super::*;
use crate::upstream_client::Scripted;

/// Makes every lookup wait for a comparison with the upstream.
fn drop_absent(upstream: &mut Upstream) {
    (upstream.drop_absent, upstream.refresh_seconds) = (true, 0);
    upstream.timeout_ms = 15_000;
}

async fn propose(server: &Server, command: Command) {
    let response = server.consensus.propose(command).await.unwrap();
    assert!(
        matches!(response, weir_metadata::Response::Done { .. }),
        "{response:?}"
    );
}

fn current(server: &Server, name: &str) -> Vec<(RefKey, u64)> {
    vec![(key(name), applied(server, name).unwrap().revision)]
}

async fn remove(server: &Server, name: &str) {
    propose(
        server,
        Command::removal(current(server, name), "a test", None),
    )
    .await;
}

/// Pushes a ref to the origin, and waits until the mirror has copied it.
async fn copy(origin: &Server, mirror: &Server, name: &str) -> Digest {
    let target = push_artifact(origin, name, 1).await.target;
    mirrored(mirror, name, target).await;
    target
}

fn action() -> Digest {
    Digest::of(b"action")
}

async fn store_result(server: &Server, seed: u64) -> ActionResult {
    let result = ActionResult {
        output_files: vec![file("out", server.put(sample(seed, 100)).await)],
        ..ActionResult::default()
    };
    update(server, action(), &result).await
}

async fn result(server: &Server) -> Option<ActionResult> {
    let found = client(server).get_action_result(asked(action())).await;
    found.ok().map(tonic::Response::into_inner)
}

/// Waits until the mirror has stored the result: an HTTP client gets no hit before that.
async fn copy_result(mirror: &Server) {
    until("the result is copied", || async {
        let get = http::Request::get(format!("/main/ac/{}", action().hash_hex()));
        mirror.http(get, Bytes::new()).await.status() == 200
    })
    .await;
}

#[tokio::test]
async fn a_removed_ref_is_dropped_unless_it_is_pinned_archived_or_was_pushed() {
    let (origin, mirror) = pair(drop_absent).await;
    for name in ["removed", "pinned", "archived"] {
        copy(&origin, &mirror, name).await;
        remove(&origin, name).await;
    }
    push_artifact(&mirror, "pushed", 1).await;
    let pin = Some(Pin {
        until: None,
        note: String::new(),
    });
    propose(&mirror, pin_refs(current(&mirror, "pinned"), pin)).await;
    propose(&mirror, set_archive(archive_config(1))).await;
    let refs = current(&mirror, "archived");
    let archive = archive_config(1).id;
    propose(
        &mirror,
        Command::ArchiveRefs {
            refs,
            archive,
            round: None,
        },
    )
    .await;

    assert_eq!(code(fetch(&mirror, &["removed"]).await), Code::NotFound);
    assert!(applied(&mirror, "removed").is_none());
    for name in ["pinned", "archived", "pushed"] {
        fetch(&mirror, &[name]).await.unwrap();
    }
}

#[tokio::test]
async fn the_misses_of_an_outage_drop_nothing() {
    let (origin, mirror) = pair(drop_absent).await;
    let target = copy(&origin, &mirror, "a").await;
    let stored = store_result(&origin, 1).await;
    copy_result(&mirror).await;
    remove(&origin, "a").await;
    origin.consensus.set_quorum(false);
    origin.store.lose_quorum(true);
    assert_eq!(code(fetch(&origin, &["a"]).await), Code::NotFound);
    assert_eq!(
        code(client(&origin).get_action_result(asked(action())).await),
        Code::NotFound
    );
    assert_eq!(target_of(&mirror, "a").await, target);
    assert_eq!(result(&mirror).await, Some(stored));
}

#[tokio::test]
async fn a_mirror_passes_on_a_confirmed_absence_but_not_an_outage() {
    let (origin, leaf) = pair(drop_absent).await;
    let target = copy(&origin, &leaf, "a").await;
    remove(&origin, "a").await;
    let (root, middle) = pair(|_| {}).await;
    let mut upstream = Upstream::new(middle.endpoint.uri().to_string());
    drop_absent(&mut upstream);
    set_upstream(&leaf, upstream.clone()).await;
    root.consensus.set_quorum(false);
    assert_eq!(target_of(&leaf, "a").await, target);

    // The first mirror remembers its miss, so another one takes its place.
    let (_root, middle) = pair(|_| {}).await;
    upstream.url = middle.endpoint.uri().to_string();
    set_upstream(&leaf, upstream).await;
    assert_eq!(code(fetch(&leaf, &["a"]).await), Code::NotFound);
}

#[tokio::test]
async fn of_the_responses_of_other_servers_only_not_found_drops_a_ref() {
    let (origin, mirror) = pair(|_| {}).await;
    let target = copy(&origin, &mirror, "a").await;
    let reply = Arc::new(Mutex::new((Vec::new(), Code::Internal)));
    let scripted = Arc::clone(&reply);
    let other = Scripted::start(move |method, _| match method {
        "FetchBlob" => Some(scripted.lock().clone()),
        _ => Some((Vec::new(), Code::Unimplemented)),
    });
    let mut upstream = Upstream::new(other.await.url);
    drop_absent(&mut upstream);
    set_upstream(&mirror, upstream).await;
    let in_response = |code: Code| {
        let status = Some(rpc::Status {
            code: code.into(),
            ..Default::default()
        });
        let response = FetchBlobResponse {
            status,
            ..Default::default()
        };
        (vec![response.encode_to_vec()], Code::Ok)
    };
    for code in [
        Code::PermissionDenied,
        Code::Unauthenticated,
        Code::Unimplemented,
        Code::InvalidArgument,
        Code::Internal,
    ] {
        for response in [(Vec::new(), code), in_response(code)] {
            *reply.lock() = response;
            assert_eq!(target_of(&mirror, "a").await, target, "{code:?}");
        }
    }
    *reply.lock() = in_response(Code::NotFound);
    assert_eq!(code(fetch(&mirror, &["a"]).await), Code::NotFound);
}

#[tokio::test]
async fn a_corrected_result_arrives_on_refresh() {
    let (origin, mirror) = pair(|upstream| upstream.refresh_seconds = 0).await;
    store_result(&origin, 1).await;
    copy_result(&mirror).await;
    let corrected = Some(store_result(&origin, 2).await);
    until("the correction arrives", || async {
        result(&mirror).await == corrected
    })
    .await;
}

#[tokio::test]
async fn a_removed_result_is_dropped_and_a_later_one_is_copied() {
    let (origin, mirror) = pair(drop_absent).await;
    store_result(&origin, 1).await;
    copy_result(&mirror).await;
    let results = ResultFilter::default();
    propose(&origin, Command::PurgeResultsAt { results, at: 0 }).await;
    assert_eq!(result(&mirror).await, None);

    let later = store_result(&origin, 2).await;
    // The miss is remembered for some seconds, but only for the same set of upstreams.
    let upstream = Some(Box::new(Upstream::new(origin.endpoint.uri().to_string())));
    propose(
        &mirror,
        Command::SetUpstream {
            name: "b".into(),
            upstream,
        },
    )
    .await;
    copy_result(&mirror).await;
    assert_eq!(result(&mirror).await, Some(later));
}

#[tokio::test]
async fn what_the_upstream_has_withdrawn_is_dropped_and_what_it_has_lost_is_kept() {
    let (origin, mirror) =
        pair(|upstream| (upstream.refresh_seconds, upstream.timeout_ms) = (0, 15_000)).await;
    let reverted = copy(&origin, &mirror, "reverted").await;
    let purged = push_artifact(&origin, "purged", 2).await.target;
    mirrored(&mirror, "purged", purged).await;
    copy(&origin, &mirror, "evicted").await;
    store_result(&origin, 3).await;
    copy_result(&mirror).await;
    for name in ["reverted", "purged", "evicted"] {
        remove(&origin, name).await;
    }
    let writer = "token:ci".into();
    let pushes = vec![(key("reverted"), reverted)];
    let block = Some(Block { writer, at: 1 });
    let hashes = [weir_metadata::ContentHash(purged.hash)].into();
    let results = ResultFilter::default();
    for withdrawal in [
        Command::BlockPushes { pushes, block },
        Command::PurgeBlob { hashes, at: 1 },
        Command::PurgeResultsAt { results, at: 0 },
    ] {
        propose(&origin, withdrawal).await;
    }

    for name in ["reverted", "purged"] {
        assert_eq!(
            code(fetch(&mirror, &[name]).await),
            Code::NotFound,
            "{name}"
        );
        assert!(applied(&mirror, name).is_none(), "{name}");
    }
    assert_eq!(result(&mirror).await, None);
    fetch(&mirror, &["evicted"]).await.unwrap();
}

#[tokio::test]
async fn a_copied_failure_is_healed_before_its_refresh_interval_ends() {
    let (origin, mirror) = pair(|upstream| upstream.refresh_seconds = 86_400).await;
    for name in ["healed", "removed"] {
        copy(&origin, &mirror, name).await;
        let revision = applied(&mirror, name).unwrap().revision;
        let refs = vec![(key(name), revision, RefFlags::INSPECTED | RefFlags::FAILED)];
        propose(&mirror, Command::UpgradeRefs { refs }).await;
    }
    let success = push_artifact(&origin, "healed", 2).await.target;
    remove(&origin, "removed").await;
    mirror
        .consensus
        .set_now(applied(&mirror, "removed").unwrap().value.pushed_at + 60);
    assert_eq!(target_of(&mirror, "healed").await, success);
    // Without --drop-absent, a copy outlives its original.
    fetch(&mirror, &["removed"]).await.unwrap();
}

#[tokio::test]
async fn a_blocked_value_is_not_served_from_the_upstream() {
    let (origin, mirror) = pair(|_| {}).await;
    let target = push_artifact(&origin, "a", 1).await.target;
    push_artifact(&origin, "b", 1).await;
    let pushes = vec![(key("a"), target), (key("b"), Digest::of(b"another value"))];
    let block = Some(Block {
        writer: "token:ci".into(),
        at: 1,
    });
    propose(&mirror, Command::BlockPushes { pushes, block }).await;
    assert_eq!(code(fetch(&mirror, &["a"]).await), Code::NotFound);
    assert_eq!(target_of(&mirror, "b").await, target);
}

#[tokio::test]
async fn another_build_does_not_stand_in_for_an_archived_ref_that_cannot_be_read() {
    let (origin, mirror) = pair(|_| {}).await;
    push_artifact(&origin, "a", 1).await;
    let release = push_artifact(&mirror, "a", 2).await.target;
    propose(&mirror, set_archive(archive_config(1))).await;
    let refs = current(&mirror, "a");
    let archive = archive_config(1).id;
    propose(
        &mirror,
        Command::ArchiveRefs {
            refs,
            archive,
            round: None,
        },
    )
    .await;
    mirror.store.inner.remove(release);
    assert_eq!(code(fetch(&mirror, &["a"]).await), Code::NotFound);
}
