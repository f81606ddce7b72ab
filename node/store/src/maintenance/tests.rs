//! Protects: a write waits for little more than the space that it needs, and is not rejected once
//! that space has been freed.

use std::{collections::HashMap, sync::Arc, thread};

use weir_core::{
    Digest, Keyspace,
    blob::{Lease, Verified, put_blob},
    testing::{SimDisk, sample},
};

use super::evictor::Evictor;
use crate::{LocalStore, tests::small};

fn evictor(store: &LocalStore) -> Evictor {
    Evictor::new(
        small().segment_bytes,
        store.volume.clone(),
        store.clock.clone(),
        store.eviction.clone(),
        store.admission.clone(),
    )
}

/// Opens a store in which only the test triggers evictions.
fn open() -> Arc<LocalStore> {
    let store = LocalStore::open(small(), Arc::new(SimDisk::new())).unwrap();
    store.maintenance.stop();
    store
}

/// Stores blobs, and lets their leases expire.
async fn put_idle(store: &LocalStore, space: Keyspace, count: u64, len: usize) -> Vec<Digest> {
    let mut stored = Vec::new();
    for seed in 0..count {
        let blob = Verified::of_within(sample(seed, len), space);
        stored.push(put_blob(store, blob).await.unwrap());
    }
    store.clock.advance(2 * Lease::SHORT.seconds);
    stored
}

#[tokio::test]
async fn an_upload_does_not_wait_for_the_high_water_mark() {
    let store = open();
    put_idle(&store, Keyspace::SHARED, 40, 50_000).await;
    let mut evictor = evictor(&store);
    let volume = &store.volume;
    volume.add(volume.limit() - volume.used());
    let evicting = thread::spawn(move || evictor.free_for_upload(100));
    evicting.join().unwrap().unwrap();
    let freed = volume.limit() - volume.used();
    assert!((100..1_000_000).contains(&freed), "{freed}");
}

#[tokio::test]
async fn a_replica_is_not_declined_because_an_upload_took_its_space() {
    let store = open();
    let first = put_idle(&store, Keyspace::SHARED, 3, 50_000).await[0];
    let last = put_idle(&store, Keyspace::SHARED, 1, 2 << 20).await[0];
    let mut evictor = evictor(&store);
    let volume = &store.volume;
    volume.add(volume.high_water() - volume.used());
    // Holding this lock blocks the eviction before its last step.
    let name = store.names.lock(&last);
    let now = store.clock.now();
    let evicting = thread::spawn(move || evictor.free_for_replica(1 << 20, now));
    while store.index.contains(&first) && !evicting.is_finished() {
        thread::yield_now();
    }
    volume.add(2 << 20);
    drop(name);
    evicting.join().unwrap().unwrap();
}

#[tokio::test]
async fn an_instance_that_is_within_its_share_again_is_not_refused() {
    let store = open();
    put_idle(&store, Keyspace::of_namespace(7), 1, 2 << 20).await;
    store.set_shares(HashMap::from([(7, 1)]));
    // Uploads of other instances have taken more space than this instance can free.
    let volume = &store.volume;
    volume.add(volume.limit() - volume.used());
    evictor(&store).free_from_shares(100).unwrap();
    assert_eq!(store.report().blobs, 0);
}
