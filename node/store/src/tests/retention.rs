//! Eviction in a full store, with the marks of retention passes and with shares.

use std::{collections::HashMap, path::Path, sync::Arc, time::Duration};

use weir_core::{
    Digest, Error, Keyspace,
    blob::{
        BlobStore, Held, Inventory, Lease, SMALL_BLOB_BYTES, Verified, collect, put_blob, put_bytes,
    },
    disk::Disk,
    testing::{SimDisk, sample},
};

use super::LEASE_OVER;
use crate::{Capacity, LocalStore, StoreConfig, leases::marker};

fn open(disk: &SimDisk) -> Arc<LocalStore> {
    let config = StoreConfig {
        capacity: Capacity::Bytes(8 << 20),
        segment_bytes: 64 << 10,
        ..StoreConfig::default()
    };
    LocalStore::open(config, Arc::new(disk.clone())).unwrap()
}

/// Stores some small blobs and a large one.
async fn put(store: &LocalStore, seed: u64) -> Vec<Digest> {
    let mut stored = Vec::new();
    for seed in seed..seed + 50 {
        stored.push(put_bytes(store, sample(seed, 10_000)).await.unwrap());
    }
    let large = sample(seed, SMALL_BLOB_BYTES as usize + 1);
    stored.push(put_bytes(store, large).await.unwrap());
    stored
}

/// Evicts as much as possible, and returns how many of `blobs` remain.
fn left(store: &LocalStore, blobs: &[Digest]) -> usize {
    store.clock.advance(LEASE_OVER);
    store.evict(u64::MAX);
    let held = blobs.iter().filter(|blob| store.index.contains(blob));
    held.count()
}

/// Pushes blobs until one is rejected, and returns the error.
async fn push_until_rejected(push: impl AsyncFn(u64) -> Result<Digest, Error>) -> Error {
    for round in 0..10_000 {
        if let Err(error) = push(round).await {
            return error;
        }
    }
    panic!("no push was rejected");
}

mod slow {
    use super::*;

    #[tokio::test]
    #[ignore = "slow"]
    async fn kept_blobs_stay_until_a_pass_without_them_has_ended() {
        let store = open(&SimDisk::new());
        let kept = put(&store, 0).await;
        let other = put(&store, 100).await;
        let keep = |pass| store.find_missing(&kept, Lease::kept(pass));
        assert!(keep(1).await.unwrap().is_empty());
        store.set_retention_pass(1);
        assert_eq!(left(&store, &kept), 51);
        // The active segment is not evicted.
        assert!(left(&store, &other) < 10);
        assert!(keep(2).await.unwrap().is_empty());
        store.set_retention_pass(2);
        assert_eq!(left(&store, &kept), 51);
        // A retention mark does not count as a use, so the idle times are unchanged.
        let slots: Vec<_> = kept.iter().map(Digest::slot).collect();
        for held in store.list(&slots).await.unwrap() {
            assert!(held.idle_seconds > LEASE_OVER && held.pass == 2, "{held:?}");
        }
        store.set_retention_pass(3);
        let left = left(&store, &kept);
        assert!(left < 10, "{left}");
        assert_eq!(keep(4).await.unwrap().len(), kept.len() - left);
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_member_evicts_and_drops_nothing_without_a_permit() {
        let config = StoreConfig {
            capacity: Capacity::Bytes(8 << 20),
            segment_bytes: 64 << 10,
            ..StoreConfig::default()
        };
        let store = LocalStore::open_member(config, Arc::new(SimDisk::new())).unwrap();
        let large = |seed| put_bytes(&*store, sample(seed, 5 << 20));
        let first = large(1).await.unwrap();
        store.clock.advance(LEASE_OVER);
        // Pause the clock, so that waiting for a permit takes no real time.
        tokio::time::pause();
        let rejected = large(2).await.unwrap_err().to_string();
        assert!(rejected.contains("may have missed a pin"), "{rejected}");
        let listed = store.list(&[first.slot()]).await.unwrap();
        store.drop_copies(&listed).await.unwrap_err();
        assert!(store.index.contains(&first));
        tokio::time::resume();

        let permit = async { store.permit_eviction(Duration::from_secs(3_600)) };
        tokio::join!(biased; large(2), permit).0.unwrap();
        assert!(!store.index.contains(&first));
    }

    /// Otherwise the pass would count as complete on this store, and none of its marks would be
    /// valid after a restart.
    #[tokio::test]
    #[ignore = "slow"]
    async fn a_fenced_store_confirms_no_marks() {
        let disk = SimDisk::new();
        let store = open(&disk);
        let kept = [put_bytes(&*store, sample(1, 100)).await.unwrap()];
        disk.make_read_only();
        put_bytes(&*store, sample(2, 100)).await.unwrap_err();
        let marked = store.find_missing(&kept, Lease::kept(2)).await;
        assert!(matches!(marked, Err(Error::Fenced(_))), "{marked:?}");
        let missing = store.find_missing(&kept, Lease::SHORT).await;
        assert!(missing.unwrap().is_empty());
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_store_full_of_kept_blobs_refuses_others() {
        let store = open(&SimDisk::new());
        let mut kept = Vec::new();
        let rejected = loop {
            let seed = kept.len() as u64;
            match put_bytes(&*store, sample(seed, 100_000)).await {
                Ok(digest) => kept.push(digest),
                Err(error) => break error,
            }
        };
        assert!(matches!(rejected, Error::Exhausted(_)));
        let old_and_new = [0, 999].map(|seed| Verified::of(sample(seed, 100_000)));
        let responses = store.put_batch(old_and_new.into()).await;
        assert!(matches!(responses[..], [Ok(()), Err(Error::Exhausted(_))]));
        let missing = store.find_missing(&kept, Lease::kept(1)).await;
        assert!(missing.unwrap().is_empty());
        store.clock.advance(LEASE_OVER);
        let one_more = || put_bytes(&*store, sample(1_000, 100_000));
        assert!(matches!(one_more().await, Err(Error::Exhausted(_))));
        store.set_retention_pass(2);
        store.clock.advance(60);
        one_more().await.unwrap();
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn blobs_that_cannot_be_moved_hold_no_eviction_up() {
        let disk = SimDisk::new();
        let store = open(&disk);
        let stored = put(&store, 0).await;
        let kept = &stored[..1];
        store.find_missing(kept, Lease::kept(1)).await.unwrap();
        store.close();
        drop(store);
        let store = open(&disk);
        // The oldest segment has a surviving blob, and there is no inode for a new segment.
        disk.set_files_max(1);
        assert_eq!(left(&store, &stored[1..]), 0);
        assert!(store.get_batch(kept).await[0].is_ok());
    }

    /// An instance that is over its share is evicted from first, even if other instances' blobs
    /// were idle for longer.
    #[tokio::test]
    #[ignore = "slow"]
    async fn an_instance_gives_what_is_over_its_share() {
        let store = open(&SimDisk::new());
        store.set_shares(HashMap::from([(7, 15)]));
        let put = async |seeds: std::ops::Range<u64>, namespace| {
            let mut stored = Vec::new();
            for seed in seeds {
                let len = if seed % 100 == 0 { 1_200_000 } else { 10_000 };
                let space = Keyspace::of_namespace(namespace);
                let blob = Verified::of_within(sample(seed, len), space);
                stored.push(put_blob(&*store, blob).await.unwrap());
                store.clock.advance(1);
            }
            stored
        };
        let others = put(1..150, 0).await;
        store.clock.advance(60);
        let large = put(201..401, 7).await;
        store.clock.advance(LEASE_OVER);
        let held = |blobs: &[Digest]| {
            let held = blobs.iter().filter(|blob| store.index.contains(blob));
            held.count()
        };
        let before = store.index.counts().bytes_of(7);
        let share = store.volume.high_water() / 100 * 15;
        assert!(before > 2 * share, "{before} of {share}");
        store.evict(before - share);
        assert_eq!(held(&others), others.len());
        assert!(held(&large) < large.len() / 2);
        // The remaining blobs are within the share, so they are evicted by last use like all
        // others.
        store.evict(3 << 20);
        assert!(held(&others) < others.len());
    }

    /// A huge push by one instance does not empty the cache of all the others.
    #[tokio::test]
    #[ignore = "slow"]
    async fn an_instance_over_its_share_takes_no_place_of_others() {
        let store = open(&SimDisk::new());
        store.set_shares(HashMap::from([(7, 40)]));
        let others = async |seeds: std::ops::Range<u64>| {
            let mut stored = Vec::new();
            for seed in seeds {
                stored.push(put_bytes(&*store, sample(seed, 10_000)).await.unwrap());
            }
            stored
        };
        let idle = others(0..300).await;
        store.clock.advance(LEASE_OVER);
        let push = async |seed, len| {
            let blob = Verified::of_within(sample(seed, len), Keyspace::of_namespace(7));
            put_blob(&*store, blob).await
        };
        // Each blob is leased, so none can be evicted for the next.
        let rejected = push_until_rejected(async |round| {
            push(
                1_000 + round,
                if round % 50 == 0 { 1_200_000 } else { 10_000 },
            )
            .await
        });
        let rejected = rejected.await;
        assert!(rejected.to_string().contains("its share"), "{rejected}");
        let is_held = |blob: &&Digest| store.index.contains(blob);
        assert_eq!(idle.iter().filter(is_held).count(), idle.len());
        // Other instances evict the longest idle blobs. This instance evicts its own blobs once
        // they are idle.
        others(2_000..2_100).await;
        store.clock.advance(LEASE_OVER);
        let before = idle.iter().filter(is_held).count();
        for seed in 3_000..3_200 {
            // The store scans for evictable blobs at most once a second.
            while push(seed, 10_000).await.is_err() {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
        // A segment or two of other instances may be evicted between scans.
        let left = idle.iter().filter(is_held).count();
        assert!(left + 50 > before, "{left} of {before}");
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn lost_marks_are_waited_for_after_another_restart() {
        let disk = SimDisk::new();
        let stored = put(&open(&disk), 0).await;
        disk.remove(Path::new(marker::PATH)).unwrap();
        open(&disk).close();
        let store = open(&disk);
        store.set_retention_pass(1);
        assert!(store.lacks_retention());
        assert_eq!(left(&store, &stored), stored.len());
        store.set_retention_pass(2);
        assert_eq!(left(&store, &stored), 0);
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_new_node_that_lost_its_marks_waits_for_its_first_pass() {
        let disk = SimDisk::new();
        let stored = put(&open(&disk), 0).await;
        disk.remove(Path::new(marker::PATH)).unwrap();
        let store = open(&disk);
        store.set_retention_pass(0);
        assert!(store.lacks_retention());
        assert_eq!(left(&store, &stored), stored.len());
        store.set_retention_pass(7);
        assert_eq!(left(&store, &stored), 0);
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn marks_survive_crashes_with_and_without_a_checkpoint() {
        let disk = SimDisk::new();
        let mut store = open(&disk);
        let kept = put(&store, 0).await;
        for pass in 1..=4 {
            let missing = store.find_missing(&kept, Lease::kept(pass)).await;
            assert!(missing.unwrap().is_empty());
            if pass % 2 == 0 {
                store.close();
            }
            drop(store);
            store = open(&disk);
            store.set_retention_pass(pass);
            assert_eq!(left(&store, &kept), kept.len(), "after pass {pass}");
        }
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn marks_of_blobs_that_were_moved_survive_a_crash() {
        let disk = SimDisk::new();
        let store = open(&disk);
        let stored = put(&store, 0).await;
        let kept: Vec<_> = stored.iter().copied().step_by(3).collect();
        store.find_missing(&kept, Lease::kept(1)).await.unwrap();
        // Write so many leases that the marks remain only in the checkpoint.
        for round in 0..200 {
            store.clock.advance(LEASE_OVER);
            store.find_missing(&stored, Lease::SHORT).await.unwrap();
            if round == 150 {
                store.write_checkpoint();
            }
        }
        store.close();
        drop(store);
        for crashes in 0..2 {
            let store = open(&disk);
            store.set_retention_pass(1);
            assert_eq!(left(&store, &kept), kept.len(), "after {crashes} crashes");
        }
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn copies_on_other_nodes_are_kept_as_well() {
        let store = open(&SimDisk::new());
        let disk = SimDisk::new();
        let kept = put(&store, 0).await;
        let missing = store.find_missing(&kept, Lease::kept(7)).await;
        assert!(missing.unwrap().is_empty());
        store.clock.advance(LEASE_OVER);
        let slots: Vec<_> = kept.iter().map(Digest::slot).collect();
        let listed = store.list(&slots).await.unwrap();
        let other = open(&disk);
        other.set_retention_pass(7);
        for held in &listed {
            assert_eq!((held.lease_seconds, held.pass), (0, 7));
            assert!(!other.declines(held));
            let bytes = store.read(held.digest).await.unwrap();
            let blob = Verified::of(collect(bytes).await.unwrap());
            let adopted = other.adopt_batch(vec![(blob, *held)]).await;
            assert!(adopted.iter().all(Result::is_ok), "{adopted:?}");
        }
        drop(other);
        let other = open(&disk);
        other.set_retention_pass(7);
        assert_eq!(left(&other, &kept), kept.len());
        // A blob that a later pass has marked here is not dropped on the basis of an older listing.
        let missing = other.find_missing(&kept, Lease::kept(8)).await;
        assert!(missing.unwrap().is_empty());
        assert_eq!(other.drop_copies(&listed).await.unwrap(), 0);
        other.set_retention_pass(9);
        let outdated = Held {
            pass: 8,
            ..listed[0]
        };
        assert_eq!(other.drop_copies(&[outdated]).await.unwrap(), 1);
    }
}
