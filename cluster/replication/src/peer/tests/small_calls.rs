//! Tests that small calls share requests with each other, and do not share a connection with large
//! ones.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use bytes::Bytes;
use futures::future::join_all;
use prost::Message;
use weir_core::{Keyspace, blob::Inventory, types::key::ActionKey};
use weir_proto::cluster::{NewestResultRequest, NewestResultResponse};

use super::*;
use crate::peer::dial::Dial;

/// Looks up ten actions on a peer concurrently, and returns the number of calls. Every second
/// action has a record of `record_bytes` bytes.
async fn calls_for_results(record_bytes: usize) -> u64 {
    let (nodes, _states) = start().await;
    let space = Keyspace::SHARED.results();
    let record = |key: u8| {
        let record = || Verified::of_within(vec![key; record_bytes].into(), space);
        key.is_multiple_of(2).then(record)
    };
    let records = (0..10).filter_map(record).collect();
    nodes[&2].store.put_batch(records).await;
    let peers = &nodes[&1].peers;
    let look_up = |key| peers.newest_result(NodeId(2), Epoch(1), space, ActionKey([key; 16]));
    for (key, found) in (0..).zip(join_all((0..10).map(look_up)).await) {
        let digest = |record: Verified| record.digest();
        assert_eq!(found.unwrap().map(digest), record(key).map(digest));
    }
    nodes[&2].served.requests()
}

#[tokio::test]
async fn concurrent_lookups_of_results_share_a_call() {
    assert_eq!(calls_for_results(100).await, 1);
}

/// A large first record fills the response, which then looks like that of an earlier release.
#[tokio::test]
async fn results_that_a_response_leaves_out_are_requested_again() {
    assert_eq!(calls_for_results(200 << 10).await, 10);
}

#[tokio::test]
async fn proposals_share_a_call_and_replace_only_earlier_versions() {
    let (nodes, _states) = start().await;
    let space = Keyspace::SHARED.results();
    let record = |key: u8, version: u32, text: &str| {
        let bytes = [&[key; 16][..], &version.to_be_bytes(), text.as_bytes()].concat();
        Verified::of_within(bytes.into(), space)
    };
    let store = &nodes[&2].store;
    store
        .put_batch((1..=3).map(|key| record(key, key.into(), "old")).collect())
        .await;
    let peers = &nodes[&1].peers;
    let propose = |key| {
        peers.propose_result(
            NodeId(2),
            Epoch(1),
            ActionKey([key; 16]),
            record(key, 2, "new"),
        )
    };
    for (key, found) in (0..).zip(join_all((0..=3).map(propose)).await) {
        let expected = match key {
            0 | 1 => record(key, 2, "new").digest(),
            _ => record(key, key.into(), "old").digest(),
        };
        assert_eq!(found.unwrap().unwrap().digest(), expected);
        let stored = store.newest_result(space, ActionKey([key; 16])).await;
        assert_eq!(stored.unwrap().unwrap().digest(), expected);
    }
    assert_eq!(nodes[&2].served.requests(), 1);
}

#[test]
fn further_results_are_appended_to_the_messages_of_earlier_releases() {
    let bytes = |byte| Bytes::from(vec![byte]);
    let request = NewestResultRequest {
        keyspace: bytes(7),
        action: bytes(8),
        epoch: 1,
        further_actions: vec![bytes(9)],
        ..NewestResultRequest::default()
    };
    assert_eq!(
        request.encode_to_vec(),
        [10, 1, 7, 18, 1, 8, 24, 1, 34, 1, 9]
    );
    let response = NewestResultResponse {
        record: bytes(7),
        further_records: vec![Bytes::new(), bytes(8)],
        accepted: Vec::new(),
    };
    assert_eq!(response.encode_to_vec(), [10, 1, 7, 18, 0, 18, 1, 8]);
}

#[tokio::test]
async fn small_blobs_have_a_connection_of_their_own() {
    let (_nodes, states) = start().await;
    let opened = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&opened);
    let dial: Dial = Arc::new(move |address| {
        counter.fetch_add(1, Relaxed);
        plain()(address)
    });
    let store = GrpcPeers::new(NodeId(1), states.subscribe(), dial).store(NodeId(2), Epoch(1));
    for (bytes, connections) in [(1 << 10, 1), (200 << 10, 3)] {
        let blob = Verified::of(sample(1, bytes));
        let digest = blob.digest();
        store.put_batch(vec![blob]).await.remove(0).unwrap();
        store.get_batch(&[digest]).await.remove(0).unwrap();
        let stream = store.get(digest, ByteRange::ALL).await.unwrap();
        assert_eq!(collect(stream).await.unwrap().len() as u64, digest.size);
        assert_eq!(opened.load(Relaxed), connections, "after {bytes} bytes");
    }
}
