//! Tests of the whole store.

use std::sync::Arc;

use bytes::Bytes;
use tempfile::TempDir;
use weir_core::{
    blob::{BlobStore, Lease, put_bytes},
    disk::{Disk, RealDisk},
    testing::{conformance, sample},
};

use super::{Capacity, LocalStore, StoreConfig, eviction::policy::Demand};

mod ageing;
mod checkpoints;
mod cold;
mod compressed_uploads;
mod compression;
mod contents;
mod crash;
mod decoded;
mod eviction;
mod faults;
mod fsck;
mod functions;
mod inventory;
mod layers;
mod leases;
mod losses;
mod model;
mod open_files;
mod purge;
mod ranges;
mod resources;
mod results;
mod retention;
mod scrub;
mod space;
mod stall;
mod unknown;
mod volume;
mod year;

/// The number of seconds after which a lease has certainly expired, including the extra quarter.
const LEASE_OVER: u32 = Lease::SHORT.seconds / 4 * 5 + 10;

impl LocalStore {
    /// Evicts as the maintenance thread does, and returns the number of bytes freed.
    pub(super) fn evict(&self, want: u64) -> u64 {
        let eviction = self.eviction.clone();
        let want = Demand {
            bytes: want,
            before: u32::MAX,
            only_segments: false,
        };
        let evicting = std::thread::spawn(move || eviction.evict(0, want).unwrap().freed);
        evicting.join().unwrap()
    }

    pub(super) fn write_checkpoint(&self) {
        let write = || {
            self.checkpointer
                .write_current(&self.queue, &self.remover.emptying)
        };
        // Some tests make the disk fail.
        let _ = std::thread::scope(|scope| scope.spawn(write).join().unwrap());
    }
}

/// Returns the configuration of a store so small that its segments fill up quickly.
pub(super) fn small() -> StoreConfig {
    StoreConfig {
        capacity: Capacity::Bytes(64 << 20),
        segment_bytes: 64 << 10,
        ..StoreConfig::default()
    }
}

/// Returns bytes that compress to about a third of their size.
pub(super) fn compressible(seed: u64, len: usize) -> Bytes {
    let mut bytes = sample(seed, len).to_vec();
    for block in bytes.chunks_mut(96) {
        let random = block.len().min(26);
        block[random..].fill(0);
    }
    bytes.into()
}

pub(super) fn real_disk(dir: &TempDir) -> Arc<dyn Disk> {
    Arc::new(RealDisk::new(dir.path()))
}

#[tokio::test]
async fn keeps_what_every_store_keeps() {
    let dir = tempfile::tempdir().unwrap();
    let store = LocalStore::open(small(), real_disk(&dir)).unwrap();
    conformance::check(&*store).await;
    conformance::check_inventory(&*store).await;
    store.close();
}

#[tokio::test]
async fn what_was_stored_is_there_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut digests = Vec::new();
    for round in 0..4u64 {
        let store = LocalStore::open(small(), real_disk(&dir)).unwrap();
        let missing = store.find_missing(&digests, Lease::SHORT).await.unwrap();
        assert!(missing.is_empty(), "round {round}: {missing:?}");
        for (digest, read) in digests.iter().zip(store.get_batch(&digests).await) {
            assert_eq!(weir_core::Digest::of(&read.unwrap()), *digest);
        }
        for (seed, len) in [(0, 1), (1, 5_000), (2, 70_000), (3, 1 << 20), (4, 3 << 20)] {
            let bytes = sample(1_000 * round + seed, len);
            digests.push(put_bytes(&*store, bytes).await.unwrap());
        }
        if round % 2 == 0 {
            store.close();
        }
    }
}
