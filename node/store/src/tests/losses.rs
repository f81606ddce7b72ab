//! Protects: a start that may have lost a blob says so until that has been checked, and a repair
//! removes all damage without changing what else the store knows.

use std::{path::Path, sync::Arc};

use weir_core::{
    Digest, Error,
    blob::{BlobStore, Lease, Verified, put_bytes},
    disk::Disk,
    testing::{Keep, SimDisk, sample},
};

use super::{LEASE_OVER, small};
use crate::{
    Capacity, LocalStore, StoreConfig, files, fsck, layout::checkpoint, leases::marker, segments,
};

/// Changes a stopped store, whose large blob is given.
type Fault = fn(&SimDisk, &Digest);

/// Faults that lose blobs, and that a start notices.
const LOSSES: [(&str, Fault); 4] = [
    ("a missing segment", |disk, _| {
        disk.remove(&segments::path(2)).unwrap();
    }),
    ("a truncated segment", |disk, _| truncate(disk, 30_000)),
    ("an emptied segment", |disk, _| truncate(disk, 0)),
    ("a missing file", |disk, large| {
        disk.remove(&files::path(large)).unwrap();
    }),
];

/// Faults that only a check finds.
const DEFECTS: [(&str, Fault); 6] = [
    ("a damaged record", |disk, _| flip(disk, 30_000)),
    ("a damaged record header", |disk, _| flip(disk, 20)),
    ("a damaged segment header", |disk, _| flip(disk, 1)),
    ("a damaged table of contents", |disk, _| {
        flip(
            disk,
            disk.open(&segments::path(2)).unwrap().len().unwrap() - 20,
        );
    }),
    ("a damaged file", |disk, large| {
        disk.flip_bits(&files::path(large), 9, 1).unwrap();
    }),
    ("a foreign file", |disk, _| {
        disk.create(Path::new("segments/notes")).unwrap();
    }),
];

fn truncate(disk: &SimDisk, len: u64) {
    disk.open(&segments::path(2)).unwrap().set_len(len).unwrap();
}

fn flip(disk: &SimDisk, offset: u64) {
    disk.flip_bits(&segments::path(2), offset, 1).unwrap();
}

fn open(disk: &SimDisk) -> Arc<LocalStore> {
    LocalStore::open(small(), Arc::new(disk.clone())).unwrap()
}

fn copy(disk: &SimDisk) -> SimDisk {
    disk.after_power_cut(disk.operations(), Keep::Everything)
}

fn check_and_close(store: &LocalStore) {
    if let Some(loss) = store.unchecked_loss() {
        store.set_checked(loss);
    }
    store.close();
}

/// Returns a store with four segments of three blobs each, and with a large blob, which is the
/// first. Leases and marks are partly in the checkpoint and partly in the journal. With
/// `is_large`, a clean stop writes an increment.
async fn filled(disk: &SimDisk, is_large: bool) -> (Arc<LocalStore>, Vec<Digest>) {
    let store = open(disk);
    store.maintenance.stop();
    let mut blobs = vec![put_bytes(&*store, sample(0, (1 << 20) + 9)).await.unwrap()];
    for seed in 1..=12 {
        blobs.push(put_bytes(&*store, sample(seed, 20_000)).await.unwrap());
    }
    if is_large {
        let tiny = (100..1_300).map(|seed| Verified::of(sample(seed, 20)));
        let stored = store.put_batch(tiny.collect()).await;
        assert!(stored.iter().all(Result::is_ok));
    }
    store.find_missing(&blobs, Lease::kept(3)).await.unwrap();
    store.write_checkpoint();
    let lease = Lease::of(1 << 20);
    store.find_missing(&blobs[5..], lease).await.unwrap();
    (store, blobs)
}

#[tokio::test]
async fn a_loss_after_a_clean_stop_is_reported_until_it_has_been_checked() {
    for is_large in [false, true] {
        let disk = SimDisk::new();
        let (store, blobs) = filled(&disk, is_large).await;
        check_and_close(&store);
        let increment = disk.open(Path::new(checkpoint::INCREMENT_PATH));
        assert_eq!(increment.is_ok(), is_large);
        assert_eq!(open(&copy(&disk)).unchecked_loss(), None);
        for (name, fault) in LOSSES {
            let disk = copy(&disk);
            fault(&disk, &blobs[0]);
            let store = open(&disk);
            assert_eq!(store.scrub_report().damaged, 1, "{name}");
            store.close();
            let store = open(&disk);
            assert_eq!(store.scrub_report().damaged, 0, "{name}");
            assert!(store.unchecked_loss().is_some(), "{name}");
            check_and_close(&store);
            assert_eq!(open(&disk).unchecked_loss(), None, "{name}");
        }
    }
}

#[tokio::test]
async fn what_was_evicted_before_an_increment_is_no_loss() {
    let disk = SimDisk::new();
    let (store, _) = filled(&disk, true).await;
    store.set_retention_pass(4);
    store.clock.advance(LEASE_OVER);
    assert!(store.evict(u64::MAX) > 1 << 20);
    // The store must stay large enough for an increment.
    let tiny = (2_000..3_200).map(|seed| Verified::of(sample(seed, 20)));
    let stored = store.put_batch(tiny.collect()).await;
    assert!(stored.iter().all(Result::is_ok));
    check_and_close(&store);
    assert!(disk.open(Path::new(checkpoint::INCREMENT_PATH)).is_ok());
    let store = open(&disk);
    assert_eq!(
        (store.unchecked_loss(), store.scrub_report().damaged),
        (None, 0)
    );
}

/// The missing segment may have been evicted, so it is not counted as damage.
#[tokio::test]
async fn a_crash_is_a_possible_loss() {
    let disk = SimDisk::new();
    let _running = filled(&disk, false).await;
    let disk = copy(&disk);
    disk.remove(&segments::path(2)).unwrap();
    let store = open(&disk);
    assert!(store.unchecked_loss().is_some());
    assert_eq!(store.scrub_report().damaged, 0);
}

#[tokio::test]
async fn a_repair_leaves_a_clean_store_with_its_leases_and_marks() {
    for is_large in [false, true] {
        let disk = SimDisk::new();
        let (before, blobs) = filled(&disk, is_large).await;
        check_and_close(&before);
        for (name, fault) in LOSSES.into_iter().chain(DEFECTS) {
            let disk = copy(&disk);
            fault(&disk, &blobs[0]);
            let (found, intact) = fsck::list(&disk).unwrap();
            assert!(!found.is_clean(), "{name}");
            assert_eq!(fsck::repair(&disk).unwrap(), found, "{name}");
            let (found, left) = fsck::list(&disk).unwrap();
            assert!(found.is_clean(), "{name}: {found}");
            assert!(left.keys().eq(intact.keys()), "{name}");

            let store = open(&disk);
            assert_eq!(store.index.lease_floor(store.clock.now()), 0, "{name}");
            let has_lost = store.report().blobs < before.report().blobs;
            assert_eq!(store.unchecked_loss().is_some(), has_lost, "{name}");
            for blob in blobs.iter().filter(|digest| intact.contains_key(digest)) {
                let state = |store: &LocalStore| {
                    let state = store.index.lease_state(blob).unwrap();
                    (state.lease_end, state.pass)
                };
                assert_eq!(state(&store), state(&before), "{name}");
            }
        }
    }
}

#[tokio::test]
async fn a_repair_that_is_cut_off_loses_no_blob_lease_or_report() {
    let disk = SimDisk::new();
    let (before, mut blobs) = filled(&disk, false).await;
    check_and_close(&before);
    let disk = copy(&disk);
    flip(&disk, 30_000);
    let damaged = blobs.remove(5);
    let from = disk.operations();
    fsck::repair(&disk).unwrap();
    for at in from..=disk.operations() {
        let store = open(&disk.after_power_cut(at, Keep::Sampled(at as u64)));
        assert_eq!(store.index.lease_floor(store.clock.now()), 0, "cut at {at}");
        for blob in &blobs {
            let state = |store: &LocalStore| {
                store
                    .index
                    .lease_state(blob)
                    .map(|state| (state.lease_end, state.pass))
            };
            assert_eq!(state(&store), state(&before), "cut at {at}");
        }
        let is_reported = store.unchecked_loss().is_some();
        assert!(is_reported || store.index.contains(&damaged), "cut at {at}");
    }
}

#[tokio::test]
async fn a_full_store_says_that_its_leases_are_unknown_even_after_a_repair() {
    let config = StoreConfig {
        capacity: Capacity::Bytes(1 << 20),
        ..small()
    };
    let open = |disk: &SimDisk| LocalStore::open(config.clone(), Arc::new(disk.clone())).unwrap();
    let disk = SimDisk::new();
    let store = open(&disk);
    for seed in 0..30 {
        put_bytes(&*store, sample(seed, 20_000)).await.unwrap();
    }
    store.clock.advance(LEASE_OVER);
    store.close();
    for (path, is_repaired) in [
        (checkpoint::PATH, false),
        (checkpoint::PATH, true),
        (marker::PATH, false),
    ] {
        let disk = copy(&disk);
        let offset = disk.open(Path::new(path)).unwrap().len().unwrap() - 1;
        disk.flip_bits(Path::new(path), offset, 1).unwrap();
        if is_repaired {
            assert!(!fsck::repair(&disk).unwrap().is_clean());
            assert!(fsck::check(&disk).unwrap().is_clean());
        }
        let store = open(&disk);
        store.set_lease(Lease::of(86_400 + 1_800));
        let rejected = put_bytes(&*store, sample(99, 400_000)).await;
        let Err(Error::Exhausted(reason)) = rejected else {
            panic!("{path}: {rejected:?}");
        };
        assert!(reason.contains("its leases are unknown"), "{reason}");
        assert!(reason.contains("for another 1d"), "{reason}");
    }
}
