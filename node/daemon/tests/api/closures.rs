//! Refs and their closures: a ref is rejected, hidden or shown as a whole.

use bytes::Bytes;
use prost::Message;
use tonic::Code;
use weir_core::{
    Digest,
    blob::{BlobStore, ByteRange, collect},
};
use weir_daemon::config::ApiConfig;
use weir_metadata::{
    Settings,
    consensus::Consensus,
    refs::manifest::{self, ArtifactParts},
};
use weir_proto::{
    asset::PushBlobRequest,
    buildstream::v2::{Artifact, artifact},
    reapi,
};

use crate::{
    asset::{fetch, fetch_directory, push, push_directory, pusher},
    support::{Server, code, directory, sample, unconfirmed, wire},
};

#[tokio::test]
async fn a_push_whose_blob_is_absent_is_refused_by_name() {
    let server = Server::start().await;
    let absent = Digest::of(b"absent");
    let rejected = pusher(&server)
        .push_blob(push(&["x"], absent))
        .await
        .unwrap_err();
    assert_eq!(rejected.code(), Code::NotFound);
    assert!(
        rejected.message().contains(&absent.to_string()),
        "{rejected}"
    );
    let rejected = pusher(&server)
        .push_directory(push_directory(&["x"], absent))
        .await
        .unwrap_err();
    assert_eq!(rejected.code(), Code::NotFound);
    assert!(
        rejected.message().contains(&absent.to_string()),
        "{rejected}"
    );
    let no_directory = server.put(Bytes::from_static(b"#!/bin/sh")).await;
    let rejected = pusher(&server)
        .push_directory(push_directory(&["x"], no_directory))
        .await;
    assert_eq!(code(rejected), Code::InvalidArgument);
    assert_eq!(code(fetch(&server, &["x"]).await), Code::NotFound);
    assert!(server.store.inner.digests() == [no_directory]);
}

#[tokio::test]
async fn a_ref_is_hidden_while_its_closure_has_a_hole() {
    let config = ApiConfig {
        closure_trust_seconds: 0,
        ..ApiConfig::default()
    };
    let server = Server::with(config, Settings::default()).await;
    let file = server.put(sample(1, 100)).await;
    let deep = server.put(sample(2, 2 << 20)).await;
    let below = server.put(directory(&[deep], &[])).await;
    let root = server
        .put(directory(&[file, Digest::EMPTY], &[below]))
        .await;
    let tree_file = server.put(sample(3, 100)).await;
    let tree = reapi::Tree {
        root: Some(reapi::Directory::decode(&directory(&[tree_file], &[])[..]).unwrap()),
        children: vec![],
    };
    let tree = server.put(tree.encode_to_vec()).await;
    let loose = server.put(sample(4, 100)).await;
    let artifact = server.put(sample(5, 300)).await;
    let request = PushBlobRequest {
        references_blobs: vec![
            wire(loose),
            wire(Digest::of(b"a log that was never uploaded")),
        ],
        references_directories: vec![wire(root), wire(tree), wire(Digest::of(b"no buildtree"))],
        ..push(&["artifact"], artifact)
    };
    pusher(&server).push_blob(request).await.unwrap();
    pusher(&server)
        .push_directory(push_directory(&["source"], root))
        .await
        .unwrap();
    assert!(fetch(&server, &["artifact"]).await.is_ok());
    assert_eq!(fetch_directory(&server, "source").await.unwrap(), root);
    for lost in [artifact, loose, tree, tree_file, root, below, deep, file] {
        let stream = server.store.get(lost, ByteRange::ALL).await.unwrap();
        let content = collect(stream).await.unwrap();
        assert!(server.store.inner.remove(lost));
        assert_eq!(
            code(fetch(&server, &["artifact"]).await),
            Code::NotFound,
            "{lost}"
        );
        let source = fetch_directory(&server, "source").await;
        let in_source = [root, below, deep, file].contains(&lost);
        assert_eq!(source.is_err(), in_source, "{lost}");
        server.put(content).await;
        assert!(fetch(&server, &["artifact"]).await.is_ok(), "{lost}");
    }
    // The manifests themselves.
    let named = [artifact, loose, tree, tree_file, root, below, deep, file];
    for manifest in server.store.inner.digests() {
        if !named.contains(&manifest) {
            server.store.inner.remove(manifest);
        }
    }
    assert_eq!(code(fetch(&server, &["artifact"]).await), Code::NotFound);
    assert_eq!(
        code(fetch_directory(&server, "source").await),
        Code::NotFound
    );
}

#[tokio::test]
async fn a_read_that_fails_once_leaves_no_files_out_of_a_closure() {
    let server = Server::start().await;
    let file = server.put(sample(1, 100)).await;
    let root = server.put(directory(&[file], &[])).await;
    let request = PushBlobRequest {
        references_directories: vec![wire(root)],
        ..push(&["artifact"], server.put(sample(2, 300)).await)
    };
    server.store.fail_next_read();
    pusher(&server).push_blob(request).await.unwrap();
    assert!(server.store.inner.remove(file));
    assert_eq!(code(fetch(&server, &["artifact"]).await), Code::NotFound);
}

/// Retention may later drop the build tree alone, except for the blobs that the files also need.
#[tokio::test]
async fn a_manifest_says_which_part_of_an_artifact_a_blob_is_in() {
    let server = Server::start().await;
    let [shared, built, log] = [1, 2, 3].map(|seed| sample(seed, 100));
    let shared = server.put(shared).await;
    let built = server.put(built).await;
    let log = server.put(log).await;
    let files = server.put(directory(&[shared], &[])).await;
    let tree = server.put(directory(&[built], &[files])).await;
    let artifact = Artifact {
        files: Some(wire(files)),
        buildtree: Some(wire(tree)),
        logs: vec![artifact::LogFile {
            digest: Some(wire(log)),
        }],
        ..Artifact::default()
    };
    let artifact = server.put(artifact.encode_to_vec()).await;
    let request = PushBlobRequest {
        references_blobs: vec![wire(log)],
        references_directories: vec![wire(files), wire(tree)],
        ..push(&["artifact"], artifact)
    };
    pusher(&server).push_blob(request).await.unwrap();
    let refs = server.consensus.applied_refs(None, 2).await.unwrap();
    let manifest = refs[0].1.value.manifest.unwrap();
    let stream = server.store.get(manifest, ByteRange::ALL).await.unwrap();
    let manifest = collect(stream).await.unwrap();
    let all = ArtifactParts::all();
    for (parts, mut expected) in [
        (all, vec![artifact, log, files, shared, tree, built]),
        (
            all - ArtifactParts::BUILD_TREE,
            vec![artifact, log, files, shared],
        ),
        (ArtifactParts::LOGS, vec![log]),
        (ArtifactParts::OTHER, vec![artifact]),
    ] {
        expected.sort_unstable();
        assert_eq!(
            manifest::decode(&manifest, parts).unwrap(),
            expected,
            "{parts:?}"
        );
    }
}

#[tokio::test]
async fn an_incomplete_hit_gives_way_to_the_next_uri() {
    let server = Server::start().await;
    let gone = server.put(sample(1, 10)).await;
    let here = server.put(sample(2, 10)).await;
    pusher(&server)
        .push_blob(push(&["strong"], gone))
        .await
        .unwrap();
    pusher(&server)
        .push_blob(push(&["weak"], here))
        .await
        .unwrap();
    server.store.inner.remove(gone);
    let hit = fetch(&server, &["strong", "weak"]).await.unwrap();
    assert_eq!(hit.blob_digest, Some(wire(here)));
}

#[tokio::test]
async fn a_complete_closure_is_asked_for_once_in_a_while() {
    let server = Server::start().await;
    let digest = server.put(sample(1, 10)).await;
    pusher(&server)
        .push_blob(push(&["x"], digest))
        .await
        .unwrap();
    let before = server.store.questions();
    for _ in 0..5 {
        fetch(&server, &["x"]).await.unwrap();
    }
    assert_eq!(server.store.questions(), before + 1);
    // A new revision is another ref.
    pusher(&server)
        .push_blob(push(&["x"], digest))
        .await
        .unwrap();
    let before = server.store.questions();
    fetch(&server, &["x"]).await.unwrap();
    assert_eq!(server.store.questions(), before + 1);
}

#[tokio::test]
async fn a_closure_that_too_few_nodes_confirm_is_an_unconfirmed_miss() {
    let server = Server::start().await;
    let digest = server.put(sample(1, 10)).await;
    pusher(&server)
        .push_blob(push(&["x"], digest))
        .await
        .unwrap();
    server.store.lose_quorum(true);
    let reason = unconfirmed(fetch(&server, &["x"]).await);
    assert_eq!(reason.as_deref(), Some("unreadable"));
    assert_eq!(
        code(pusher(&server).push_blob(push(&["y"], digest)).await),
        Code::Unavailable
    );
    server.store.lose_quorum(false);
    assert!(fetch(&server, &["x"]).await.is_ok());
}

#[tokio::test]
async fn closures_are_bounded() {
    let config = ApiConfig {
        closure_digests: 10,
        closure_depth: 5,
        ..ApiConfig::default()
    };
    let server = Server::with(config, Settings::default()).await;
    let files: Vec<_> = (0..10u64).map(|n| Digest::of(&n.to_be_bytes())).collect();
    let wide = server.put(directory(&files, &[])).await;
    let mut deep = server.put(directory(&[files[0]], &[])).await;
    for _ in 0..5 {
        deep = server.put(directory(&[], &[deep])).await;
    }
    for digest in [wide, deep] {
        let rejected = pusher(&server)
            .push_directory(push_directory(&["x"], digest))
            .await
            .unwrap_err();
        assert_eq!(rejected.code(), Code::InvalidArgument);
        assert!(rejected.message().contains("api.closure_"), "{rejected}");
    }
}
