//! Simulates a power cut after each disk operation of a workload. Every acknowledged blob must be
//! intact, every blob present must match its digest, and the store must work.

use std::{collections::BTreeSet, path::Path, sync::Arc};

use bytes::Bytes;
use weir_core::{
    Digest,
    blob::{BlobStore, ByteRange, Lease, Verified, collect, put_bytes},
    disk::Disk,
    testing::{Keep, SimDisk, sample},
};

use super::{LEASE_OVER, compressible};
use crate::{
    Capacity, LocalStore, StoreConfig, fsck,
    layout::{checkpoint, segment::SEGMENT_HEADER},
    leases::marker,
    segments,
};

/// An acknowledged blob, with the number of disk operations after which its put was acknowledged.
struct Acknowledged {
    digest: Digest,
    bytes: Bytes,
    after: usize,
    /// The number of disk operations after which the blob may have been evicted.
    until: usize,
}

fn tiny() -> StoreConfig {
    StoreConfig {
        capacity: Capacity::Bytes(128 << 20),
        segment_bytes: 32 << 10,
        ..StoreConfig::default()
    }
}

async fn put(store: &LocalStore, disk: &SimDisk, seed: u64, len: usize) -> Acknowledged {
    upload(store, disk, sample(seed, len)).await
}

async fn upload(store: &LocalStore, disk: &SimDisk, bytes: Bytes) -> Acknowledged {
    let digest = put_bytes(store, bytes.clone()).await.unwrap();
    Acknowledged {
        digest,
        bytes,
        after: disk.operations(),
        until: usize::MAX,
    }
}

/// Simulates a power cut after each disk operation from `from` on, and checks the recovered store.
async fn check_cuts(disk: &SimDisk, from: usize, blobs: &[Acknowledged], samples: u64) {
    for at in from..=disk.operations() {
        let sampled = (0..samples).map(Keep::Sampled);
        for keep in sampled.chain([Keep::Nothing, Keep::Everything]) {
            check_cut(disk, at, keep, blobs).await;
        }
    }
}

async fn check_cut(disk: &SimDisk, at: usize, keep: Keep, blobs: &[Acknowledged]) {
    let cut = disk.after_power_cut(at, keep);
    let context = || {
        let operations = disk.describe_operations();
        let last = operations[at.saturating_sub(12)..at].join("\n  ");
        format!("cut after {at} operations, {keep:?}; the last were\n  {last}")
    };
    let store = LocalStore::open(tiny(), Arc::new(cut.clone()))
        .unwrap_or_else(|error| panic!("{error}: {}", context()));
    for blob in blobs {
        let here = store
            .find_missing(&[blob.digest], Lease::SHORT)
            .await
            .unwrap()
            .is_empty();
        let due = blob.after <= at && at < blob.until;
        assert!(here || !due, "{} is lost: {}", blob.digest, context());
        if here {
            let read = store.get(blob.digest, ByteRange::ALL).await;
            let read = match read {
                Ok(stream) => collect(stream).await,
                Err(error) => Err(error),
            };
            let read = read.unwrap_or_else(|error| panic!("{error}: {}", context()));
            assert!(read == blob.bytes, "{}", context());
        }
    }
    // What was found must survive the next cut as well, and so must a new blob.
    let present: Vec<Digest> = blobs.iter().map(|blob| blob.digest).collect();
    let missing = store.find_missing(&present, Lease::SHORT).await.unwrap();
    let new = put_bytes(&*store, sample(999_999, 100)).await.unwrap();
    let again = cut.after_power_cut(cut.operations(), Keep::Nothing);
    drop(store);
    let store = LocalStore::open(tiny(), Arc::new(again)).unwrap();
    let missing_now = store.find_missing(&present, Lease::SHORT).await.unwrap();
    assert_eq!(missing_now, missing, "{}", context());
    let found = store.find_missing(&[new], Lease::SHORT).await.unwrap();
    assert!(found.is_empty(), "{}", context());
}

/// The simplest and fastest case: a small blob, a blob in several pieces, and a large blob.
#[tokio::test]
async fn what_was_answered_survives_a_cut_right_after() {
    for (seed, len) in [(11, 100), (12, 70_000), (13, (1 << 20) + 1)] {
        let disk = SimDisk::new();
        let store = LocalStore::open(tiny(), Arc::new(disk.clone())).unwrap();
        let blob = put(&store, &disk, seed, len).await;
        let at = disk.operations();
        drop(store);
        check_cut(&disk, at, Keep::Nothing, &[blob]).await;
    }
}

/// A power cut may lose the first record of a group and preserve the second. That gap must not
/// count as damage later, whereas damage to the record behind it must.
#[tokio::test]
async fn a_gap_from_a_power_cut_raises_no_alarm_once_there_is_a_newer_segment() {
    let open = |disk: &SimDisk| LocalStore::open(tiny(), Arc::new(disk.clone())).unwrap();
    let cut = |disk: &SimDisk| disk.after_power_cut(disk.operations(), Keep::Nothing);
    let disk = SimDisk::new();
    let path = segments::path(1);
    let store = open(&disk);
    let group = [1, 2, 3].map(|seed| Verified::of(sample(seed, 4_000)));
    for response in store.put_batch(group.to_vec()).await {
        response.unwrap();
    }
    let disk = cut(&disk);
    let file = disk.open(&path).unwrap();
    file.write_at(&[0; 512], SEGMENT_HEADER).unwrap();

    let store = open(&disk);
    put(&store, &disk, 4, 100).await;
    let disk = cut(&disk);
    let report = fsck::check(&disk).unwrap();
    assert!(report.is_clean(), "{report}");
    let store = open(&disk);
    assert_eq!((store.report().blobs, store.scrub_report().damaged), (3, 0));

    store.close();
    disk.flip_bits(&path, 6_000, 1).unwrap();
    assert_eq!(fsck::check(&disk).unwrap().damaged, 1);
}

/// Opens a store whose groups are large enough to be written while earlier ones are synced.
fn open_pipelined(disk: &SimDisk) -> Arc<LocalStore> {
    let config = StoreConfig {
        segment_bytes: 4 << 20,
        ..tiny()
    };
    LocalStore::open(config, Arc::new(disk.clone())).unwrap()
}

/// Uploads twelve blobs of 500 KB concurrently, each twice. Returns the uploads that succeeded.
async fn upload_overlapping(store: &LocalStore, disk: &SimDisk) -> Vec<Acknowledged> {
    let blobs: Vec<_> = (500..512).map(|seed| sample(seed, 500_000)).collect();
    let uploads = blobs.iter().chain(&blobs).map(async |bytes| {
        Some(Acknowledged {
            digest: put_bytes(store, bytes.clone()).await.ok()?,
            bytes: bytes.clone(),
            after: disk.operations(),
            until: usize::MAX,
        })
    });
    let uploads = futures::future::join_all(uploads).await;
    uploads.into_iter().flatten().collect()
}

/// A checkpoint covers part of a segment that is empty after a crash and is removed. Later records
/// must not appear to be covered by that checkpoint.
#[tokio::test]
async fn the_number_of_a_segment_that_has_gone_is_not_given_again() {
    let disk = SimDisk::new();
    let store = LocalStore::open(tiny(), Arc::new(disk.clone())).unwrap();
    let gone = put(&store, &disk, 1, 9_000).await;
    store.write_checkpoint();
    let at = disk.operations();
    drop(store);
    let mut disk = disk.after_power_cut(at, Keep::Nothing);
    disk.remove(&segments::path(1)).unwrap();
    let mut stored = Vec::new();
    for seed in 2..5 {
        let store = LocalStore::open(tiny(), Arc::new(disk.clone())).unwrap();
        assert!(!store.index.contains(&gone.digest));
        for blob in &stored {
            assert!(store.index.contains(blob), "before {seed}");
        }
        stored.push(put(&store, &disk, seed, 2_000).await.digest);
        disk = disk.after_power_cut(disk.operations(), Keep::Nothing);
    }
}

mod slow {
    use super::*;

    /// P6: a granted lease survives a power cut at any later moment, and idle blobs can be evicted
    /// immediately if all leases are known.
    #[tokio::test]
    #[ignore = "slow"]
    async fn leases_survive_a_cut_anywhere() {
        let disk = SimDisk::new();
        let store = LocalStore::open(tiny(), Arc::new(disk.clone())).unwrap();
        let mut blobs = Vec::new();
        for (seed, len) in [(1, 9_000), (2, 9_000), (3, (1 << 20) + 9), (4, 9_000)] {
            blobs.push(put(&store, &disk, 600 + seed, len).await.digest);
        }
        store.clock.advance(LEASE_OVER);
        // The last blob gets no lease. A checkpoint is written between the leases of the others.
        let mut granted = Vec::new();
        for digest in &blobs[..3] {
            let missing = store.find_missing(&[*digest], Lease::SHORT).await;
            assert!(missing.unwrap().is_empty());
            granted.push((*digest, disk.operations()));
            if granted.len() == 2 {
                store.write_checkpoint();
            }
        }
        drop(store);
        let from = granted[0].1;
        let end = disk.operations();
        for at in from..=end {
            for keep in [Keep::Nothing, Keep::Everything, Keep::Sampled(1)] {
                let cut = disk.after_power_cut(at, keep);
                let store = LocalStore::open(tiny(), Arc::new(cut)).unwrap();
                store.evict(u64::MAX);
                for (digest, after) in &granted {
                    let held = store.index.contains(digest);
                    assert!(
                        held || *after > at,
                        "{digest} went, cut after {at} {keep:?}"
                    );
                }
                let idle = store.index.contains(&blobs[3]);
                assert!(!idle, "the blob has no lease, cut after {at} {keep:?}");
            }
        }
    }
}

mod long {
    use super::*;

    #[tokio::test]
    #[ignore = "long"]
    async fn puts_uploads_and_new_segments_survive_a_cut_anywhere() {
        let disk = SimDisk::new();
        let store = LocalStore::open(tiny(), Arc::new(disk.clone())).unwrap();
        let mut blobs = Vec::new();
        for (seed, len) in [
            (1, 100),
            (2, 20_000),
            (3, 20_000),
            (4, 70_000),
            (5, 200_000),
        ] {
            blobs.push(put(&store, &disk, seed, len).await);
        }
        blobs.push(put(&store, &disk, 6, (1 << 20) + 1).await);
        blobs.push(put(&store, &disk, 7, 1).await);
        drop(store);
        check_cuts(&disk, 0, &blobs, 3).await;
    }

    #[tokio::test]
    #[ignore = "long"]
    async fn groups_of_writers_survive_a_cut_anywhere() {
        let disk = SimDisk::new();
        let store = LocalStore::open(tiny(), Arc::new(disk.clone())).unwrap();
        let writers =
            (0..40).map(|seed| put(&store, &disk, 100 + seed, 1_000 + 100 * seed as usize));
        let blobs = futures::future::join_all(writers).await;
        drop(store);
        check_cuts(&disk, 0, &blobs, 3).await;
    }

    #[tokio::test]
    #[ignore = "long"]
    async fn overlapping_groups_survive_a_cut_anywhere_and_store_each_blob_once() {
        let disk = SimDisk::new();
        let store = open_pipelined(&disk);
        let from = disk.operations();
        let blobs = upload_overlapping(&store, &disk).await;
        assert_eq!(blobs.len(), 24);
        let bytes = store.volume.used();
        assert!((6_000_000..6_400_000).contains(&bytes), "{bytes} bytes");
        drop(store);
        check_cuts(&disk, from, &blobs, 1).await;
    }

    #[tokio::test]
    #[ignore = "long"]
    async fn a_failed_sync_among_overlapping_groups_loses_nothing_acknowledged() {
        for nth in 1..=5 {
            let disk = SimDisk::new();
            let store = open_pipelined(&disk);
            disk.fail_sync(nth);
            let blobs = upload_overlapping(&store, &disk).await;
            assert!(blobs.len() < 24, "sync {nth} did not fail");
            let at = disk.operations();
            drop(store);
            check_cut(&disk, at, Keep::Nothing, &blobs).await;
        }
    }

    #[tokio::test]
    #[ignore = "long"]
    async fn closing_and_opening_survive_a_cut_anywhere() {
        let disk = SimDisk::new();
        let mut blobs = Vec::new();
        for round in 0..3 {
            let store = LocalStore::open(tiny(), Arc::new(disk.clone())).unwrap();
            for seed in 0..4 {
                blobs.push(put(&store, &disk, 200 + 10 * round + seed, 12_000).await);
            }
            if round == 1 {
                blobs.push(put(&store, &disk, 290, (1 << 20) + 5).await);
            }
            store.close();
        }
        assert!(checkpoint::Reader::open(&disk).unwrap().is_some());
        check_cuts(&disk, 0, &blobs, 3).await;
    }

    #[tokio::test]
    #[ignore = "long"]
    async fn eviction_survives_a_cut_anywhere() {
        let disk = SimDisk::new();
        let store = LocalStore::open(tiny(), Arc::new(disk.clone())).unwrap();
        let mut blobs = Vec::new();
        for seed in 0..12 {
            blobs.push(put(&store, &disk, 300 + seed, 9_000).await);
        }
        let from = disk.operations();
        // Every other blob is leased for longer than the others.
        store.clock.advance(Lease::SHORT.seconds * 2);
        let (kept, cold): (Vec<_>, Vec<_>) = (0..blobs.len()).partition(|index| index % 2 == 0);
        for index in kept {
            assert!(store.touch(&blobs[index].digest).is_present());
        }
        for index in cold {
            blobs[index].until = from;
        }
        let evicted = store.evict(u64::MAX);
        assert!(evicted > 20_000, "only {evicted} bytes were freed");
        store.write_checkpoint();
        blobs.push(put(&store, &disk, 399, 9_000).await);
        drop(store);
        assert!(disk.operations() > from + 10);
        check_cuts(&disk, from, &blobs, 3).await;
    }

    /// A power cut may preserve any part of the last group commit, which must not be reported as
    /// damage.
    #[tokio::test]
    #[ignore = "long"]
    async fn a_group_that_was_cut_off_raises_no_alarm() {
        let disk = SimDisk::new();
        let store = LocalStore::open(tiny(), Arc::new(disk.clone())).unwrap();
        put(&store, &disk, 1, 100).await;
        let from = disk.operations();
        let group = (0..10).map(|seed| Verified::of(sample(seed, 1_500)));
        let responses = store.put_batch(group.collect()).await;
        assert!(responses.iter().all(Result::is_ok));
        let to = disk.operations();
        drop(store);
        let mut found = BTreeSet::new();
        for at in from..=to {
            for seed in 0..50 {
                let cut = disk.after_power_cut(at, Keep::Sampled(seed));
                assert!(fsck::check(&cut).unwrap().is_clean());
                let store = LocalStore::open(tiny(), Arc::new(cut)).unwrap();
                assert_eq!(store.scrub_report().damaged, 0, "cut after {at}, {seed}");
                found.insert(store.report().blobs);
            }
        }
        assert!(found.len() > 3, "{found:?}");
    }

    #[tokio::test]
    #[ignore = "long"]
    async fn compression_survives_a_cut_anywhere() {
        let disk = SimDisk::new();
        let store = LocalStore::open(tiny(), Arc::new(disk.clone())).unwrap();
        let mut blobs = Vec::new();
        for (seed, len) in [(1, 20_000), (2, 20_000), (3, (1 << 20) + 9), (4, 900)] {
            blobs.push(upload(&store, &disk, compressible(seed, len)).await);
            if seed == 1 {
                store.write_checkpoint();
            }
        }
        let from = disk.operations();
        store.compress_now().await.unwrap();
        assert!(store.compression().saved_bytes > 600_000);
        blobs.push(put(&store, &disk, 5, 900).await);
        drop(store);
        check_cuts(&disk, from, &blobs, 1).await;
        // Also recover from the files alone, where both the plain and the compressed form may
        // exist.
        for at in from..=disk.operations() {
            let cut = disk.after_power_cut(at, Keep::Sampled(at as u64));
            assert!(fsck::check(&cut).unwrap().is_clean(), "cut after {at}");
            cut.remove(Path::new(checkpoint::PATH)).unwrap();
            let store = LocalStore::open(tiny(), Arc::new(cut)).unwrap();
            for blob in &blobs[..4] {
                let read = store.get_batch(&[blob.digest]).await.remove(0);
                assert!(read.unwrap() == blob.bytes, "cut after {at}");
            }
        }
    }

    /// Retention marks are stored only in the checkpoint, which lists the blobs as they were before
    /// the rewrite.
    #[tokio::test]
    #[ignore = "long"]
    async fn leases_and_marks_survive_a_cut_anywhere_in_a_rewrite() {
        let disk = SimDisk::new();
        let store = LocalStore::open(tiny(), Arc::new(disk.clone())).unwrap();
        let mut digests = Vec::new();
        for len in [9_000, (1 << 20) + 9] {
            digests.push(put_bytes(&*store, compressible(1, len)).await.unwrap());
        }
        store.clock.advance(LEASE_OVER);
        let lease = Lease {
            pass: 3,
            ..Lease::SHORT
        };
        store.find_missing(&digests, lease).await.unwrap();
        store.leases.close();
        marker::remove(&disk).unwrap();
        store.write_checkpoint();
        let states =
            |store: &LocalStore| [0, 1].map(|number| store.index.lease_state(&digests[number]));
        let from = disk.operations();
        let expected = states(&store);
        store.compress_now().await.unwrap();
        drop(store);
        for at in from..=disk.operations() {
            for keep in [Keep::Nothing, Keep::Everything] {
                let cut = disk.after_power_cut(at, keep);
                let store = LocalStore::open(tiny(), Arc::new(cut)).unwrap();
                assert_eq!(states(&store), expected, "cut after {at}, {keep:?}");
            }
        }
    }

    #[tokio::test]
    #[ignore = "long"]
    async fn checkpoints_between_writes_survive_a_cut_anywhere() {
        let disk = SimDisk::new();
        let store = LocalStore::open(tiny(), Arc::new(disk.clone())).unwrap();
        let mut blobs = Vec::new();
        for round in 0..3 {
            for seed in 0..3 {
                blobs.push(put(&store, &disk, 400 + 10 * round + seed, 9_000).await);
            }
            store.write_checkpoint();
        }
        blobs.push(put(&store, &disk, 499, 9_000).await);
        drop(store);
        check_cuts(&disk, 0, &blobs, 3).await;
        // Also recover without the checkpoint, from the segments alone.
        let cut = disk.after_power_cut(disk.operations(), Keep::Nothing);
        cut.remove(Path::new(checkpoint::PATH)).unwrap();
        check_cut(&cut, cut.operations(), Keep::Everything, &blobs).await;
    }
}
