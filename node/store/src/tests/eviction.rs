//! Eviction in full stores: leases, order, reservations, restarts.

use std::{path::Path, sync::Arc};

use weir_core::{
    Digest, Error, Keyspace,
    blob::{BlobStore, Lease, Put, Verified, put_blob, put_bytes},
    disk::Disk,
    report::VolumeState,
    testing::{Keep, SimDisk, sample},
};

use super::LEASE_OVER;
use crate::{Capacity, LocalStore, StoreConfig, files, layout::checkpoint};

const CAPACITY: u64 = 4 << 20;
const LEN: usize = 10_000;

fn config() -> StoreConfig {
    StoreConfig {
        capacity: Capacity::Bytes(CAPACITY),
        segment_bytes: 64 << 10,
        ..StoreConfig::default()
    }
}

fn open() -> Arc<LocalStore> {
    LocalStore::open(config(), Arc::new(SimDisk::new())).unwrap()
}

/// Stores blobs until one is rejected.
async fn fill(store: &LocalStore, seeds: std::ops::Range<u64>) -> (Vec<Digest>, Option<Error>) {
    let mut stored = Vec::new();
    for seed in seeds {
        match put_bytes(store, sample(seed, LEN)).await {
            Ok(digest) => stored.push(digest),
            Err(error) => return (stored, Some(error)),
        }
    }
    (stored, None)
}

fn held(store: &LocalStore, digests: &[Digest]) -> usize {
    let held = digests.iter().filter(|digest| store.index.contains(digest));
    held.count()
}

mod slow {
    use super::*;

    #[tokio::test]
    #[ignore = "slow"]
    async fn leased_blobs_stay_and_new_ones_are_refused() {
        let store = open();
        let (stored, rejected) = fill(&store, 0..1000).await;
        let rejected = rejected.expect("a store has an end");
        assert!(matches!(rejected, Error::Exhausted(_)), "{rejected}");
        assert!(
            rejected.to_string().contains("the setting `lease`"),
            "{rejected}"
        );
        assert!(stored.len() > 300, "only {} fit", stored.len());
        assert_eq!(held(&store, &stored), stored.len());
        let report = store.report();
        assert_eq!(report.volume.state(), VolumeState::Refusing);
        assert_eq!(report.volume.why, rejected.to_string());
        // A blob that could never fit evicts nothing.
        store.clock.advance(LEASE_OVER);
        let huge = Digest {
            hash: [1; 32],
            size: 1 << 40,
            ..Digest::EMPTY
        };
        assert!(matches!(
            store.put(huge).await.err(),
            Some(Error::Exhausted(_))
        ));
        // (Down to the high-water mark the store may evict at any time.)
        assert!(held(&store, &stored) > stored.len() / 10 * 9);
        // Once the leases have expired, there is free space again.
        let (more, rejected) = fill(&store, 1000..1010).await;
        assert!(rejected.is_none(), "{rejected:?}");
        assert_eq!(held(&store, &more), more.len());
        assert!(held(&store, &stored) < stored.len());
    }

    /// P6: the lease setting applies to uploads and reads, as well as to FindMissing.
    #[tokio::test]
    #[ignore = "slow"]
    async fn uploads_and_reads_lease_for_as_long_as_is_agreed() {
        let store = open();
        store.set_lease(Lease::of(60));
        let (stored, rejected) = fill(&store, 0..1000).await;
        assert!(rejected.is_some());
        store.clock.advance(80);
        // Reading these blobs leases them until at least 140. The leases of the others have
        // expired.
        let read = &stored[..20];
        assert!(store.get_batch(read).await.iter().all(Result::is_ok));
        store.clock.advance(50);
        let (new, rejected) = fill(&store, 1000..1200).await;
        assert!(rejected.is_none(), "{rejected:?}");
        assert_eq!(held(&store, &new), new.len());
        assert_eq!(held(&store, read), read.len(), "what was read is leased");
        assert!(held(&store, &stored) < stored.len());

        // A lease survives a crash, whether it is longer or shorter than the default.
        let disk = SimDisk::new();
        let open = || LocalStore::open(config(), Arc::new(disk.clone())).unwrap();
        for seconds in [60, 2 * Lease::SHORT.seconds] {
            let store = open();
            store.set_lease(Lease::of(seconds));
            let (kept, _) = fill(&store, 0..10).await;
            drop(store);
            let store = open();
            store.clock.advance(seconds - 10);
            store.evict(u64::MAX);
            assert_eq!(held(&store, &kept), kept.len());
            store.clock.advance(seconds / 4 + 20);
            store.evict(u64::MAX);
            assert_eq!(held(&store, &kept), 0);
        }
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn the_least_recently_used_go_first_and_used_ones_move_along() {
        let store = open();
        let (stored, _) = fill(&store, 0..1000).await;
        store.clock.advance(LEASE_OVER);
        let (loved, cold): (Vec<_>, Vec<_>) = stored.iter().partition(|digest| digest.hash[0] < 64);
        // These blobs are used but not leased.
        let none = Lease::of(0);
        assert!(store.find_missing(&loved, none).await.unwrap().is_empty());
        store.clock.advance(10);
        let (new, rejected) = fill(&store, 1000..1150).await;
        assert!(rejected.is_none(), "{rejected:?}");
        assert_eq!(held(&store, &loved), loved.len(), "used blobs were evicted");
        assert_eq!(held(&store, &new), new.len());
        assert!(held(&store, &cold) < cold.len());
        for response in store.get_batch(&loved).await {
            assert_eq!(response.unwrap().len(), LEN);
        }
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_lease_carries_blobs_through_any_number_of_evictions() {
        let store = open();
        let (kept, _) = fill(&store, 0..100).await;
        let mut seed = 10_000;
        for round in 0..8 {
            let (_, _) = fill(&store, seed..seed + 300).await;
            seed += 300;
            store.clock.advance(Lease::SHORT.seconds / 2);
            let missing = store.find_missing(&kept, Lease::SHORT).await.unwrap();
            assert!(missing.is_empty(), "round {round}: {missing:?}");
            for (digest, result) in kept.iter().zip(store.get_batch(&kept).await) {
                assert_eq!(Digest::of(&result.unwrap()), *digest, "round {round}");
            }
            store.clock.advance(Lease::SHORT.seconds / 2);
        }
        assert!(store.report().bytes <= CAPACITY);
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn large_blobs_are_evicted_as_well() {
        let store = open();
        let mut digests = Vec::new();
        for seed in 0..6 {
            digests.push(
                put_bytes(&*store, sample(seed, (1 << 20) + 1))
                    .await
                    .unwrap(),
            );
            store.clock.advance(LEASE_OVER);
        }
        assert_eq!(held(&store, &digests[..1]), 0, "the oldest went");
        assert_eq!(held(&store, &digests[5..]), 1, "the newest stays");
        assert_eq!(store.report().blobs as usize, held(&store, &digests));
        assert!(store.volume.used() <= CAPACITY);
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn the_same_large_blob_is_evicted_from_every_namespace() {
        let store = open();
        let same = sample(0, (1 << 20) + 1);
        let mut copies = Vec::new();
        for namespace in [0, 7] {
            let blob = Verified::of_within(same.clone(), Keyspace::of_namespace(namespace));
            copies.push(put_blob(&*store, blob).await.unwrap());
        }
        assert_eq!(held(&store, &copies), 2);
        for seed in 1..7 {
            store.clock.advance(LEASE_OVER);
            put_bytes(&*store, sample(seed, (1 << 20) + 1))
                .await
                .unwrap();
        }
        assert_eq!(held(&store, &copies), 0);
    }

    /// A declared size evicts nothing before the bytes arrive.
    #[tokio::test]
    #[ignore = "slow"]
    async fn a_large_upload_takes_space_as_its_bytes_come() {
        const SIZE: usize = 50 << 20;
        let config = StoreConfig {
            capacity: Capacity::Bytes(80 << 20),
            segment_bytes: 1 << 20,
            ..StoreConfig::default()
        };
        let disk = SimDisk::new();
        let store = LocalStore::open(config.clone(), Arc::new(disk.clone())).unwrap();
        let mut stored = Vec::new();
        for seed in 0..14 {
            stored.push(put_bytes(&*store, sample(seed, 5 << 20)).await.unwrap());
        }
        store.clock.advance(LEASE_OVER);
        let bytes = sample(100, SIZE);
        let Put::Upload(mut upload) = store.put(Digest::of(&bytes)).await.unwrap() else {
            panic!("present though never stored");
        };
        upload.write(bytes.slice(..1 << 20)).await.unwrap();
        let left = held(&store, &stored);
        assert!(left >= 9, "{left} of 14 are left");
        upload.write(bytes.slice(1 << 20..)).await.unwrap();
        upload.commit().await.unwrap();
        assert!(held(&store, &stored) <= 5);
        // All reserved space is now either used or released. Close the store, so that nothing is
        // evicted between the two measurements.
        store.close();
        let cut = disk.after_power_cut(disk.operations(), Keep::Everything);
        let again = LocalStore::open(config, Arc::new(cut)).unwrap();
        assert_eq!(again.volume.used(), store.volume.used());
        assert_eq!(held(&again, &[Digest::of(&bytes)]), 1);
    }

    /// After both a clean stop and a crash, idle blobs are evicted for new uploads immediately, and
    /// leased blobs stay.
    #[tokio::test]
    #[ignore = "slow"]
    async fn a_full_store_goes_on_after_a_crash() {
        for closed in [true, false] {
            let disk = SimDisk::new();
            let open = || LocalStore::open(config(), Arc::new(disk.clone())).unwrap();
            let store = open();
            let (stored, rejected) = fill(&store, 0..1000).await;
            assert!(rejected.is_some());
            store.clock.advance(LEASE_OVER);
            let (leased, idle) = stored.split_at(50);
            let missing = store.find_missing(leased, Lease::SHORT).await.unwrap();
            assert!(missing.is_empty());
            if closed {
                store.close();
            }
            drop(store);
            let store = open();
            let (new, rejected) = fill(&store, 1000..1100).await;
            assert!(rejected.is_none(), "closed {closed}: {rejected:?}");
            assert_eq!(held(&store, &new), new.len());
            assert_eq!(held(&store, leased), leased.len(), "closed {closed}");
            assert!(held(&store, idle) < idle.len());
            // The leases expire at their original time.
            store.clock.advance(LEASE_OVER);
            store.evict(u64::MAX);
            // Everything is evicted except the blobs in the active segment.
            assert!(store.report().blobs < 10, "closed {closed}");
        }
    }

    /// If there is no space for the lease journal, every blob counts as leased after a crash. Once
    /// there is space again, that no longer applies.
    #[tokio::test]
    #[ignore = "slow"]
    async fn leases_without_space_to_write_them_down_are_kept_all_the_same() {
        let disk = SimDisk::new();
        let open = || LocalStore::open(config(), Arc::new(disk.clone())).unwrap();
        let store = open();
        let (stored, _) = fill(&store, 0..60).await;
        store.write_checkpoint();
        disk.set_capacity(0);
        let renew = async |store: &LocalStore| {
            // Renew leases until the journal's files are full.
            for _ in 0..100_000 / 20 / stored.len() {
                store.clock.advance(Lease::SHORT.seconds);
                let missing = store.find_missing(&stored, Lease::SHORT).await.unwrap();
                assert!(missing.is_empty());
            }
            // The full journal has requested a checkpoint, which the background thread may or may
            // not have attempted yet. It does not fit, and must not fence the volume.
            store.write_checkpoint();
            let reason = store.volume.fenced();
            assert_eq!(
                store.report().volume.state(),
                VolumeState::Refusing,
                "{reason:?}"
            );
        };
        renew(&store).await;
        drop(store);
        let store = open();
        store.clock.advance(Lease::SHORT.seconds - 10);
        store.evict(u64::MAX);
        assert_eq!(held(&store, &stored), stored.len(), "forgotten, and kept");
        disk.set_capacity(u64::MAX);
        store.write_checkpoint();
        store.clock.advance(LEASE_OVER);
        drop(store);
        let store = open();
        store.clock.advance(LEASE_OVER);
        store.evict(u64::MAX);
        assert_eq!(held(&store, &stored), 0);
    }

    /// A store that is full of leased blobs still writes its checkpoint, because space is reserved
    /// for it. A checkpoint that does not fit leaves no file behind.
    #[tokio::test]
    #[ignore = "slow"]
    async fn a_full_store_has_space_for_its_checkpoint() {
        let disk = SimDisk::new();
        disk.set_capacity(CAPACITY);
        let store = LocalStore::open(config(), Arc::new(disk.clone())).unwrap();
        let mut blobs = (0..100_000u32).map(|number| number.to_le_bytes().to_vec().into());
        let rejected = loop {
            let batch = blobs.by_ref().take(100).map(Verified::of).collect();
            let mut responses = store.put_batch(batch).await.into_iter();
            if let Some(Err(error)) = responses.find(Result::is_err) {
                break error;
            }
        };
        assert!(matches!(rejected, Error::Exhausted(_)), "{rejected}");
        let stored = store.report().blobs;
        assert!(stored > 10_000, "only {stored} fit");
        // Write a second checkpoint while the previous one exists, and then an increment.
        let head = |path| {
            checkpoint::Reader::open_at(&disk, path)
                .unwrap()
                .unwrap()
                .head
        };
        store.write_checkpoint();
        let first = head(checkpoint::PATH);
        store.write_checkpoint();
        assert!(head(checkpoint::PATH).number > first.number);
        store.close();
        let end = head(checkpoint::INCREMENT_PATH).position;
        assert_eq!(end.segment, store.segments.next());

        let store = LocalStore::open(config(), Arc::new(disk.clone())).unwrap();
        // Otherwise it would begin a checkpoint of its own.
        store.maintenance.stop();
        assert_eq!(store.report().blobs, stored);
        disk.set_capacity(0);
        store.write_checkpoint();
        assert_eq!(disk.list(Path::new(files::TEMP_DIR)).unwrap(), []);
        assert_eq!(store.report().volume.state(), VolumeState::Refusing);
    }

    /// A store that found nothing to evict searches again later. It must not reject a write just
    /// because everything was leased, or in the active segment, a while ago.
    #[tokio::test]
    #[ignore = "slow"]
    async fn eviction_begins_again_by_itself() {
        let config = StoreConfig {
            capacity: Capacity::Bytes(16 << 20),
            segment_bytes: 2 << 20,
            ..StoreConfig::default()
        };
        let disk = SimDisk::new();
        let store = LocalStore::open(config, Arc::new(disk.clone())).unwrap();
        put_bytes(&*store, sample(1, LEN)).await.unwrap();
        // Something else fills the volume while nothing could be evicted.
        disk.set_capacity(4 << 20);
        let rejected = fill(&store, 10..1000).await.1;
        assert!(rejected.is_some());
        disk.set_capacity(u64::MAX);
        store.clock.advance(LEASE_OVER);
        for round in 1..4 {
            let (_, rejected) = fill(&store, round * 10_000..round * 10_000 + 900).await;
            assert!(rejected.is_none(), "round {round}: {rejected:?}");
            store.clock.advance(LEASE_OVER);
        }
    }
}
