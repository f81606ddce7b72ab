//! Protects: index memory, inodes and the shares of other teams are managed like disk space, and
//! replaced or abandoned blobs release them.

use std::sync::Arc;

use bytes::{BufMut, BytesMut};
use weir_core::{
    Digest, Error, Keyspace,
    blob::{BlobStore, Inventory, Lease, Verified, put_blob},
    disk::Disk,
    testing::{SimDisk, sample},
    types::key::ActionKey,
};

use super::{LEASE_OVER, small};
use crate::{Capacity, INDEX_BYTES_PER_BLOB, LocalStore, StoreConfig};

/// A blob size just above the limit for segments, so that the blob gets its own file.
const LARGE: usize = (1 << 20) + 1;

fn open(disk: &SimDisk, config: StoreConfig) -> Arc<LocalStore> {
    LocalStore::open(config, Arc::new(disk.clone())).unwrap()
}

fn of_mib(mib: u64) -> StoreConfig {
    let capacity = Capacity::Bytes(mib << 20);
    StoreConfig {
        capacity,
        ..small()
    }
}

/// Uploads blobs of a team until one is rejected, or `max_blobs` are stored.
async fn fill(
    store: &LocalStore,
    team: u32,
    first_seed: u64,
    len: usize,
    max_blobs: u64,
) -> (Vec<Digest>, Option<String>) {
    let mut stored = Vec::new();
    for seed in first_seed..first_seed + max_blobs {
        let blob = Verified::of_within(sample(seed, len), Keyspace::of_namespace(team));
        let digest = blob.digest();
        match put_blob(store, blob).await {
            Ok(_) => stored.push(digest),
            Err(Error::Exhausted(reason)) => return (stored, Some(reason)),
            Err(error) => panic!("{error}"),
        }
    }
    (stored, None)
}

fn has_all(store: &LocalStore, blobs: &[Digest]) -> bool {
    blobs.iter().all(|digest| store.index.contains(digest))
}

#[tokio::test]
async fn a_full_index_rejects_uploads_while_its_blobs_are_leased_and_then_evicts() {
    let store = open(&SimDisk::new(), small());
    store.limit_index(160 * INDEX_BYTES_PER_BLOB);
    let (leased, reason) = fill(&store, 0, 0, 50, 1_000).await;
    assert_eq!(leased.len(), 160);
    assert!(reason.unwrap().contains("node.memory_limit"));
    assert!(store.report().volume.why.contains("node.memory_limit"));
    assert!(has_all(&store, &leased));

    store.clock.advance(LEASE_OVER);
    assert_eq!(fill(&store, 0, 1_000, 50, 120).await.1, None);
    assert!(store.report().blobs <= 160);
}

#[tokio::test]
async fn an_index_over_its_share_opens_whole_and_grows_no_further() {
    let disk = SimDisk::new();
    let store = open(&disk, small());
    let (old, _) = fill(&store, 0, 0, 5_000, 300).await;
    store.clock.advance(LEASE_OVER);
    store.close();
    drop(store);

    let store = open(&disk, small());
    store.limit_index(100 * INDEX_BYTES_PER_BLOB);
    assert!(has_all(&store, &old));
    store.clock.advance(LEASE_OVER);
    assert_eq!(fill(&store, 0, 1_000, 5_000, 50).await.1, None);
    let blobs = store.report().blobs;
    assert!((250..=300).contains(&blobs), "{blobs}");
}

#[tokio::test]
async fn uploads_leave_inodes_to_others_and_evict_for_them() {
    let disk = SimDisk::new();
    disk.set_files_max(60);
    let store = open(&disk, of_mib(1_024));
    let (leased, reason) = fill(&store, 0, 0, LARGE, 60).await;
    assert!(reason.unwrap().starts_with("no inodes"));
    assert!(leased.len() > 10 && has_all(&store, &leased));
    assert!(disk.free_files().unwrap() >= 8);

    for round in 1..=8 {
        store.clock.advance(LEASE_OVER);
        assert_eq!(fill(&store, 0, 100 * round, LARGE, 4).await.1, None);
    }
}

#[tokio::test]
async fn leased_blobs_leave_another_team_its_share_and_others_may_use_it() {
    const BLOB: usize = 40_000;
    let store = open(&SimDisk::new(), of_mib(8));
    store.set_shares([(1, 30), (2, 30)].into());
    let share = store.volume.high_water() / 100 * 30 / BLOB as u64;
    let (flood, reason) = fill(&store, 1, 0, BLOB, 1_000).await;
    assert!(reason.unwrap().contains("shares of other instances"));
    assert!(flood.len() as u64 > 2 * share, "nobody has the rest");
    assert_eq!(fill(&store, 2, 0, BLOB, share * 9 / 10).await.1, None);
    assert!(has_all(&store, &flood));
}

#[tokio::test]
async fn a_short_lease_ends_early_and_shortens_no_other() {
    let store = open(&SimDisk::new(), small());
    store.set_lease(Lease::of(3_600));
    let blobs = [1, 2, 3].map(|seed| Verified::of(sample(seed, LARGE)));
    let [abandoned, shared, extended] = blobs.each_ref().map(Verified::digest);
    put_blob(&*store, blobs[1].clone()).await.unwrap();
    for stored in store.put_leased(blobs.into(), Lease::of(5)).await {
        stored.unwrap();
    }
    store
        .find_missing(&[extended], Lease::of(3_600))
        .await
        .unwrap();
    store.clock.advance(600);
    store.evict(u64::MAX);
    let kept = [abandoned, shared, extended].map(|digest| store.index.contains(&digest));
    assert_eq!(kept, [false, true, true]);
}

#[tokio::test]
async fn overwrites_of_a_key_take_neither_index_nor_space() {
    let disk = SimDisk::new();
    let space = Keyspace::SHARED.results();
    let key = ActionKey([1; 16]);
    let version = |number: u32| {
        let mut bytes = BytesMut::from(&key.0[..]);
        bytes.put_u32(number);
        bytes.put_bytes(7, 10_000);
        Verified::of_within(bytes.freeze(), space)
    };
    let store = open(&disk, of_mib(2));
    // Write five times the capacity within one lease.
    for number in 1..=1_000 {
        put_blob(&*store, version(number)).await.unwrap();
    }
    assert_eq!(store.report().blobs, 4);
    drop(store);
    let store = open(&disk, of_mib(2));
    assert_eq!(store.report().blobs, 4);
    let newest = store.newest_result(space, key).await.unwrap().unwrap();
    assert_eq!(newest.digest(), version(1_000).digest());
}
