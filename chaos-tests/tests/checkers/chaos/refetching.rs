//! Protects: a run detects a node that fetches blobs which it already had.

use serde_json::json;
use weir_chaos_tests::chaos::run::step_checks::Snapshot;

fn snapshot(term: u64, bytes: u64, fetched: u64) -> Snapshot {
    let repair = json!({"fetched_bytes": fetched});
    let node = json!({"name": "n1", "bytes": bytes, "repair": repair});
    Snapshot::of(&json!({"term": term, "nodes": [node]})).unwrap()
}

#[test]
fn fetching_data_that_a_node_already_had_is_detected() {
    let before = snapshot(1, 10 << 20, 5 << 20);
    assert_eq!(
        snapshot(1, 12 << 20, 3 << 20).fetched_again(&before).len(),
        0
    );
    assert_eq!(
        snapshot(1, 12 << 20, 8 << 20).fetched_again(&before).len(),
        1
    );
    // The node has evicted blobs in the meantime.
    assert_eq!(snapshot(1, 9 << 20, 0).fetched_again(&before).len(), 0);
    let node = json!({"name": "n1", "bytes": 1, "uncompressed_bytes": 12 << 20,
        "repair": {"fetched_bytes": 3 << 20}});
    let compressed = Snapshot::of(&json!({"term": 1, "nodes": [node]})).unwrap();
    assert_eq!(compressed.fetched_again(&before).len(), 0);
    assert!(Snapshot::of(&json!({"nodes": []})).is_err());
}
