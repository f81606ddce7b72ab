//! Protects: a checkpoint delays neither evictions nor a shutdown, and loses nothing by that. A
//! restart does not bring back a quarantined blob.

use std::{path::Path, sync::Arc, thread};

use weir_core::{
    Digest,
    blob::{BlobStore, ByteRange, Lease, Verified, collect, put_bytes},
    disk::Disk,
    testing::{Keep, SimDisk, sample},
};

use super::{LEASE_OVER, small, stall::until};
use crate::{
    Durability, LocalStore, StoreConfig, files, fsck,
    layout::checkpoint::{INCREMENT_PATH, PATH, Reader},
    maintenance_queue::EvictionScope,
    segments,
};

/// Opens a store that writes a checkpoint only when the test asks for one.
fn open(disk: &SimDisk) -> Arc<LocalStore> {
    let store = LocalStore::open(small(), Arc::new(disk.clone())).unwrap();
    store.maintenance.stop();
    store
}

async fn put(store: &LocalStore, count: u64, len: usize) -> Vec<Digest> {
    let blobs = Vec::from_iter((0..count).map(|seed| Verified::of(sample(seed, len))));
    let digests = blobs.iter().map(Verified::digest).collect();
    assert!(store.put_batch(blobs).await.iter().all(Result::is_ok));
    digests
}

/// Returns a store whose checkpoint is larger than a segment, and is followed by 2 MB of records.
async fn large_store(disk: &SimDisk) -> (Arc<LocalStore>, Vec<Digest>) {
    let store = open(disk);
    let mut blobs = put(&store, 2_000, 20).await;
    store.write_checkpoint();
    blobs.extend(put(&store, 40, 50_000).await);
    (store, blobs)
}

fn holds_all(store: &LocalStore, blobs: &[Digest]) -> bool {
    blobs.iter().all(|blob| store.index.contains(blob))
}

#[tokio::test]
async fn a_large_store_stops_with_an_increment_and_starts_without_a_scan() {
    let disk = SimDisk::new();
    let (store, blobs) = large_store(&disk).await;
    store.clock.advance(LEASE_OVER);
    let read = [blobs[0], blobs[2_000]];
    let kept = [blobs[1], blobs[2_001]];
    store.get_batch(&read).await;
    store.find_missing(&kept, Lease::kept(7)).await.unwrap();
    let protection = |store: &LocalStore| {
        let states = blobs
            .iter()
            .map(|digest| store.index.lease_state(digest).unwrap());
        Vec::from_iter(states.map(|state| (state.lease_end, state.pass)))
    };
    let base = Reader::open(&disk).unwrap().unwrap().head;
    store.close();
    assert_eq!(Reader::open(&disk).unwrap().unwrap().head, base);
    let len = |path| disk.open(Path::new(path)).unwrap().len().unwrap();
    assert!(len(INCREMENT_PATH) < len(PATH) / 20);

    let disk = disk.after_power_cut(disk.operations(), Keep::Nothing);
    let reopened = LocalStore::open(small(), Arc::new(disk.clone())).unwrap();
    assert!(disk.bytes_read() < 500_000, "{}", disk.bytes_read());
    assert!(protection(&reopened) == protection(&store));
    assert!(!reopened.lacks_retention());
    reopened.maintenance.wake();
    until(|| Reader::open(&disk).unwrap().unwrap().head != base).await;
}

#[tokio::test]
async fn an_unfinished_damaged_or_outdated_increment_is_replaced_by_a_scan() {
    let disk = SimDisk::new();
    let (store, blobs) = large_store(&disk).await;
    store.close();
    let cut = |lost| disk.after_power_cut(disk.operations() - lost, Keep::Nothing);
    for lost in 1..15 {
        assert!(holds_all(&open(&cut(lost)), &blobs), "{lost} operations");
    }
    let damaged = cut(0);
    let outdated = cut(0);
    damaged
        .flip_bits(Path::new(INCREMENT_PATH), 2_000, 1)
        .unwrap();
    // An earlier release removes only this file when it starts.
    outdated.remove(Path::new("stopped")).unwrap();
    for disk in [damaged, outdated] {
        let store = open(&disk);
        assert!(holds_all(&store, &blobs) && disk.bytes_read() > 2_000_000);
        assert_eq!(store.report().blobs, blobs.len() as u64);
    }
}

#[tokio::test]
async fn fsck_tells_a_lost_segment_from_a_rewritten_one_after_an_increment() {
    let disk = SimDisk::new();
    let (store, _) = large_store(&disk).await;
    rewrite_first_segment(&store);
    store.close();
    assert!(fsck::check(&disk).unwrap().is_clean());
    disk.remove(&segments::path(2)).unwrap();
    let report = format!("{:?}", fsck::check(&disk).unwrap());
    let blobs = store.index.counts().blobs_in(2);
    let expected = format!("00000002 is missing, with {blobs} blobs");
    assert!(report.contains(&expected), "{report}");
}

/// Damages the record of a blob, and lets the store find that.
async fn quarantine(disk: &SimDisk, store: &LocalStore, blob: Digest) {
    let location = store.index.locate(&blob).unwrap();
    let path = segments::path(location.segment);
    disk.flip_bits(&path, location.byte_offset() + 20, 1)
        .unwrap();
    assert!(store.get_batch(&[blob]).await[0].is_err());
    assert!(!store.index.contains(&blob));
}

#[tokio::test]
async fn a_quarantined_blob_stays_missing_after_a_crash() {
    let disk = SimDisk::new();
    let store = LocalStore::open(small(), Arc::new(disk.clone())).unwrap();
    let blobs = put(&store, 5, 1_000).await;
    store.write_checkpoint();
    let crashed = || open(&disk.after_power_cut(disk.operations(), Keep::Nothing));
    for damaged in 0..2 {
        quarantine(&disk, &store, blobs[damaged]).await;
        until(|| !crashed().index.contains(&blobs[damaged])).await;
        assert!(holds_all(&crashed(), &blobs[damaged + 1..]));
    }
    until(|| !store.checkpointer.is_due_for_damage()).await;
}

#[tokio::test]
async fn a_quarantined_blob_stays_missing_after_a_large_store_stops() {
    let disk = SimDisk::new();
    let (store, blobs) = large_store(&disk).await;
    quarantine(&disk, &store, blobs[0]).await;
    store.close();
    let reopened = open(&disk.after_power_cut(disk.operations(), Keep::Nothing));
    assert!(!reopened.index.contains(&blobs[0]) && holds_all(&reopened, &blobs[1..]));
}

#[tokio::test]
async fn a_quarantined_file_stays_missing_after_a_power_cut() {
    let disk = SimDisk::new();
    let store = open(&disk);
    let blob = put_bytes(&*store, sample(1, 2 << 20)).await.unwrap();
    store.write_checkpoint();
    disk.flip_bits(&files::path(&blob), 20, 1).unwrap();
    let read = async { collect(store.get(blob, ByteRange::ALL).await?).await };
    assert!(read.await.is_err());
    let reopened = open(&disk.after_power_cut(disk.operations(), Keep::Nothing));
    assert!(!reopened.index.contains(&blob));
}

#[tokio::test]
async fn a_failed_checkpoint_is_repeated_for_damage_after_a_pause() {
    let disk = SimDisk::new();
    let store = open(&disk);
    let blobs = put(&store, 5, 1_000).await;
    quarantine(&disk, &store, blobs[0]).await;
    assert!(store.checkpointer.is_due_for_damage());
    disk.set_capacity(0);
    store.write_checkpoint();
    assert!(!store.checkpointer.is_due_for_damage());
    store.clock.advance(60);
    assert!(store.checkpointer.is_due_for_damage());
    disk.set_capacity(64 << 20);
    store.write_checkpoint();
    store.clock.advance(60);
    assert!(!store.checkpointer.is_due_for_damage());
}

fn rewrite_first_segment(store: &LocalStore) {
    let first = store.segments.all()[0].number;
    thread::scope(|scope| drop(scope.spawn(|| store.remover.rewrite_segment(first).unwrap())));
}

#[tokio::test]
#[expect(clippy::await_holding_lock, reason = "the lock delays the checkpoint")]
async fn a_slow_checkpoint_delays_no_eviction_and_ends_with_the_store() {
    let disk = SimDisk::new();
    let store = LocalStore::open(small(), Arc::new(disk.clone())).unwrap();
    let holders = Arc::strong_count(&store.checkpointer);
    let delay = store.checkpointer.exclude();
    put(&store, 20, 50_000).await;
    until(|| Arc::strong_count(&store.checkpointer) > holders).await;
    let space = store.maintenance.free_space(1, EvictionScope::Any);
    space.await.unwrap();
    store.volume.close();
    drop(delay);
    drop(store);
    assert!(Reader::open(&disk).unwrap().is_none());
    assert!(disk.list(Path::new("tmp")).unwrap().is_empty());
}

mod slow {
    use super::*;

    #[tokio::test]
    #[ignore = "slow"]
    async fn blobs_that_move_during_a_checkpoint_survive_a_cut_with_their_leases_and_marks() {
        for durability in [Durability::Fsync, Durability::Os] {
            let disk = SimDisk::new();
            let config = StoreConfig {
                durability,
                ..small()
            };
            let store = LocalStore::open(config, Arc::new(disk.clone())).unwrap();
            let blobs = put(&store, 150, 1_000).await;
            store.clock.advance(LEASE_OVER);
            for lease in [Lease::SHORT, Lease::kept(7)] {
                store.find_missing(&blobs, lease).await.unwrap();
            }
            store.write_checkpoint();
            let first = disk.operations();
            thread::scope(|scope| {
                scope.spawn(|| (0..6).for_each(|_| rewrite_first_segment(&store)));
                (0..6).for_each(|_| store.write_checkpoint());
            });
            for cut in (first..disk.operations()).step_by(11) {
                let reopened = open(&disk.after_power_cut(cut, Keep::Nothing));
                for blob in &blobs {
                    let [after, before] = [&reopened, &store].map(|store| {
                        store
                            .index
                            .lease_state(blob)
                            .map(|state| (state.lease_end, state.pass))
                    });
                    assert_eq!(after, before, "{durability:?}, cut at {cut}");
                }
            }
        }
    }
}
