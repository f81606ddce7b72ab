//! Tests that a purge erases exactly the chunks that no other blob uses, and that no
//! acknowledged upload depends on such a chunk.

use std::{collections::BTreeMap, sync::Arc};

use tokio::sync::watch;
use weir_core::{
    ClusterId, DigestFunction, Keyspace, NodeId,
    blob::{BlobStore, Lease, Put, put_blob, put_bytes},
    testing::sample,
};
use weir_metadata::{ClusterState, ClusterVersion, Command, apply};

use super::*;
use crate::{
    chunking::{Chunked, ChunkingConfig, MAX_CHUNK_BYTES},
    gateway::tests::network::Network,
};

fn network() -> Network {
    Network::new(&["a", "b", "c"])
}

/// Stores the list of a blob with one chunk for each letter of `name`, but not the chunks.
async fn store(network: &Network, name: &str, space: Keyspace, is_partial: bool) -> ChunkList {
    let chunks = name.bytes().map(|byte| Digest::of_within(&[byte], space));
    let blob = Digest::of_within(name.as_bytes(), space);
    let (list, parts) = ChunkList::encode(blob.into(), chunks.collect(), is_partial);
    for part in parts {
        let part = put_blob(network.gateway(1), part).await.unwrap();
        network.held_by(part, 3).await;
    }
    list
}

async fn store_shared(network: &Network, name: &str) -> ChunkList {
    store(network, name, Keyspace::SHARED, false).await
}

fn named(blobs: &[Digest]) -> BTreeSet<ContentHash> {
    blobs.iter().map(|blob| ContentHash(blob.hash)).collect()
}

async fn survey_of(network: &Network, blobs: &[Digest]) -> Result<ChunkSurvey, Error> {
    survey(
        network.gateway(1),
        &named(blobs),
        &BlobPurges::default(),
        BTreeSet::new(),
    )
    .await
}

/// Returns the letters whose chunks the survey would erase.
fn letters(survey: &ChunkSurvey, function: DigestFunction) -> String {
    let is_erased = |character: &char| survey.erased.contains(&function.hash(&[*character as u8]));
    ('a'..='z').filter(is_erased).collect()
}

#[tokio::test]
async fn only_complete_lists_keep_chunks_and_those_of_every_namespace_do() {
    let network = network();
    let purged = store_shared(&network, "abcdea").await;
    let nightly = store_shared(&network, "aax").await;
    let isolated = store(&network, "abz", Keyspace::of_namespace(7), false).await;
    store(&network, "cd", Keyspace::SHARED, true).await;
    let blake3 = Keyspace::SHARED.hashed_by(DigestFunction::Blake3);
    let alias = store(&network, "abcdea", blake3, false).await;

    let found = survey_of(&network, &[purged.blob(), alias.blob()])
        .await
        .unwrap();
    assert_eq!(letters(&found, DigestFunction::Sha256), "cde");
    assert_eq!(letters(&found, DigestFunction::Blake3), "abcde");
    assert!(found.erased.contains(&purged.table().hash));
    assert_eq!(
        (
            found.exclusive_chunks,
            found.shared_chunks,
            found.erased.len()
        ),
        (8, 2, 10)
    );
    assert_eq!(found.sharing, [(isolated.blob(), 2), (nightly.blob(), 1)]);
    assert!(found.incomplete.is_empty());
}

#[tokio::test]
async fn blobs_that_are_purged_together_or_in_turn_lose_what_they_share() {
    let network = network();
    let first = store_shared(&network, "ab").await.blob();
    let second = store_shared(&network, "bc").await.blob();
    let together = survey_of(&network, &[first, second]).await.unwrap();
    assert_eq!(letters(&together, DigestFunction::Sha256), "abc");

    let mut purges = BlobPurges::default();
    purges.add(&named(&[first]), 0).unwrap();
    let in_turn = survey(
        network.gateway(1),
        &named(&[second]),
        &purges,
        BTreeSet::new(),
    )
    .await;
    assert_eq!(letters(&in_turn.unwrap(), DigestFunction::Sha256), "bc");
}

#[tokio::test]
async fn a_survey_names_the_blobs_that_have_a_purged_blob_as_a_chunk() {
    let network = network();
    let containing = store_shared(&network, "ab").await.blob();
    store_shared(&network, "bc").await;
    let found = survey_of(&network, &[Digest::of(b"a")]).await.unwrap();
    assert_eq!(found.incomplete, [(containing, 1)]);
    assert!(found.erased.is_empty());
}

#[tokio::test]
async fn a_survey_tolerates_an_evicted_table_and_fewer_silent_nodes_than_a_write_quorum() {
    let network = network();
    let purged = store_shared(&network, "abc").await.blob();
    store_shared(&network, "ax").await;
    let evicted = store_shared(&network, "by").await.table();
    for store in network.stores.values() {
        store.remove(evicted);
    }
    network.down(NodeId(3));
    let found = survey_of(&network, &[purged]).await.unwrap();
    assert_eq!(letters(&found, DigestFunction::Sha256), "bc");
    network.down(NodeId(2));
    let failed = survey_of(&network, &[purged]).await;
    assert!(matches!(failed, Err(Error::NoQuorum(_))), "{failed:?}");
}

#[tokio::test]
async fn a_list_includes_the_earlier_one() {
    let network = network();
    let blobs = network.gateway(1);
    let first = erasure_list::store(blobs, &[[2; 32]].into(), None)
        .await
        .unwrap();
    let second = erasure_list::store(blobs, &[[1; 32]].into(), Some(first)).await;
    let bytes = blobs.peek_whole(second.unwrap()).await.unwrap();
    assert_eq!(bytes, [[1_u8; 32], [2; 32]].concat());
    assert_eq!(erasure_list::decode(&bytes), [[1; 32], [2; 32]].into());
}

/// Returns a gateway that chunks every eligible blob, and a function that applies a command to its
/// state.
fn gateway(network: &Network) -> (Chunked, impl Fn(Command)) {
    let (sender, receiver) = watch::channel(Arc::new(ClusterState {
        cluster: Some(ClusterId(1)),
        version: ClusterVersion::NEWEST,
        ..ClusterState::clone(&network.state)
    }));
    let config = ChunkingConfig {
        above_bytes: Some(MAX_CHUNK_BYTES),
        ..ChunkingConfig::default()
    };
    let run = move |command: Command| {
        sender.send_modify(|state| {
            apply(Arc::make_mut(state), &BTreeMap::new(), 1, command).unwrap();
        });
    };
    let inner = Arc::new(network.gateway(1).clone());
    (Chunked::new(inner, receiver, config), run)
}

#[tokio::test]
async fn an_upload_that_a_search_overtakes_is_stored_whole() {
    let network = network();
    let (gateway, run) = gateway(&network);
    let bytes = sample(1, 3 << 19);
    let blob = Digest::of(&bytes);
    let Put::Upload(mut upload) = gateway.put(blob).await.unwrap() else {
        panic!("{blob} is present");
    };
    upload.write(bytes).await.unwrap();
    run(Command::BeginChunkSearch);
    upload.commit().await.unwrap();
    network.held_by(blob, 3).await;
    assert!(network.holders(ListRecord::key(blob)).is_empty());
}

#[tokio::test]
async fn the_upload_of_a_blob_with_a_purged_chunk_succeeds_and_the_blob_stays_a_miss() {
    let network = network();
    let (gateway, run) = gateway(&network);
    let bytes = sample(2, 3 << 19);
    let blob = put_bytes(&gateway, bytes.clone()).await.unwrap();
    let chunk = gateway.stored_as(&[blob]).await.unwrap()[&blob].chunks()[1];
    network.held_by(chunk, 3).await;
    let hashes = named(&[chunk]);
    run(Command::PurgeBlob { hashes, at: 0 });
    for store in network.stores.values() {
        store.remove(chunk);
    }

    put_bytes(&gateway, bytes).await.unwrap();
    assert_eq!(
        gateway.find_missing(&[blob], Lease::SHORT).await.unwrap(),
        [0]
    );
    assert_eq!(gateway.purged_chunk_of(&[blob]).await.unwrap(), Some(chunk));
}
