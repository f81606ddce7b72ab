//! Protects: an upstream's entries are served immediately, published only when they are complete,
//! and then independent of the upstream. A local push, a pin and a purge take precedence.

mod instances;
mod refresh;

use std::{future::ready, time::Duration};

use bytes::Bytes;
use futures::future::join_all;
use prost::Message;
use tonic::Code;
use weir_core::Digest;
use weir_metadata::{
    Command, ContentHash, Pin, Ref, RefKey, RefKind, consensus::Consensus, refs::manifest,
    testing::commands::pin_refs, upstreams::Upstream,
};
use weir_proto::{
    buildstream::v2::Artifact,
    reapi::{ActionResult, content_addressable_storage_client::ContentAddressableStorageClient},
};

use crate::{
    action_cache::{asked, client, file, update},
    asset::{fetch, push, pusher, uris},
    requests,
    support::{Server, code, directory, sample, until, wire},
    upstream_client::{read, set_upstream},
};

/// Starts an upstream, and a cluster that mirrors it.
async fn pair(edit: impl FnOnce(&mut Upstream)) -> (Server, Server) {
    let origin = Server::start().await;
    let mirror = Server::start().await;
    let mut upstream = Upstream {
        // The timeout exceeds the delays of a busy machine.
        timeout_ms: 15_000,
        ..Upstream::new(origin.endpoint.uri().to_string())
    };
    edit(&mut upstream);
    set_upstream(&mirror, upstream).await;
    (origin, mirror)
}

/// The blobs of a BuildStream artifact.
struct Pushed {
    target: Digest,
    /// The directories, then a small and a large file.
    files: [Digest; 4],
    /// A directory and its file.
    build_tree: [Digest; 2],
}

async fn push_artifact(server: &Server, name: &str, seed: u64) -> Pushed {
    let small = server.put(sample(seed, 100)).await;
    let large = server.put(sample(seed, 2 << 20)).await;
    let inner = server.put(directory(&[small, large], &[])).await;
    let root = server.put(directory(&[], &[inner])).await;
    let object = server.put(sample(seed, 200)).await;
    let tree = server.put(directory(&[object], &[])).await;
    let artifact = Artifact {
        files: Some(wire(root)),
        buildtree: Some(wire(tree)),
        ..Artifact::default()
    };
    let target = server.put(artifact.encode_to_vec()).await;
    pusher(server)
        .push_blob(push(&[name], target))
        .await
        .unwrap();
    Pushed {
        target,
        files: [root, inner, small, large],
        build_tree: [tree, object],
    }
}

fn key(name: &str) -> RefKey {
    RefKey::new(RefKind::Blob, "", uris(&[name]).remove(0), Vec::new())
}

fn applied(server: &Server, name: &str) -> Option<Ref> {
    server.consensus.applied_ref(&key(name)).unwrap()
}

async fn target_of(server: &Server, name: &str) -> Digest {
    let digest = fetch(server, &[name]).await.unwrap().blob_digest.unwrap();
    Digest::parse(&digest.hash, digest.size_bytes).unwrap()
}

/// Fetches a ref until it is published with this target, and returns its closure.
async fn mirrored(mirror: &Server, name: &str, target: Digest) -> Vec<Digest> {
    until("the ref is mirrored", || async {
        target_of(mirror, name).await;
        applied(mirror, name).is_some_and(|value| value.value.digest == target)
    })
    .await;
    let found = applied(mirror, name).unwrap();
    assert_eq!(found.value.upstream(), Some("a"));
    let bytes = read(mirror, found.value.manifest.unwrap()).await.unwrap();
    let closure = manifest::decode(&bytes, found.parts()).unwrap();
    assert!(
        closure
            .iter()
            .all(|digest| mirror.store.inner.contains(*digest))
    );
    closure
}

#[tokio::test]
async fn a_fetch_alone_copies_the_closure_and_the_build_tree_only_on_request() {
    for build_trees in [false, true] {
        let (origin, mirror) = pair(|upstream| upstream.build_trees = build_trees).await;
        let pushed = push_artifact(&origin, "a", 1).await;
        assert_eq!(target_of(&mirror, "a").await, pushed.target);
        let closure = mirrored(&mirror, "a", pushed.target).await;
        assert!(pushed.files.iter().all(|digest| closure.contains(digest)));
        let has_tree = pushed.build_tree.map(|digest| closure.contains(&digest));
        assert_eq!(has_tree, [build_trees; 2]);
        origin.store.inner.clear();
        assert_eq!(target_of(&mirror, "a").await, pushed.target);
    }
}

#[tokio::test]
async fn what_the_upstream_has_only_in_part_is_not_published() {
    let (origin, mirror) = pair(|upstream| upstream.build_trees = true).await;
    let no_root = push_artifact(&origin, "no root", 1).await;
    origin.store.inner.remove(no_root.files[0]);
    assert_eq!(code(fetch(&mirror, &["no root"]).await), Code::NotFound);

    let no_file = push_artifact(&origin, "no file", 2).await;
    origin.store.inner.remove(no_file.files[2]);
    target_of(&mirror, "no file").await;
    let directory = no_file.files[1];
    let is_copying = || ready(mirror.store.inner.contains(directory));
    until("its copy has begun", is_copying).await;

    let no_object = push_artifact(&origin, "no object", 3).await;
    origin.store.inner.remove(no_object.build_tree[1]);
    let closure = mirrored(&mirror, "no object", no_object.target).await;
    assert!(!closure.contains(&no_object.build_tree[0]));
    assert!(applied(&mirror, "no file").is_none());
}

#[tokio::test]
async fn a_changed_ref_is_refreshed_unless_it_is_pinned_or_was_pushed() {
    let (origin, mirror) = pair(|upstream| upstream.refresh_seconds = 0).await;
    let local = push_artifact(&mirror, "pushed", 1).await.target;
    let mut old = local;
    for name in ["pinned", "weak"] {
        old = push_artifact(&origin, name, 2).await.target;
        mirrored(&mirror, name, old).await;
    }
    let refs = vec![(key("pinned"), applied(&mirror, "pinned").unwrap().revision)];
    let until = None;
    let note = String::new();
    let pin = Some(Pin { until, note });
    mirror.consensus.propose(pin_refs(refs, pin)).await.unwrap();

    let mut new = old;
    for name in ["pushed", "pinned", "weak"] {
        new = push_artifact(&origin, name, 3).await.target;
        target_of(&mirror, name).await;
    }
    mirrored(&mirror, "weak", new).await;
    assert_eq!(target_of(&mirror, "pinned").await, old);
    assert_eq!(target_of(&mirror, "pushed").await, local);
}

#[tokio::test]
async fn an_action_result_is_copied_with_its_outputs() {
    let (origin, mirror) = pair(|_| {}).await;
    let output = origin.put(sample(1, 100)).await;
    let result = ActionResult {
        output_files: vec![file("out", output)],
        ..ActionResult::default()
    };
    let action = Digest::of(b"action");
    let over_http = Digest::of(b"other");
    let result = update(&origin, action, &result).await;
    let found = client(&mirror).get_action_result(asked(action)).await;
    assert_eq!(found.unwrap().into_inner(), result);
    until("the output is copied", || {
        ready(mirror.store.inner.contains(output))
    })
    .await;

    // HTTP cannot read blobs through, so the hit has to wait for the copy.
    let output = origin.put(sample(2, 100)).await;
    let result = ActionResult {
        output_files: vec![file("out", output)],
        ..result
    };
    update(&origin, over_http, &result).await;
    let get = http::Request::get(format!("/main/ac/{}", over_http.hash_hex()));
    assert_eq!(mirror.http(get, Bytes::new()).await.status(), 200);
    assert!(mirror.store.inner.contains(output));
    let name = "a".into();
    let upstream = None;
    let removal = Command::SetUpstream { name, upstream };
    mirror.consensus.propose(removal).await.unwrap();
    let found = client(&mirror).get_action_result(asked(over_http)).await;
    assert_eq!(found.unwrap().into_inner(), result);
}

#[tokio::test]
async fn presence_checks_and_purged_blobs_do_not_reach_the_upstream() {
    let (origin, mirror) = pair(|_| {}).await;
    let pushed = push_artifact(&origin, "a", 1).await;
    let [root, inner, ..] = pushed.files;
    let request = requests::find_missing(&[inner]);
    let mut cas = ContentAddressableStorageClient::new(mirror.channel.clone());
    let missing = cas.find_missing_blobs(request).await.unwrap().into_inner();
    assert_eq!(missing.missing_blob_digests, [wire(inner)]);
    read(&mirror, inner).await.unwrap();

    let hashes = [ContentHash(root.hash)].into();
    let purge = Command::PurgeBlob { hashes, at: 1 };
    mirror.consensus.propose(purge).await.unwrap();
    assert_eq!(code(read(&mirror, root).await), Code::NotFound);
    assert_eq!(code(fetch(&mirror, &["a"]).await), Code::NotFound);
}

#[tokio::test]
async fn other_instances_do_not_see_the_upstream() {
    let (origin, mirror) = pair(|upstream| upstream.instance = "sdk".into()).await;
    let pushed = push_artifact(&origin, "a", 1).await;
    assert_eq!(code(fetch(&mirror, &["a"]).await), Code::NotFound);
    assert_eq!(code(read(&mirror, pushed.target).await), Code::NotFound);
}

#[tokio::test]
async fn clusters_that_are_each_others_upstream_miss_without_waiting_for_each_other() {
    // A wait would last a lookup timeout, or five of them for a blob.
    const TIMEOUT_MS: u32 = 60_000;
    let (first, second) = pair(|upstream| upstream.timeout_ms = TIMEOUT_MS).await;
    let back = Upstream {
        timeout_ms: TIMEOUT_MS,
        ..Upstream::new(second.endpoint.uri().to_string())
    };
    set_upstream(&first, back).await;
    let miss = async |server: &Server, number: u64| {
        let small = Digest::of(&sample(number, 10));
        let large = Digest::of(&sample(number, 1_100_000));
        let mut results = client(server);
        let (result, small, large) = tokio::join!(
            results.get_action_result(asked(small)),
            read(server, small),
            read(server, large),
        );
        assert_eq!(
            [code(result), code(small), code(large)],
            [Code::NotFound; 3]
        );
    };
    let misses = (0..40).flat_map(|number| [miss(&first, number), miss(&second, number)]);
    let limit = Duration::from_millis(u64::from(TIMEOUT_MS) * 3 / 4);
    tokio::time::timeout(limit, join_all(misses)).await.unwrap();
}
