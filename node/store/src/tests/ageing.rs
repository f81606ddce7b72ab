//! Protects: an old store evicts in nearly exact LRU order, copies little, and reports true ages.

use std::sync::Arc;

use weir_core::{
    ClusterId, Digest,
    blob::{BlobStore, Inventory, Lease, Verified},
    testing::{SimDisk, sample},
};

use super::{LEASE_OVER, small};
use crate::{Capacity, LocalStore, StoreConfig, rewind};

const DAY: u32 = 86_400;
const LEN: usize = 2_000;

fn open(disk: &SimDisk, cluster: u128) -> Arc<LocalStore> {
    let config = StoreConfig {
        capacity: Capacity::Bytes(8 << 20),
        ..small()
    };
    let store = LocalStore::open(config, Arc::new(disk.clone())).unwrap();
    store.set_cluster(ClusterId(cluster));
    store
}

async fn upload(store: &LocalStore, seeds: impl Iterator<Item = u64>) -> Vec<Digest> {
    let blobs: Vec<_> = seeds.map(|seed| Verified::of(sample(seed, LEN))).collect();
    for batch in blobs.chunks(10) {
        store
            .put_batch(batch.to_vec())
            .await
            .into_iter()
            .for_each(Result::unwrap);
    }
    blobs.iter().map(Verified::digest).collect()
}

/// Returns a blob's idle days as other nodes see them, and whether they see a lease.
async fn listed(store: &LocalStore, digest: Digest) -> (u32, bool) {
    let blobs = store.list(&[digest.slot()]).await.unwrap();
    let held = blobs.iter().find(|held| held.digest == digest).unwrap();
    ((held.idle_seconds + DAY / 2) / DAY, held.lease_seconds > 0)
}

#[tokio::test]
async fn an_absence_ages_blobs_once_and_ends_no_local_lease() {
    let disk = SimDisk::new();
    let store = open(&disk, 1);
    let old = upload(&store, 0..1).await[0];
    store.follow_cluster_uptime(100 * DAY).await.unwrap();
    assert_eq!(
        listed(&store, old).await,
        (0, true),
        "a new node was not absent"
    );
    store.clock.advance(DAY);
    upload(&store, 0..1).await;
    drop(store);

    let store = open(&disk, 1);
    store.clock.advance(10);
    let new = upload(&store, 1..2).await[0];
    store.follow_cluster_uptime(126 * DAY).await.unwrap();
    store.evict(u64::MAX);
    assert_eq!(listed(&store, old).await, (25, false));
    assert_eq!(listed(&store, new).await, (0, true));
    store.close();

    let store = open(&disk, 1);
    store.follow_cluster_uptime(126 * DAY).await.unwrap();
    assert_eq!(listed(&store, old).await.0, 25);
    store.close();

    // The node rejoins a cluster that was recovered without it three days ago.
    let store = open(&disk, 2);
    assert!(store.cluster_uptime() < DAY, "it would age the other nodes");
    store.follow_cluster_uptime(3 * DAY).await.unwrap();
    assert_eq!(listed(&store, old).await.0, 28);
}

#[tokio::test]
async fn leases_and_ages_hold_for_two_centuries() {
    let disk = SimDisk::new();
    for decade in 0..20 {
        let store = open(&disk, 1);
        store.clock.advance(3_650 * DAY);
        let old = upload(&store, [2 * decade].into_iter()).await[0];
        store.clock.advance(5 * DAY);
        let leased = upload(&store, [2 * decade + 1].into_iter()).await[0];
        drop(store);

        let store = open(&disk, 1);
        assert!(store.clock.now() < rewind::DUE);
        assert_eq!(listed(&store, old).await, (5, false));
        store.evict(u64::MAX);
        assert_eq!(
            [old, leased].map(|digest| store.index.contains(&digest)),
            [false, true]
        );
        store.clock.advance(LEASE_OVER);
        store.evict(u64::MAX);
        assert!(!store.index.contains(&leased), "decade {decade}");
    }
}

mod slow {
    use super::*;

    /// Each night uploads new blobs and reuses a base, of which a few blobs change. Every tenth
    /// night, four fifths of the uploads are pinned, until pins take over half of the store.
    #[tokio::test]
    #[ignore = "slow"]
    async fn nightly_builds_beside_releases_stay_close_to_exact_lru() {
        const NEW: u64 = 100;
        const CHANGED: u64 = 5;
        let store = open(&SimDisk::new(), 1);
        let mut base: Vec<u64> = (0..200).collect();
        let mut nights = Vec::new();
        let mut pinned = Vec::new();
        for night in 1..=240 {
            store.clock.advance(DAY);
            for change in 0..CHANGED {
                let place = Digest::of(&sample(night * CHANGED + change, 8))
                    .slot()
                    .index();
                base[place % 200] = night * 1_000 + NEW + change;
            }
            let reused = upload(&store, base.iter().copied()).await;
            let new = upload(&store, (0..NEW).map(|index| night * 1_000 + index)).await;
            if night % 10 == 0 {
                let release: Vec<_> = new
                    .chunks(5)
                    .flat_map(|digests| &digests[1..])
                    .copied()
                    .collect();
                let mark = Lease {
                    seconds: 0,
                    pass: 1,
                    ..Lease::SHORT
                };
                assert_eq!(store.find_missing(&release, mark).await.unwrap(), [0; 0]);
                pinned.extend(release);
            }
            nights.push([reused, new].concat());
        }
        store.evict(
            store
                .volume
                .used()
                .saturating_sub(store.volume.high_water()),
        );

        let is_stored =
            |blobs: &&Vec<Digest>| blobs.iter().all(|digest| store.index.contains(digest));
        assert!(is_stored(&&pinned));
        let report = store.report();
        let fitting = report.volume.high_water_bytes * report.blobs / report.volume.used_bytes;
        let mut exact: std::collections::HashSet<_> = pinned.iter().collect();
        let fits = |night| {
            exact.extend::<&Vec<Digest>>(night);
            exact.len() as u64 <= fitting
        };
        let exact_hits = nights
            .iter()
            .rev()
            .map(fits)
            .take_while(|flag| *flag)
            .count();
        let hits = nights.iter().rev().take_while(is_stored).count();
        let uploaded = 240 * (NEW + CHANGED) * LEN as u64;
        let copied = report.volume.compacted_bytes;
        let segments = store.segments.all().len();
        assert!(hits * 10 >= exact_hits * 9, "{hits} of {exact_hits} nights");
        assert!(copied * 2 <= uploaded, "{copied} of {uploaded} bytes");
        assert!(segments as u64 * small().segment_bytes <= 3 * report.volume.used_bytes);
    }
}
