//! Protects: a purge removes exactly the refs that contain the blob, spares pins unless told
//! otherwise, and says what it could not check.

use futures::StreamExt;
use tonic::{Code, Status};
use weir_core::{Digest, DigestFunction, Keyspace, NodeId, blob::put_bytes};
use weir_metadata::{
    Command, ContentHash, Pin, RefKey, RefKind, RefValue, Response,
    consensus::Consensus,
    refs::manifest::{self, ArtifactParts},
    testing::commands::{pin_refs, set_refs},
};
use weir_proto::cluster::{BlobHashes, PurgeBlobsRequest, purge_blobs_response::Event};

use super::{Cluster, NOT_NOW, assert_rejected};

const SECRET: &[u8] = b"secret";

fn named(content: &[u8]) -> Vec<BlobHashes> {
    let hashes = vec![Digest::of(content).hash_hex()];
    let size = Some(content.len() as u64);
    vec![BlobHashes {
        hashes,
        size,
        ..BlobHashes::default()
    }]
}

/// Pushes a ref that contains a blob, with its manifest on one node.
async fn push(cluster: &Cluster, uri: &str, content: &[u8], node: u64) -> Vec<(RefKey, u64)> {
    let closure = vec![
        (Digest::of(content), ArtifactParts::BUILD_TREE),
        (Digest::of(uri.as_bytes()), ArtifactParts::OTHER),
    ];
    let manifest = manifest::encode(Keyspace::SHARED, closure).into();
    let value = RefValue {
        digest: Digest::of(uri.as_bytes()),
        manifest: Some(
            put_bytes(&cluster.stores[&NodeId(node)], manifest)
                .await
                .unwrap(),
        ),
        index_only: false,
        expire_at: None,
        pushed_at: 1,
        pushed_by: "ci".into(),
    };
    let key = RefKey::new(RefKind::Blob, "", uri, Vec::new());
    let keys = vec![key.clone()];
    match cluster.consensus.propose(set_refs(keys, value)).await {
        Ok(Response::Done { revision }) => vec![(key, revision)],
        other => panic!("{other:?}"),
    }
}

async fn pin(cluster: &Cluster, refs: Vec<(RefKey, u64)>, until: Option<u64>) {
    let pin = Some(Pin {
        until,
        note: String::new(),
    });
    cluster
        .consensus
        .propose(pin_refs(refs, pin))
        .await
        .unwrap();
}

/// Purges the secret, and returns a line for each event about refs or chunks.
async fn purge(
    cluster: &Cluster,
    confirmed: bool,
    include_pinned: bool,
) -> Result<Vec<String>, Status> {
    let request = PurgeBlobsRequest {
        blobs: named(SECRET),
        confirmed,
        include_pinned,
    };
    let mut events = cluster
        .admin
        .purges
        .purge_blobs(request, "a test".into())
        .await?;
    let mut lines = Vec::new();
    while let Some(event) = events.next().await {
        lines.push(match event?.event.unwrap() {
            Event::Containing(row) => format!("contains {}", row.uri),
            Event::Removed(row) => format!("removed {}", row.uri),
            Event::Unchecked(row) => format!("unchecked {}", row.uri),
            Event::Chunks(chunks) => format!("{chunks:?}"),
            Event::Blob(_) | Event::SearchedRefs(_) => continue,
        });
    }
    Ok(lines)
}

async fn uris(cluster: &Cluster) -> Vec<String> {
    let refs = cluster.consensus.applied_refs(None, 100).await.unwrap();
    refs.into_iter().map(|(key, _)| key.uri).collect()
}

#[tokio::test]
async fn refs_that_contain_the_blob_are_removed_and_pinned_ones_need_a_flag() {
    let cluster = Cluster::of(1, 1, 1);
    put_bytes(&cluster.stores[&NodeId(1)], SECRET.into())
        .await
        .unwrap();
    push(&cluster, "clean", b"other", 1).await;
    push(&cluster, "leaky", SECRET, 1).await;
    pin(&cluster, push(&cluster, "pinned", SECRET, 1).await, None).await;
    pin(
        &cluster,
        push(&cluster, "was-pinned", SECRET, 1).await,
        Some(1),
    )
    .await;
    let trim = Command::TrimRefs {
        refs: push(&cluster, "trimmed", SECRET, 1).await,
        parts: ArtifactParts::BUILD_TREE,
        unless_pinned_at: None,
    };
    cluster.consensus.propose(trim).await.unwrap();

    let lines = purge(&cluster, false, false).await.unwrap();
    assert_eq!(
        lines,
        ["contains leaky", "contains pinned", "contains was-pinned"]
    );
    assert_rejected(
        purge(&cluster, true, false).await,
        NOT_NOW,
        "1 pinned ref contains",
    );
    assert!(cluster.state().blob_purges.is_empty());
    assert_eq!(uris(&cluster).await.len(), 5);

    let lines = purge(&cluster, true, true).await.unwrap();
    assert_eq!(
        lines,
        ["removed leaky", "removed pinned", "removed was-pinned"]
    );
    assert_eq!(uris(&cluster).await, ["clean", "trimmed"]);
    let blake3 = ContentHash(DigestFunction::Blake3.hash(SECRET));
    assert!(cluster.state().blob_purges.contains(&blake3.0));

    cluster
        .admin
        .purges
        .lift_purges(&named(SECRET))
        .await
        .unwrap();
    assert!(cluster.state().blob_purges.is_empty());
    assert_rejected(
        cluster.admin.purges.lift_purges(&named(SECRET)).await,
        NOT_NOW,
        "is not purged",
    );
}

#[tokio::test]
async fn a_node_that_is_down_leaves_refs_unchecked_and_its_erasure_pending() {
    let cluster = Cluster::of(2, 2, 1);
    let refs = push(&cluster, "elsewhere", SECRET, 2).await;
    pin(&cluster, refs, None).await;
    cluster.down(2);
    assert_rejected(
        purge(&cluster, true, false).await,
        NOT_NOW,
        "cannot be checked",
    );
    assert_eq!(
        purge(&cluster, true, true).await.unwrap(),
        ["unchecked elsewhere"]
    );
    let erased = Command::BlobsErased {
        id: NodeId(1),
        number: 1,
    };
    cluster.consensus.propose(erased).await.unwrap();
    cluster.consensus.set_quorum(false);
    let list = cluster.admin.purges.list_purges().await;
    assert!(list.unconfirmed);
    assert_eq!((list.nodes[0].erased, list.nodes[1].erased), (1, 0));
    assert!(list.nodes[1].obstacle.contains("unreachable"), "{list:?}");
}

#[tokio::test]
async fn a_blob_that_may_be_chunked_is_not_purged_while_a_write_quorum_of_nodes_is_down() {
    let cluster = Cluster::of(2, 2, 1);
    cluster.down(2);
    let mut blobs = named(SECRET);
    blobs[0].size = None;
    let request = PurgeBlobsRequest {
        blobs,
        confirmed: true,
        include_pinned: true,
    };
    let events = cluster
        .admin
        .purges
        .purge_blobs(request, String::new())
        .await;
    let mut events: Vec<_> = events.unwrap().collect().await;
    assert_rejected(
        events.pop().unwrap(),
        Code::Unavailable,
        "nothing was purged",
    );

    // The node may also fail between the two searches.
    let hashes = [ContentHash(Digest::of(SECRET).hash)].into();
    let search = cluster.admin.purges.chunk_search();
    assert!(
        search
            .purge(&[hashes], &Default::default(), 1)
            .await
            .is_err()
    );
    let state = cluster.state();
    assert!(state.blob_purges.is_empty() && !state.blob_purges.suspends_chunking());
}

#[tokio::test]
async fn requests_without_a_valid_blob_are_rejected() {
    let cluster = Cluster::of(1, 1, 1);
    let malformed = vec![BlobHashes {
        hashes: vec!["abc".into()],
        ..BlobHashes::default()
    }];
    for (blobs, code) in [
        (Vec::new(), Code::InvalidArgument),
        (vec![BlobHashes::default()], Code::InvalidArgument),
        (malformed, Code::InvalidArgument),
        ([named(SECRET), named(b"")].concat(), NOT_NOW),
    ] {
        let request = PurgeBlobsRequest {
            blobs,
            confirmed: true,
            include_pinned: true,
        };
        assert_rejected(
            cluster
                .admin
                .purges
                .purge_blobs(request, String::new())
                .await
                .map(drop),
            code,
            "",
        );
    }
    assert!(cluster.state().blob_purges.is_empty());
}
