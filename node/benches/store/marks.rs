//! Benchmark of a retention pass that marks every blob in a store, and of concurrent writes.
//!
//! Unlike in a cluster, the pass does not pause here. This measures its total work for one node,
//! and the longest that it could delay writes. `WEIR_BENCH_BLOBS` sets the number of blobs.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use tokio::runtime::Runtime;
use weir_core::blob::{BlobStore, Lease, Verified, put_bytes};
use weir_store::{Durability, LocalStore};

use super::{
    fresh,
    full::{batches, open, sizes},
};

/// The interval between two measured writes.
const PACE: Duration = Duration::from_millis(5);
const QUIET: Duration = Duration::from_secs(5);

pub(super) fn measure() {
    let runtime = Runtime::new().unwrap();
    for blobs in sizes() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(&dir, 1 << 40, Durability::Os);
        runtime.block_on(async {
            for batch in batches(blobs) {
                let responses = store.put_batch(batch.collect()).await;
                assert!(responses.iter().all(Result::is_ok));
            }
            let writing = Writing::start(&store);
            tokio::time::sleep(QUIET).await;
            let quiet = writing.stop().await;
            let writing = Writing::start(&store);
            let mut took = Duration::ZERO;
            for batch in batches(blobs) {
                let digests: Vec<_> = batch.map(|blob| Verified::digest(&blob)).collect();
                let begun = Instant::now();
                let missing = store.find_missing(&digests, Lease::kept(1)).await.unwrap();
                took += begun.elapsed();
                assert!(missing.is_empty());
            }
            let busy = writing.stop().await;
            println!(
                "marks of a pass on {blobs} blobs: {took:.1?}, {:.1} M a second; writes of 4 KiB \
                 in the 99th percentile {busy:.1?}, else {quiet:.1?}",
                blobs as f64 / took.as_secs_f64() / 1e6,
            );
        });
        store.close();
    }
}

/// A background task that makes small writes at a steady rate.
struct Writing {
    ended: Arc<AtomicBool>,
    task: tokio::task::JoinHandle<Vec<Duration>>,
}

impl Writing {
    fn start(store: &Arc<LocalStore>) -> Self {
        let store = Arc::clone(store);
        let ended = Arc::<AtomicBool>::default();
        let has_ended = Arc::clone(&ended);
        let task = tokio::spawn(async move {
            let mut took = Vec::new();
            while !has_ended.load(Relaxed) || took.is_empty() {
                let bytes = fresh(4096);
                let begun = Instant::now();
                put_bytes(&*store, bytes).await.unwrap();
                took.push(begun.elapsed());
                tokio::time::sleep(PACE).await;
            }
            took
        });
        Self { ended, task }
    }

    /// Stops the writes, and returns their 99th percentile latency.
    async fn stop(self) -> Duration {
        self.ended.store(true, Relaxed);
        let mut took = self.task.await.unwrap();
        took.sort();
        took[(took.len() - 1) * 99 / 100]
    }
}
