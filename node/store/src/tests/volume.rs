//! Tests of volumes that vanish, fill up, or stop accepting writes.

use std::{fs, path::Path, sync::Arc};

use weir_core::{
    Digest, Error,
    blob::{BlobStore, ByteRange, collect, put_bytes},
    disk::Disk,
    report::VolumeState,
    testing::{Keep, SimDisk, sample},
};

use super::{LEASE_OVER, small};
use crate::{Capacity, LocalStore, StoreConfig, files, maintenance_queue::EvictionScope, segments};

fn open(disk: &SimDisk) -> Arc<LocalStore> {
    LocalStore::open(small(), Arc::new(disk.clone())).unwrap()
}

fn check_fenced(error: Error, reason: &str) {
    assert!(matches!(error, Error::Fenced(_)), "{error}");
    assert!(error.to_string().contains(reason), "{error}");
}

/// An unmounted mount point exposes another disk, usually the small system disk. The store must
/// neither fill that disk nor mistake it for its own volume with all blobs removed.
#[tokio::test]
async fn a_directory_that_vanished_is_never_created_again() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("blobs");
    let moved = dir.path().join("moved");
    for large in [false, true] {
        fs::create_dir_all(&root).unwrap();
        let disk = weir_core::disk::RealDisk::new(&root);
        let store = LocalStore::open(small(), Arc::new(disk)).unwrap();
        let small_blob = put_bytes(&*store, sample(1, 9_000)).await.unwrap();
        let large_blob = put_bytes(&*store, sample(2, 2 << 20)).await.unwrap();
        fs::rename(&root, &moved).unwrap();
        // Recreate the directory, like the mount point of an unmounted volume.
        fs::create_dir(&root).unwrap();
        let error = if large {
            put_bytes(&*store, sample(3, 2 << 20)).await.unwrap_err()
        } else {
            // The active segment is open and still on the right volume, but the next one would not
            // be.
            loop {
                let seed = 100 + store.report().blobs;
                match put_bytes(&*store, sample(seed, 9_000)).await {
                    Ok(_) => assert!(store.report().blobs < 20),
                    Err(error) => break error,
                }
            }
        };
        check_fenced(error, "was its volume unmounted?");
        assert!(store.report().volume.why.contains("unmounted"));
        // Open files stay readable, and nothing is reported as damaged.
        for digest in [small_blob, large_blob] {
            let stream = store.get(digest, ByteRange::ALL).await.unwrap();
            assert_eq!(Digest::of(&collect(stream).await.unwrap()), digest);
        }
        assert_eq!(store.quarantined(), []);
        store.close();
        assert_eq!(fs::read_dir(&root).unwrap().count(), 0);
        fs::remove_dir_all(&root).unwrap();
        fs::remove_dir_all(&moved).unwrap();
    }
}

/// The missing directory is detected even while nothing is written.
#[tokio::test]
async fn maintenance_notices_that_the_directory_has_gone() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("blobs");
    fs::create_dir(&root).unwrap();
    let disk = weir_core::disk::RealDisk::new(&root);
    let store = LocalStore::open(small(), Arc::new(disk)).unwrap();
    fs::rename(&root, dir.path().join("moved")).unwrap();
    // Any request triggers the check, which otherwise runs every few seconds.
    let _ = store.maintenance.free_space(1, EvictionScope::Any).await;
    assert!(store.report().volume.why.contains("unmounted"));
    assert!(!root.exists());
}

/// Simulates an operator who freed space on a full disk by deleting files.
#[tokio::test]
async fn files_removed_by_hand_are_evicted_all_the_same() {
    let disk = SimDisk::new();
    let store = open(&disk);
    for seed in 0..20 {
        put_bytes(&*store, sample(seed, 9_000)).await.unwrap();
    }
    let large = put_bytes(&*store, sample(20, 2 << 20)).await.unwrap();
    for path in [files::path(&large), segments::path(1)] {
        disk.remove(&path).unwrap();
    }
    store.clock.advance(LEASE_OVER);
    assert!(store.evict(u64::MAX) > 2 << 20);
    assert_eq!(store.report().volume.state(), VolumeState::Ok);
    assert!(!store.index.contains(&large));
    put_bytes(&*store, sample(20, 2 << 20)).await.unwrap();
}

/// When a volume grows under a running node, the new space is used immediately.
#[tokio::test]
async fn a_capacity_in_percent_follows_the_volume() {
    let disk = SimDisk::new();
    disk.set_capacity(100 << 20);
    let config = StoreConfig {
        capacity: Capacity::Percent(50),
        ..small()
    };
    let store = LocalStore::open(config, Arc::new(disk.clone())).unwrap();
    assert_eq!(store.report().capacity_bytes, 50 << 20);
    disk.set_capacity(200 << 20);
    // Trigger a maintenance round, which otherwise runs every few seconds.
    let _ = store.maintenance.free_space(1, EvictionScope::Any).await;
    assert_eq!(store.report().capacity_bytes, 100 << 20);
}

#[tokio::test]
async fn a_capacity_beyond_the_volume_is_reported_as_the_volume_with_a_notice() {
    let disk = SimDisk::new();
    disk.set_capacity(16 << 20);
    let store = LocalStore::open(small(), Arc::new(disk.clone())).unwrap();
    let report = store.report();
    assert_eq!(report.capacity_bytes, 16 << 20);
    let expected = "store.capacity is 64.0 MiB, but the volume has only 16.0 MiB";
    assert!(report.notices[0].starts_with(expected), "{report:?}");
    disk.set_capacity(200 << 20);
    let _ = store.maintenance.free_space(1, EvictionScope::Any).await;
    let report = store.report();
    assert_eq!((report.capacity_bytes, report.notices.len()), (64 << 20, 0));
}

/// When no inode is free, writes that need a new file are rejected until one is.
#[tokio::test]
async fn a_volume_out_of_inodes_refuses_and_recovers() {
    let disk = SimDisk::new();
    let store = open(&disk);
    let kept = put_bytes(&*store, sample(1, 9_000)).await.unwrap();
    disk.set_files_max(1);
    let mut seed = 10;
    let rejected = loop {
        seed += 1;
        match put_bytes(&*store, sample(seed, 9_000)).await {
            Ok(_) => assert!(seed < 30, "a segment has an end"),
            Err(error) => break error,
        }
    };
    assert!(matches!(rejected, Error::Exhausted(_)), "{rejected}");
    let rejected = put_bytes(&*store, sample(2, 2 << 20)).await.unwrap_err();
    assert!(matches!(rejected, Error::Exhausted(_)), "{rejected}");
    store.write_checkpoint();
    let report = store.report();
    assert_eq!(report.volume.state(), VolumeState::Refusing);
    assert!(
        report.volume.why.contains("no space on the disk"),
        "{}",
        report.volume.why
    );
    disk.set_files_max(usize::MAX);
    for (seed, len) in [(3, 9_000), (2, 2 << 20)] {
        put_bytes(&*store, sample(seed, len)).await.unwrap();
    }
    assert_eq!(store.report().volume.state(), VolumeState::Ok);
    let stream = store.get(kept, ByteRange::ALL).await.unwrap();
    assert_eq!(Digest::of(&collect(stream).await.unwrap()), kept);
}

/// A file system that cannot preallocate space reports a full disk on the write itself.
#[tokio::test]
async fn a_full_disk_that_reserved_nothing_refuses_and_recovers() {
    let disk = SimDisk::new();
    let store = open(&disk);
    let mut stored = vec![put_bytes(&*store, sample(1, 9_000)).await.unwrap()];
    for round in 0..3 {
        disk.set_full(true);
        for len in [30_000, 2 << 20] {
            let rejected = put_bytes(&*store, sample(2, len)).await.unwrap_err();
            assert!(matches!(rejected, Error::Exhausted(_)), "{rejected}");
        }
        let report = store.report();
        assert_eq!(
            report.volume.state(),
            VolumeState::Refusing,
            "{}",
            report.volume.why
        );
        disk.set_full(false);
        // These blobs are shorter than the rejected one.
        for seed in 10..15 {
            let bytes = sample(100 * round + seed, 9_000);
            stored.push(put_bytes(&*store, bytes).await.unwrap());
        }
    }
    let cut = disk.after_power_cut(disk.operations(), Keep::Everything);
    for store in [store, open(&cut)] {
        assert_eq!(store.report().volume.state(), VolumeState::Ok);
        assert_eq!(store.quarantined(), []);
        assert_eq!(store.report().scrub.damaged, 0);
        for read in store.get_batch(&stored).await {
            assert_eq!(read.unwrap().len(), 9_000);
        }
    }
}

#[tokio::test]
async fn a_volume_that_turned_read_only_is_fenced_and_read_on() {
    for len in [9_000, 2 << 20] {
        let disk = SimDisk::new();
        let store = open(&disk);
        let kept = put_bytes(&*store, sample(1, len)).await.unwrap();
        disk.make_read_only();
        let error = put_bytes(&*store, sample(2, len)).await.unwrap_err();
        check_fenced(error, "Read-only file system");
        let stream = store.get(kept, ByteRange::ALL).await.unwrap();
        assert_eq!(Digest::of(&collect(stream).await.unwrap()), kept);
    }
}

/// A failed read loses only that one copy, which can be uploaded again.
#[tokio::test]
async fn a_copy_that_cannot_be_read_is_set_aside_and_brought_again() {
    for len in [9_000, 2 << 20] {
        let disk = SimDisk::new();
        let store = open(&disk);
        let bytes = sample(1, len);
        let digest = put_bytes(&*store, bytes.clone()).await.unwrap();
        let path = match store.index.locate(&digest) {
            Some(location) => segments::path(location.segment),
            None => files::path(&digest),
        };
        disk.fail_reads(&path, 20).unwrap();
        let read = match store.get(digest, ByteRange::ALL).await {
            Ok(stream) => collect(stream).await,
            Err(error) => Err(error),
        };
        assert!(matches!(read, Err(Error::Corrupt(_))), "{read:?}");
        assert_eq!(store.report().volume.state(), VolumeState::Ok);
        assert_eq!(store.quarantined(), [digest]);
        // The bad block stays where it is; the new copy lies elsewhere.
        let path_now = Path::new(&path).to_owned();
        put_bytes(&*store, bytes.clone()).await.unwrap();
        if len < 1 << 20 {
            // The new copy is in the same segment, so make that readable again.
            disk.fail_reads(&path_now, u64::MAX).unwrap();
        }
        let stream = store.get(digest, ByteRange::ALL).await.unwrap();
        assert!(collect(stream).await.unwrap() == bytes);
    }
}

/// A volume that has failed as a whole quarantines no replica, because each may be intact and is
/// found again when the volume is back.
#[tokio::test]
async fn a_volume_that_neither_reads_nor_writes_is_in_doubt_and_gives_up_no_copy() {
    for len in [9_000, 2 << 20] {
        let disk = SimDisk::new();
        let store = open(&disk);
        let digest = put_bytes(&*store, sample(1, len)).await.unwrap();
        let path = match store.index.locate(&digest) {
            Some(location) => segments::path(location.segment),
            None => files::path(&digest),
        };
        disk.fail_reads(&path, 20).unwrap();
        disk.make_read_only();
        for _ in 0..2 {
            let read = match store.get(digest, ByteRange::ALL).await {
                Ok(stream) => collect(stream).await,
                Err(error) => Err(error),
            };
            assert!(matches!(read, Err(Error::Fenced(_))), "{read:?}");
        }
        assert!(store.index.contains(&digest));
        assert!(store.quarantined().is_empty());
        assert_ne!(store.report().volume.state(), VolumeState::Ok);
    }
}
