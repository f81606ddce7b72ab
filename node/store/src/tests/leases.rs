//! Protects: a store does not claim to know leases that it could not write.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use weir_core::{
    Digest,
    blob::{BlobStore, Lease, put_bytes},
    testing::{Keep, SimDisk, sample},
};

use super::small;
use crate::{Durability, LocalStore, StoreConfig, lease_state::LeaseState, leases::marker};

#[tokio::test]
async fn the_marker_goes_when_queued_leases_find_no_space() {
    let disk = SimDisk::new();
    let store = LocalStore::open(os(), Arc::new(disk.clone())).unwrap();
    store.maintenance.stop();
    let kept = [put_bytes(&*store, sample(1, 100)).await.unwrap()];
    assert!(marker::read(&disk).unwrap().is_some());
    disk.set_full(true);
    store.find_missing(&kept, Lease::of(1 << 20)).await.unwrap();
    // The journal writes on a thread of its own.
    let begun = Instant::now();
    while marker::read(&disk).unwrap().is_some() {
        assert!(begun.elapsed() < Duration::from_secs(20), "it stays");
        store.leases.write_queued();
        std::thread::yield_now();
    }
}

fn os() -> StoreConfig {
    StoreConfig {
        durability: Durability::Os,
        ..small()
    }
}

/// Returns the lease state that a blob would have after a power cut now.
fn after_cut(disk: &SimDisk, digest: &Digest) -> LeaseState {
    let cut = disk.after_power_cut(disk.operations(), Keep::Everything);
    let store = LocalStore::open(os(), Arc::new(cut)).unwrap();
    store.index.lease_state(digest).unwrap()
}

#[tokio::test]
async fn a_mark_is_written_before_it_is_confirmed_whatever_the_durability() {
    let disk = SimDisk::new();
    let store = LocalStore::open(os(), Arc::new(disk.clone())).unwrap();
    store.maintenance.stop();
    let kept = put_bytes(&*store, sample(1, 100)).await.unwrap();
    store.find_missing(&[kept], Lease::kept(3)).await.unwrap();
    assert_eq!(after_cut(&disk, &kept).pass, 3);
}

#[tokio::test]
async fn queued_leases_wait_for_space_in_the_journal() {
    let disk = SimDisk::new();
    let store = LocalStore::open(os(), Arc::new(disk.clone())).unwrap();
    store.maintenance.stop();
    let leased = put_bytes(&*store, sample(1, 100)).await.unwrap();
    let lease = Lease::of(1 << 20);
    disk.set_frozen(true);
    store.leases.fill_journal_queue();
    let found = store.find_missing(&[leased], lease).await;
    store.leases.write_queued();
    disk.set_frozen(false);
    assert!(found.unwrap().is_empty());
    let granted = store.index.lease_state(&leased).unwrap().lease_end;
    let begun = Instant::now();
    while after_cut(&disk, &leased).lease_end < granted {
        assert!(begun.elapsed() < Duration::from_secs(20), "it is lost");
        store.leases.write_queued();
    }
}
