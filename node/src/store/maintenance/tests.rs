//! Protects: a write waits for little more than its own room, and is not refused once that
//! is made.

use std::{sync::Arc, thread};

use weir_cluster::{
    Digest, Keyspace,
    blob::{Lease, Verified, put_blob},
    testing::{SimDisk, sample},
};

use super::evictor::Evictor;
use crate::store::{LocalStore, tests::small};

/// A store in which the test alone evicts.
fn open() -> Arc<LocalStore> {
    let store = LocalStore::open(small(), Arc::new(SimDisk::new())).unwrap();
    store.core.maintenance.stop();
    store
}

/// Puts blobs, and lets their leases end.
async fn put_idle(store: &LocalStore, space: Keyspace, count: u64, len: usize) -> Vec<Digest> {
    let mut stored = Vec::new();
    for seed in 0..count {
        let blob = Verified::of_within(sample(seed, len), space);
        stored.push(put_blob(store, blob).await.unwrap());
    }
    store.core.clock.advance(2 * Lease::SHORT.seconds);
    stored
}

#[tokio::test]
async fn an_upload_does_not_wait_for_the_high_water_mark() {
    let store = open();
    put_idle(&store, Keyspace::SHARED, 40, 50_000).await;
    let (core, volume) = (store.core.clone(), &store.core.volume);
    volume.add(volume.limit() - volume.used());
    let evicting = thread::spawn(move || Evictor::new(&core).free_for_upload(100));
    evicting.join().unwrap().unwrap();
    let freed = volume.limit() - volume.used();
    assert!((100..1_000_000).contains(&freed), "{freed}");
}
