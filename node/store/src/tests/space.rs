//! Protects: a store starts on a volume of any size, and reports the real cause when it has no free
//! space.

use std::{path::Path, sync::Arc};

use weir_core::{
    Error,
    blob::{BlobStore, Lease, put_bytes},
    disk::Disk,
    testing::{Keep, SimDisk, sample},
};

use super::small;
use crate::{Capacity, LocalStore, StoreConfig};

/// Uploads blobs until one is rejected, and returns the error message.
async fn fill(store: &LocalStore, first_seed: u64) -> String {
    for seed in first_seed..first_seed + 1_000 {
        if let Err(error) = put_bytes(store, sample(seed, 20_000)).await {
            assert_eq!(store.report().volume.why, error.to_string());
            return error.to_string();
        }
    }
    panic!("the store never fills");
}

#[tokio::test]
async fn a_share_of_a_volume_of_any_size_is_accepted() {
    const TIB: u64 = 1 << 40;
    let share = |volume| Capacity::default().on(volume);
    for (volume, capacity) in [
        (20 << 20, share(20 << 20)),
        (30 * TIB, share(30 * TIB)),
        (u64::MAX, 1_024 * TIB),
    ] {
        let disk = SimDisk::new();
        disk.set_capacity(volume);
        let store = LocalStore::open(StoreConfig::default(), Arc::new(disk)).unwrap();
        assert_eq!(store.report().capacity_bytes, capacity);
        assert!(StoreConfig::default().largest_blob_bytes(volume) > 2 << 20);
        put_bytes(&*store, sample(1, 2 << 20)).await.unwrap();
    }
}

#[tokio::test]
async fn a_disk_that_another_program_filled_is_named_as_the_cause() {
    let disk = SimDisk::new();
    disk.set_capacity(16 << 20);
    let config = StoreConfig {
        capacity: Capacity::default(),
        ..small()
    };
    let store = LocalStore::open(config, Arc::new(disk.clone())).unwrap();
    let other = disk.create(Path::new("other.log")).unwrap();
    other.allocate(15 << 20).unwrap();
    let reason = fill(&store, 0).await;
    assert!(reason.starts_with("no space on the disk"), "{reason}");
    assert!(reason.contains("other files take 15"), "{reason}");
    assert!(
        !reason.contains("lease") && !reason.contains("capacity"),
        "{reason}"
    );
}

/// P6: a granted lease stays valid, even if the setting changes.
#[tokio::test]
async fn a_full_store_says_when_a_shorter_lease_takes_effect() {
    let config = StoreConfig {
        capacity: Capacity::Bytes(1 << 20),
        ..small()
    };
    let store = LocalStore::open(config, Arc::new(SimDisk::new())).unwrap();
    fill(&store, 0).await;
    store.set_lease(Lease::of(5));
    store.clock.advance(3_600 + 1_200);
    let reason = fill(&store, 1_000).await;
    // The leases were granted for 3 h, plus the extra quarter.
    assert!(reason.contains("the next ends in 2h 2"), "{reason}");
    store.clock.advance(2 * 3_600 + 1_800);
    put_bytes(&*store, sample(2_000, 20_000)).await.unwrap();
}

#[tokio::test]
async fn a_disk_that_is_too_full_to_truncate_only_rejects_uploads() {
    // The first size fits into the active segment, and the second needs it sealed.
    for len in [9_000, 60_000] {
        let disk = SimDisk::new();
        disk.copy_on_write();
        let store = LocalStore::open(small(), Arc::new(disk.clone())).unwrap();
        let mut stored = vec![put_bytes(&*store, sample(1, 20_000)).await.unwrap()];
        disk.set_full(true);
        for seed in [2, 3] {
            let rejected = put_bytes(&*store, sample(seed, len)).await;
            assert!(matches!(rejected, Err(Error::Exhausted(_))), "{rejected:?}");
        }
        let crash = || disk.after_power_cut(disk.operations(), Keep::Everything);
        let while_full = crash();
        disk.set_full(false);
        for len in [100, 60_000] {
            stored.push(put_bytes(&*store, sample(4, len)).await.unwrap());
        }
        for (disk, stored) in [(while_full, &stored[..1]), (crash(), &stored[..])] {
            let store = LocalStore::open(small(), Arc::new(disk)).unwrap();
            assert!(store.get_batch(stored).await.iter().all(Result::is_ok));
            assert_eq!(store.report().blobs, stored.len() as u64);
            assert_eq!(store.scrub_report().damaged, 0);
        }
    }
}
