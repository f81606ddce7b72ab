//! Protects: a store does not claim to know leases that it could not write.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use weir_cluster::{
    blob::{BlobStore, Lease, put_bytes},
    testing::{SimDisk, sample},
};

use super::small;
use crate::store::{Durability, LocalStore, StoreConfig, leases::marker};

#[tokio::test]
async fn the_marker_goes_when_queued_leases_find_no_room() {
    let config = StoreConfig {
        durability: Durability::Os,
        ..small()
    };
    let disk = SimDisk::new();
    let store = LocalStore::open(config, Arc::new(disk.clone())).unwrap();
    store.core.maintenance.stop();
    let kept = [put_bytes(&*store, sample(1, 100)).await.unwrap()];
    assert!(marker::read(&disk).unwrap().is_some());
    disk.set_full(true);
    store.find_missing(&kept, Lease::kept(1)).await.unwrap();
    // The journal writes on a thread of its own.
    let begun = Instant::now();
    while marker::read(&disk).unwrap().is_some() {
        assert!(begun.elapsed() < Duration::from_secs(20), "it stays");
        store.core.write_queued_leases();
        std::thread::yield_now();
    }
}
