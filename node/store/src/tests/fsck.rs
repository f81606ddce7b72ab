//! Compares the blobs that the offline check lists with those that the store finds at startup.

use std::{collections::BTreeSet, sync::Arc};

use weir_core::{
    Digest, Slot,
    blob::{Held, Inventory, put_bytes},
    disk::Disk,
    testing::{Keep, SimDisk, sample},
};

use super::LEASE_OVER;
use crate::{
    Capacity, LocalStore, StoreConfig, files,
    fsck::{self, Place},
    segments,
};

fn open(disk: &SimDisk) -> Arc<LocalStore> {
    let config = StoreConfig {
        capacity: Capacity::Bytes(64 << 20),
        segment_bytes: 32 << 10,
        ..StoreConfig::default()
    };
    LocalStore::open(config, Arc::new(disk.clone())).unwrap()
}

async fn inventory(store: &LocalStore) -> Vec<Held> {
    let slots: Vec<Slot> = Slot::all().collect();
    store.list(&slots).await.unwrap()
}

/// Drops half of the existing blobs and stores some new ones, including a large one.
async fn fill(store: &LocalStore, round: u64) {
    let mut held = inventory(store).await;
    held.truncate(held.len() / 2);
    store.drop_copies(&held).await.unwrap();
    for (seed, len) in [(1, 50), (2, 20_000), (3, 30_000), (4, (1 << 20) + 9)] {
        let bytes = sample(100 * round + seed, len);
        put_bytes(store, bytes).await.unwrap();
    }
}

#[tokio::test]
async fn a_list_says_where_and_leaves_out_what_is_damaged() {
    let disk = SimDisk::new();
    let store = open(&disk);
    let damaged = put_bytes(&*store, sample(2, 10_000)).await.unwrap();
    // Store more blobs after it, because damage to the last record could pass for a torn write.
    let small = put_bytes(&*store, sample(1, 20_000)).await.unwrap();
    let large = put_bytes(&*store, sample(3, 2 << 20)).await.unwrap();
    store.close();
    drop(store);
    let (_, all) = fsck::list(&disk).unwrap();
    let Some(Place::Record { segment, offset }) = all.get(&damaged).cloned() else {
        panic!("{all:?}");
    };
    let path = segments::path(segment);
    disk.flip_bits(&path, offset + 5_000, 1).unwrap();
    let (report, left) = fsck::list(&disk).unwrap();
    assert_eq!(left.keys().copied().collect::<BTreeSet<_>>(), {
        BTreeSet::from([small, large])
    });
    assert_eq!(left[&large].to_string(), {
        format!(
            "files/{}/{}-{}",
            &large.hash_hex()[..2],
            large.hash_hex(),
            large.size
        )
    });
    assert!(left[&small].to_string().starts_with("segment "));
    // Both the record and the checkpoint entry that points to it count as damaged.
    assert_eq!(report.damaged, 2, "{report}");
}

#[tokio::test]
async fn what_is_absent_is_damage_after_a_clean_stop_and_may_be_evicted_after_a_crash() {
    let disk = SimDisk::new();
    let store = open(&disk);
    put_bytes(&*store, sample(1, 20_000)).await.unwrap();
    let large = put_bytes(&*store, sample(2, 2 << 20)).await.unwrap();
    store.close();
    drop(store);

    let stopped = disk.after_power_cut(disk.operations(), Keep::Nothing);
    for path in [segments::path(1), files::path(&large)] {
        stopped.remove(&path).unwrap();
    }
    let before = stopped.operations();
    let report = fsck::check(&stopped).unwrap();
    assert_eq!(stopped.operations(), before);
    assert_eq!(report.damaged, 2, "{report}");
    assert!(
        report
            .damages
            .iter()
            .all(|damage| damage.contains("is missing"))
    );

    let store = open(&disk);
    store.clock.advance(LEASE_OVER);
    store.evict(u64::MAX);
    drop(store);
    let report = fsck::check(&disk).unwrap();
    assert_eq!((report.damaged, report.evicted_or_missing), (0, 2));
}

mod long {
    use super::*;

    /// After a power cut at any point, whether or not the store was closed, the check lists exactly
    /// the blobs that a start finds, omitting the same dropped copies. It reports no damage that
    /// the power cut explains.
    #[tokio::test]
    #[ignore = "long"]
    async fn a_list_is_what_a_start_would_find() {
        let disk = SimDisk::new();
        let store = open(&disk);
        fill(&store, 1).await;
        store.write_checkpoint();
        fill(&store, 2).await;
        store.close();
        drop(store);
        let store = open(&disk);
        fill(&store, 3).await;
        store.close();
        drop(store);
        let mut sizes = BTreeSet::new();
        for at in 0..=disk.operations() {
            for keep in [Keep::Nothing, Keep::Everything, Keep::Sampled(at as u64)] {
                let cut = disk.after_power_cut(at, keep);
                let (report, holdings) = fsck::list(&cut).unwrap();
                let listed: BTreeSet<Digest> = holdings.keys().copied().collect();
                let found = inventory(&open(&cut)).await;
                let found: BTreeSet<Digest> = found.iter().map(|held| held.digest).collect();
                assert_eq!(listed, found, "cut after {at} operations, {keep:?}");
                assert!(
                    report.is_clean(),
                    "cut after {at} operations, {keep:?}: {report}"
                );
                sizes.insert(found.len());
            }
        }
        assert!(sizes.len() >= 6, "{sizes:?}");
    }
}
