//! Protects: the newest result of an action is found however the store was opened, and the store
//! remembers which results it has evicted.

use std::{path::Path, sync::Arc};

use bytes::{BufMut, Bytes, BytesMut};
use weir_core::{
    Keyspace,
    blob::{BlobStore, Inventory, Verified},
    disk::Disk,
    testing::SimDisk,
    types::key::ActionKey,
};
use weir_metadata::action_records::ResultEvent;

use super::{LEASE_OVER, small};
use crate::LocalStore;

const ACTIONS: u8 = 20;
const VERSIONS: u32 = 5;

fn record(space: Keyspace, action: ActionKey, version: u32) -> Verified {
    let mut bytes = BytesMut::new();
    bytes.put_slice(&action.0);
    bytes.put_u32(version);
    // Up to 40 kB.
    bytes.put_bytes(7, usize::from(action.0[0]) * 2_000);
    Verified::of_within(bytes.freeze(), space)
}

async fn newest(store: &LocalStore, space: Keyspace, action: ActionKey) -> Option<Bytes> {
    let newest = store.newest_result(space, action).await.unwrap();
    newest.map(Verified::into_bytes)
}

#[tokio::test]
async fn evicted_results_are_remembered() {
    let store = LocalStore::open(small(), Arc::new(SimDisk::new())).unwrap();
    let space = Keyspace::SHARED.results();
    let actions: Vec<_> = (1..=ACTIONS)
        .map(|number| ActionKey([number; 16]))
        .collect();
    let records = actions.iter().map(|action| record(space, *action, 1));
    store.put_batch(records.collect()).await;
    store.clock.advance(LEASE_OVER);
    store.evict(u64::MAX);
    let mut gone = 0;
    for action in actions {
        let is_there = newest(&store, space, action).await.is_some();
        let events = store.result_events().of(action);
        let is_remembered = matches!(events[..], [ResultEvent { refused: None, .. }]);
        assert_eq!(is_remembered, !is_there, "{events:?}");
        gone += u8::from(is_remembered);
    }
    assert!(gone > 0);
}

mod slow {
    use super::*;

    #[tokio::test]
    #[ignore = "slow"]
    async fn the_newest_result_is_found_after_any_start() {
        let disk = SimDisk::new();
        let open = || LocalStore::open(small(), Arc::new(disk.clone())).unwrap();
        let spaces = [Keyspace::SHARED, Keyspace::of_namespace(7)].map(Keyspace::results);
        let actions = (1..=ACTIONS).map(|number| ActionKey([number; 16]));
        let actions: Vec<_> = actions.collect();
        let check = async |store: &LocalStore| {
            for action in &actions {
                for space in spaces {
                    let expected = record(space, *action, VERSIONS + space.namespace).into_bytes();
                    assert_eq!(newest(store, space, *action).await, Some(expected));
                }
            }
            let other = ActionKey([ACTIONS + 1; 16]);
            assert_eq!(newest(store, spaces[0], other).await, None);
        };

        let store = open();
        // Store the versions in reverse, so that the newest does not arrive last.
        for version in (1..=VERSIONS).rev() {
            let of_version = |action: &ActionKey| {
                spaces.map(|space| record(space, *action, version + space.namespace))
            };
            let records = actions.iter().flat_map(of_version);
            let stored = store.put_batch(records.collect()).await;
            assert!(stored.iter().all(Result::is_ok));
            if version == 3 {
                store.write_checkpoint();
            }
        }
        check(&store).await;
        // Simulate a crash, with some records written after the checkpoint.
        drop(store);
        let store = open();
        check(&store).await;
        store.close();
        drop(store);
        check(&open()).await;
        disk.remove(Path::new("index.checkpoint")).unwrap();
        check(&open()).await;
    }
}
