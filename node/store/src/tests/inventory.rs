//! Inventory: summaries, adopted and dropped replicas, and their space on disk.

use std::{path::Path, sync::Arc};

use weir_core::{
    Digest, Error, Slot,
    blob::{BlobStore, Held, Inventory, Lease, Verified, put_bytes, put_verified},
    disk::Disk,
    testing::{SimDisk, sample},
};

use super::{LEASE_OVER, small};
use crate::{
    Capacity, LocalStore, StoreConfig, files, leases, maintenance_queue::EvictionScope, segments,
};

const CAPACITY: u64 = 4 << 20;
const LEN: usize = 10_000;
fn open_on(disk: &SimDisk) -> Arc<LocalStore> {
    let config = StoreConfig {
        capacity: Capacity::Bytes(CAPACITY),
        ..small()
    };
    LocalStore::open(config, Arc::new(disk.clone())).unwrap()
}

async fn list(store: &LocalStore) -> Vec<Held> {
    let slots: Vec<Slot> = Slot::all().collect();
    store.list(&slots).await.unwrap()
}

async fn listed(store: &LocalStore, digest: Digest) -> Held {
    let mut held = store.list(&[digest.slot()]).await.unwrap();
    held.retain(|held| held.digest == digest);
    held.pop().unwrap()
}

fn copy(seed: u64, idle_seconds: u32, lease_seconds: u32) -> (Verified, Held) {
    let blob = Verified::of(sample(seed, LEN));
    let held = Held {
        digest: blob.digest(),
        idle_seconds,
        lease_seconds,
        pass: 0,
    };
    (blob, held)
}

async fn adopt(store: &LocalStore, copy: &(Verified, Held)) -> Result<(), Error> {
    store.adopt_batch(vec![copy.clone()]).await.remove(0)
}

fn is_present(store: &LocalStore, digest: &Digest) -> bool {
    store.index.contains(digest)
}

#[tokio::test]
async fn summaries_last_through_a_restart_and_versions_do_not() {
    let disk = SimDisk::new();
    let store = open_on(&disk);
    for seed in 0..30 {
        put_bytes(&*store, sample(seed, LEN)).await.unwrap();
    }
    put_bytes(&*store, sample(30, (1 << 20) + 1)).await.unwrap();
    let before = store.summaries();
    for close in [true, false] {
        if close {
            store.close();
        }
        let store = open_on(&disk);
        let after = store.summaries();
        assert!(after.slots == before.slots, "closed: {close}");
        assert_ne!(after.version.opened, before.version.opened);
    }
}

/// Moving a blob does not change the store's content, so it must not make peers compare summaries
/// again.
#[tokio::test]
async fn only_what_comes_and_goes_changes_the_version() {
    let store = open_on(&SimDisk::new());
    let mut kept = Vec::new();
    for seed in 0..60 {
        let digest = put_bytes(&*store, sample(seed, LEN)).await.unwrap();
        if seed % 3 == 0 {
            kept.push(digest);
        }
    }
    store.clock.advance(LEASE_OVER);
    store.find_missing(&kept, Lease::SHORT).await.unwrap();
    assert_eq!(store.version().changes, 60);
    let place = store.index.locate(&kept[0]);
    store.evict(u64::MAX);
    assert_ne!(store.index.locate(&kept[0]), place, "nothing moved");
    let gone = 60 - store.report().blobs;
    assert!(gone > 20, "only {gone} of 60 went");
    assert_eq!(store.version().changes, 60 + gone);
    let summaries = store.summaries();
    let blobs: u32 = summaries.slots.iter().map(|summary| summary.blobs).sum();
    assert_eq!(u64::from(blobs), store.report().blobs);
    let segments = store.segments.all();
    let counts = store.index.counts();
    let in_segments = segments.iter();
    let in_segments = in_segments.map(|segment| counts.blobs_in(segment.number));
    assert_eq!(in_segments.sum::<u64>(), store.report().blobs);
}

#[tokio::test]
async fn copies_whose_leases_are_forgotten_are_told_as_leased_and_may_be_dropped() {
    let disk = SimDisk::new();
    let store = open_on(&disk);
    let digest = put_bytes(&*store, sample(1, LEN)).await.unwrap();
    store.clock.advance(LEASE_OVER);
    store.write_checkpoint();
    assert_eq!(listed(&store, digest).await.lease_seconds, 0);
    drop(store);
    disk.remove(Path::new(leases::marker::PATH)).unwrap();
    let store = open_on(&disk);
    let held = listed(&store, digest).await;
    assert!(held.lease_seconds >= Lease::SHORT.seconds, "{held:?}");
    assert!(!store.declines(&held));
    store.evict(u64::MAX);
    assert!(is_present(&store, &digest), "the floor holds it");
    assert_eq!(store.drop_copies(&[held]).await.unwrap(), 1);
}

/// A drained node's space is reclaimed even though nothing is pushed to it.
#[tokio::test]
async fn what_was_dropped_leaves_the_disk() {
    let disk = SimDisk::new();
    let store = open_on(&disk);
    for seed in 0..100 {
        put_bytes(&*store, sample(seed, LEN)).await.unwrap();
    }
    let large = put_bytes(&*store, sample(100, (1 << 20) + 1))
        .await
        .unwrap();
    let kept = Digest::of(&sample(0, LEN));
    let segment_files = || disk.list(Path::new(segments::DIR)).unwrap().len();
    assert!(segment_files() > 10);
    let mut held = list(&store).await;
    held.retain(|held| held.digest != kept);
    assert_eq!(store.drop_copies(&held).await.unwrap(), 100);
    assert!(disk.open(&files::path(&large)).is_err());
    // Maintenance responds to this request after it has removed the empty segments.
    store
        .maintenance
        .free_space(1, EvictionScope::Any)
        .await
        .unwrap();
    // The first segment and the active one remain.
    assert_eq!(segment_files(), 2);
    assert!(store.volume.used() < 150_000);
    let bytes = store.read_batch(&[kept]).await.remove(0).unwrap();
    assert_eq!(Digest::of(&bytes), kept);
    // After closing the store, the second segment is removed too.
    store.close();
    drop(store);
    let store = open_on(&disk);
    assert_eq!(store.report().blobs, 1);
}

#[tokio::test]
async fn a_small_copy_that_was_dropped_may_come_back_in_a_crash() {
    let disk = SimDisk::new();
    let store = open_on(&disk);
    let digest = put_bytes(&*store, sample(1, LEN)).await.unwrap();
    let held = listed(&store, digest).await;
    assert_eq!(store.drop_copies(&[held]).await.unwrap(), 1);
    drop(store);
    let store = open_on(&disk);
    let held = listed(&store, digest).await;
    assert_eq!(store.drop_copies(&[held]).await.unwrap(), 1);
    store.write_checkpoint();
    drop(store);
    assert!(
        !is_present(&open_on(&disk), &digest),
        "the checkpoint forgot it"
    );
}

#[tokio::test]
async fn a_closed_or_fenced_store_claims_nothing() {
    let disk = SimDisk::new();
    let store = open_on(&disk);
    put_bytes(&*store, sample(1, LEN)).await.unwrap();
    let held = list(&store).await;
    assert_eq!(store.hold(&held).await, [true]);
    disk.fail_sync(1);
    assert!(put_bytes(&*store, sample(2, LEN)).await.is_err());
    assert_eq!(store.hold(&held).await, [false]);
    assert!(matches!(
        store.drop_copies(&held).await,
        Err(Error::Fenced(_))
    ));
    let store = open_on(&SimDisk::new());
    put_bytes(&*store, sample(1, LEN)).await.unwrap();
    store.close();
    assert_eq!(store.hold(&held).await, [false]);
    assert!(adopt(&store, &copy(3, 0, 0)).await.is_err());
}

/// If a client's put and an adoption of the same blob are in one group commit, the blob must get
/// the put's lease, whichever came first.
#[tokio::test]
async fn a_put_beside_an_adoption_has_its_lease() {
    let store = open_on(&SimDisk::new());
    for seed in 0..50 {
        let copy = copy(seed, 9_000, 0);
        let put = put_bytes(&*store, sample(seed, LEN));
        let (adopted, put) = match seed % 2 {
            0 => tokio::join!(adopt(&store, &copy), put),
            _ => {
                let (put, adopted) = tokio::join!(put, adopt(&store, &copy));
                (adopted, put)
            }
        };
        adopted.unwrap();
        let held = listed(&store, put.unwrap()).await;
        assert!(held.lease_seconds >= Lease::SHORT.seconds, "{held:?}");
    }
}

/// Fills a store up to its high-water mark with blobs whose last uses are `step` seconds apart, and
/// whose leases have expired.
async fn fill(store: &LocalStore, step: u32) -> Vec<Digest> {
    let mut stored = Vec::new();
    for seed in 10_000.. {
        let bytes = LEN as u64 + 500;
        if store.volume.used() + bytes > store.volume.high_water() {
            break;
        }
        stored.push(put_bytes(store, sample(seed, LEN)).await.unwrap());
        store.clock.advance(step);
    }
    store.clock.advance(LEASE_OVER);
    stored
}

#[tokio::test]
async fn an_old_copy_takes_space_from_older_blobs_only() {
    let store = open_on(&SimDisk::new());
    let stored = fill(&store, 100).await;
    let oldest = listed(&store, stored[0]).await.idle_seconds;
    // A replica older than all stored blobs is rejected, and is declined from then on.
    let old = copy(1, oldest + 1_000, 0);
    assert!(!store.declines(&old.1), "nothing was evicted yet");
    let rejected = adopt(&store, &old).await.unwrap_err();
    assert!(matches!(rejected, Error::Exhausted(_)), "{rejected}");
    assert!(store.declines(&old.1));
    assert!(stored.iter().all(|digest| is_present(&store, digest)));
    // A replica of medium age evicts older blobs, but not newer ones.
    let middle = listed(&store, stored[stored.len() / 2]).await.idle_seconds;
    let copy_of_then = copy(2, middle, 0);
    assert!(!store.declines(&copy_of_then.1));
    adopt(&store, &copy_of_then).await.unwrap();
    assert!(!is_present(&store, &stored[0]), "the oldest went");
    for digest in &stored[stored.len() / 2..] {
        assert!(is_present(&store, digest), "used later than the copy");
    }
    // An evicted blob is declined, unless it has since been leased or used.
    let gone = Held {
        digest: stored[0],
        idle_seconds: oldest + 5,
        lease_seconds: 0,
        pass: 0,
    };
    assert!(store.declines(&gone));
    for other in [
        Held {
            lease_seconds: 1,
            ..gone
        },
        Held {
            idle_seconds: 0,
            ..gone
        },
    ] {
        assert!(!store.declines(&other), "{other:?}");
    }
    // A leased replica is admitted, and may evict any unleased blob.
    adopt(&store, &copy(3, oldest + 9_000, 50)).await.unwrap();
    // Once there is free space again, nothing is declined.
    let held = list(&store).await;
    store.drop_copies(&held[..held.len() / 2]).await.unwrap();
    // Maintenance responds to this request after it has removed the empty segments.
    store
        .maintenance
        .free_space(1, EvictionScope::Any)
        .await
        .unwrap();
    store.evict(CAPACITY);
    assert!(!store.declines(&gone));
    adopt(&store, &copy(1, oldest + 1_000, 0)).await.unwrap();
}

mod slow {
    use super::*;

    /// Two full stores that hold different blobs and offer them to each other reach a steady state:
    /// eviction and repair do not move blobs back and forth forever.
    #[tokio::test]
    #[ignore = "slow"]
    async fn full_stores_that_offer_to_each_other_come_to_rest() {
        let left = open_on(&SimDisk::new());
        let right = open_on(&SimDisk::new());
        for (store, seeds) in [(&left, 0..400), (&right, 200..600)] {
            for seed in seeds {
                store.clock.advance(60);
                // The first evictions begin when the 3 h leases expire.
                let _ = put_bytes(&**store, sample(seed, LEN)).await;
            }
            store.clock.advance(LEASE_OVER);
        }
        let mut moved = Vec::new();
        for _ in 0..12 {
            let mut adopted = 0;
            for (from, to) in [(&left, &right), (&right, &left)] {
                let held = list(from).await;
                let here = to.hold(&held).await;
                for (held, here) in held.iter().zip(here) {
                    if here || to.declines(held) {
                        continue;
                    }
                    let Ok(bytes) = from.read_batch(&[held.digest]).await.remove(0) else {
                        continue;
                    };
                    let put = to.adopt(*held).await;
                    let put = match put {
                        Ok(put) => put_verified(put, Verified::of(bytes)).await,
                        Err(error) => Err(error),
                    };
                    match put {
                        Ok(()) => adopted += 1,
                        Err(Error::Exhausted(_)) => {}
                        Err(error) => panic!("{error}"),
                    }
                }
            }
            moved.push(adopted);
            if adopted == 0 {
                break;
            }
        }
        assert_eq!(moved.last(), Some(&0), "{moved:?}");
    }
}
