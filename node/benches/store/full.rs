//! Benchmark of writes into a full store, compared with the same writes into an empty one.
//!
//! A full store has to evict as much as is written. The cost of that must not depend on how much
//! the store holds, so it is measured with increasing numbers of blobs.
//! `WEIR_BENCH_BLOBS=100000000` measures only with that number; a hundred million blobs take 7 GB
//! of memory and 15 GB of disk.

use std::{
    env,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::future::join_all;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use weir_core::{
    blob::{BlobStore, Lease, Verified, put_bytes},
    disk::RealDisk,
};
use weir_store::{Capacity, Durability, LocalStore, StoreConfig};

use super::{fresh, resident_bytes};

const BLOBS: [u64; 2] = [1_000_000, 10_000_000];

/// The number of rounds in which the two stores alternate, so that a disk that slows down affects
/// both.
const ROUNDS: u64 = 8;

/// The load of one round: blobs of one size, written by several concurrent writers.
struct Load {
    name: &'static str,
    len: usize,
    writers: usize,
    each: usize,
}

const LOADS: [Load; 2] = [
    Load {
        name: "4 MiB",
        len: 4 << 20,
        writers: 4,
        each: 8,
    },
    Load {
        name: "16 KiB",
        len: 16 << 10,
        writers: 64,
        each: 64,
    },
];

/// Returns the numbers of blobs to measure with.
pub(super) fn sizes() -> Vec<u64> {
    let wanted = env::var("WEIR_BENCH_BLOBS").ok();
    let wanted = wanted.map(|blobs| vec![blobs.parse().unwrap()]);
    wanted.unwrap_or(BLOBS.to_vec())
}

pub(super) fn measure() {
    let runtime = Runtime::new().unwrap();
    for blobs in sizes() {
        let full_dir = tempfile::tempdir().unwrap();
        let empty_dir = tempfile::tempdir().unwrap();
        let full = runtime.block_on(fill(&full_dir, blobs));
        let empty = open(&empty_dir, 100 << 30, Durability::Fsync);
        for load in &LOADS {
            let mut into_full = Duration::ZERO;
            let mut into_empty = Duration::ZERO;
            let evicted = full.report().volume.evicted_bytes;
            for _ in 0..ROUNDS {
                into_empty += runtime.block_on(load.write(&empty));
                into_full += runtime.block_on(load.write(&full));
            }
            let mib = (load.bytes() * ROUNDS) >> 20;
            let rate = |took: Duration| mib as f64 / took.as_secs_f64();
            let evicted = full.report().volume.evicted_bytes - evicted;
            println!(
                "{} into a full store of {blobs} blobs: {:.0} MiB/s, {:.2} of the {:.0} into an \
                 empty one; {mib} MiB written, {} MiB evicted",
                load.name,
                rate(into_full),
                into_empty.as_secs_f64() / into_full.as_secs_f64(),
                rate(into_empty),
                evicted >> 20,
            );
        }
        full.close();
        empty.close();
    }
}

/// Creates a full store that holds the blobs to be evicted, followed by `blobs` newer ones.
async fn fill(dir: &TempDir, blobs: u64) -> Arc<LocalStore> {
    let store = open(dir, 1 << 40, Durability::Os);
    for load in &LOADS {
        for _ in 0..=ROUNDS {
            load.write(&store).await;
        }
    }
    // Let the store time advance, so that the following blobs are not evicted first.
    tokio::time::sleep(Duration::from_secs(2)).await;
    for batch in batches(blobs) {
        let responses = store.put_batch(batch.collect()).await;
        assert!(responses.iter().all(Result::is_ok));
    }
    let used = store.report().volume.used_bytes;
    store.close();
    drop(store);
    // Eviction begins at 15/16 of the capacity that remains after reserving two segments and two
    // checkpoints.
    let reserved = 2 * StoreConfig::default().segment_bytes + 2 * 60 * blobs;
    let begun = Instant::now();
    let store = open(dir, used / 15 * 16 + reserved, Durability::Fsync);
    let took = begun.elapsed();
    let mib = resident_bytes() >> 20;
    println!("a store of {blobs} blobs opens in {took:.2?}; the process has {mib} MiB");
    store
}

/// Generates `blobs` distinct small blobs, in batches.
pub(super) fn batches(blobs: u64) -> impl Iterator<Item = impl Iterator<Item = Verified>> {
    const BATCH: u64 = 10_000;
    (0..blobs / BATCH).map(|batch| {
        let numbers = batch * BATCH..(batch + 1) * BATCH;
        let content = numbers.map(|number| Bytes::copy_from_slice(&number.to_le_bytes()));
        content.map(Verified::of)
    })
}

/// Opens a store that grants no leases.
pub(super) fn open(dir: &TempDir, capacity: u64, durability: Durability) -> Arc<LocalStore> {
    let config = StoreConfig {
        capacity: Capacity::Bytes(capacity),
        durability,
        ..StoreConfig::default()
    };
    let store = LocalStore::open(config, Arc::new(RealDisk::new(dir.path()))).unwrap();
    store.set_lease(Lease::of(0));
    store
}

impl Load {
    fn bytes(&self) -> u64 {
        (self.len * self.writers * self.each) as u64
    }

    /// Writes one round of blobs. Returns the time until the same amount has been evicted.
    async fn write(&self, store: &Arc<LocalStore>) -> Duration {
        let blobs: Vec<Vec<Bytes>> = (0..self.writers)
            .map(|_| (0..self.each).map(|_| fresh(self.len)).collect())
            .collect();
        let begun = Instant::now();
        let writers = blobs.into_iter().map(|blobs| {
            let store = store.clone();
            tokio::spawn(async move {
                for bytes in blobs {
                    put_bytes(&*store, bytes).await.unwrap();
                }
            })
        });
        for writer in join_all(writers).await {
            writer.unwrap();
        }
        // Wait until the excess is less than a segment, which is the unit of eviction.
        let spare = StoreConfig::default().segment_bytes;
        while {
            let usage = store.report().volume;
            usage.used_bytes > usage.high_water_bytes + spare
        } {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        begun.elapsed()
    }
}
