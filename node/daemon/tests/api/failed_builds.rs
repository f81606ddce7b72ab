//! Protects: a failed or differing build does not replace a good artifact, even one that an earlier
//! release stored, and the pusher is informed without an error.

use weir_core::Digest;
use weir_metadata::{
    Command, consensus::Consensus, refs::artifact_name::PREFIX, testing::commands::set_refs,
};
use weir_reapi::inspect::testing::artifact_message;

use crate::{
    asset::{fetch, push, pusher},
    support::{Server, wire},
};

fn uri(key: &str) -> String {
    format!("{PREFIX}os/app/{key}")
}

/// Pushes a build under its strong key and the key `weak`. Returns its digest, and whether it was
/// stored.
async fn build(server: &Server, strong: &str, succeeded: bool, runner: &str) -> (Digest, bool) {
    let target = server
        .put(artifact_message([strong, "weak"], succeeded, runner))
        .await;
    let response = pusher(server)
        .push_blob(push(&[&uri(strong), &uri("weak")], target))
        .await;
    (
        target,
        !response.unwrap().metadata().contains_key("weir-not-kept"),
    )
}

async fn assert_serves(server: &Server, key: &str, target: Digest) {
    let served = fetch(server, &[&uri(key)]).await.unwrap().blob_digest;
    assert_eq!(served, Some(wire(target)), "{key}");
}

/// Stores the refs again as 1.2.0 did, without their flags.
async fn forget_flags(server: &Server) {
    for (key, found) in server.consensus.applied_refs(None, 9).await.unwrap() {
        let keys = vec![key];
        let value = found.value;
        server
            .consensus
            .propose(set_refs(keys, value))
            .await
            .unwrap();
    }
}

async fn server_with_rule(options: &str) -> Server {
    let server = Server::start().await;
    let text = format!("[[rule]]\nname = 'releases'\nkeep = 'forever'\n{options}");
    server
        .consensus
        .propose(Command::SetRetention { text, replaces: 0 })
        .await
        .unwrap();
    server
}

#[tokio::test]
async fn a_success_heals_a_failure_and_then_stays() {
    for (is_old, is_immutable) in [(false, false), (false, true), (true, false), (true, true)] {
        let server = server_with_rule(&format!("immutable = {is_immutable}")).await;
        let mut served = Digest::EMPTY;
        for (succeeded, runner, is_kept) in [
            (false, "a", true),
            (false, "b", true),
            (true, "c", true),
            (false, "d", false),
            (true, "e", !is_immutable),
        ] {
            if is_old {
                forget_flags(&server).await;
            }
            let (target, was_kept) = build(&server, "1", succeeded, runner).await;
            assert_eq!(
                was_kept, is_kept,
                "runner {runner}, old {is_old}, immutable {is_immutable}"
            );
            served = if is_kept { target } else { served };
            assert_serves(&server, "1", served).await;
            assert_serves(&server, "weak", served).await;
        }
        // Non-strict builds keep the success when the next version fails.
        let (next, _) = build(&server, "2", false, "a").await;
        assert_serves(&server, "2", next).await;
        assert_serves(&server, "weak", served).await;
    }
}

#[tokio::test]
async fn a_failure_replaces_an_evicted_success_unless_a_rule_retains_that() {
    for (options, is_replaced) in [("", false), ("failed = true", true)] {
        let server = server_with_rule(options).await;
        let (good, _) = build(&server, "1", true, "a").await;
        server.store.inner.remove(good);
        assert_eq!(build(&server, "1", false, "b").await.1, is_replaced);
        for (key, found) in server.consensus.applied_refs(None, 2).await.unwrap() {
            assert_eq!(found.is_failure(), is_replaced, "{key:?}");
        }
    }
}

#[tokio::test]
async fn a_failed_read_does_not_let_a_failure_pass_as_a_success() {
    let server = Server::start().await;
    let (good, _) = build(&server, "1", true, "a").await;
    server.store.fail_next_read();
    assert!(!build(&server, "1", false, "b").await.1);
    assert_serves(&server, "1", good).await;
}
