//! Deduplication: a layer of [`ClusterBlobs`] that stores large blobs as content-defined chunks.
//!
//! ```text
//!   blob ──► record ──► table ──► chunk, chunk, …        all but the blob are stored by `inner`
//!   (its hash)                    (shared with other blobs)
//! ```
//!
//! Each part is an ordinary blob to the layers below, so replication, repair, scrubbing and
//! eviction are unaware of chunks. There are no reference counts: leasing or marking a blob leases
//! or marks all of its parts. Invariants:
//!
//! - a blob is present if it is stored whole, or if all of its parts are. Both may be true;
//! - only a blob above [`MAX_CHUNK_BYTES`] has a record, so a chunk never has one, and requests for
//!   small blobs pass through;
//! - a record is written only after the whole blob has matched its digest, and its chunks are
//!   durable;
//! - cut points depend on the bytes alone, so a blob has one possible list, which can be cached
//!   forever. The parameters in `cut` must never change.
//!
//! Unlike a failed upload of a whole blob, a failed chunked upload leaves its chunks behind until
//! they are evicted. Chunks therefore get a short lease, which is extended when the upload
//! completes.

mod cut;
mod lag;
mod lists;
mod lookup;
mod progress;
pub mod purge;
mod read;
mod retention;
mod store;
#[cfg(test)]
mod tests;
mod upload;

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use tokio::sync::{Semaphore, watch};
use weir_core::{
    BlobHash, Digest,
    blob::{ChunkList, ClusterBlobs, Lease, ListRecord},
    types::key::BlobKind,
};
use weir_metadata::{ClusterState, consensus::Consensus};

pub use self::cut::{AVERAGE_CHUNK_BYTES, MAX_CHUNK_BYTES, chunk_lengths};
use self::lists::ListCache;

/// Maximum size of a chunked blob. The chunk list of such a blob takes about 50 MB of memory.
const MAX_CHUNKED_BYTES: u64 = 256 << 30;

/// Lease on the chunks and progress records of an unfinished upload. In a full cluster, this is how
/// long the upload can be resumed. A running upload renews it.
const UNFINISHED_LEASE: Lease = Lease::of(15 * 60);

/// A layer over the cluster's blobs that stores large ones as chunks. Clones share all state.
#[derive(Clone)]
pub struct Chunked {
    inner: Arc<dyn ClusterBlobs>,
    state: watch::Receiver<Arc<ClusterState>>,
    /// The source of `state`, if that can lag behind the cluster.
    consensus: Option<Arc<dyn Consensus>>,
    config: ChunkingConfig,
    shared: Arc<Resources>,
}

/// Chunking settings of one gateway. They do not affect which blobs it can read.
#[derive(Clone, Copy, Debug)]
pub struct ChunkingConfig {
    /// Uploads larger than this are chunked. `None` stores all uploads whole.
    pub above_bytes: Option<u64>,
    /// Memory budget for chunked uploads. When it is exhausted, further uploads are stored whole.
    /// An additional quarter of this amount is used for pipelining uploads and prefetching reads.
    pub memory_bytes: u64,
}

/// Byte totals of the chunked uploads through this gateway since it started.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ChunkCounters {
    pub uploaded_bytes: u64,
    /// The part of `uploaded_bytes` that the cluster did not have yet.
    pub new_bytes: u64,
}

struct Resources {
    lists: ListCache,
    /// Hashes of the chunks that are being erased; see [`Chunked::set_erased_chunks`]. A blocking
    /// mutex, held only to clone or replace the pointer.
    erased: parking_lot::Mutex<Arc<BTreeSet<[u8; 32]>>>,
    /// Limits concurrent chunked uploads, each of which holds one permit.
    uploads: Arc<Semaphore>,
    /// Memory for pipelining uploads and prefetching reads, at one permit per MiB. Callers never
    /// wait for these permits.
    spare_mib: Arc<Semaphore>,
    /// The interrupted uploads whose final progress (their tail) is currently being stored.
    interrupted: watch::Sender<BTreeSet<BlobHash>>,
    /// `true` if the last attempt to confirm the cluster state with the leader failed.
    failed_to_catch_up: AtomicBool,
    uploaded_bytes: AtomicU64,
    new_bytes: AtomicU64,
}

impl Default for ChunkingConfig {
    fn default() -> Self {
        Self {
            above_bytes: Some(16 << 20),
            memory_bytes: 256 << 20,
        }
    }
}

impl Chunked {
    /// Creates a layer that takes `state` to be up to date. A cluster's nodes use
    /// [`Self::following`] instead.
    #[must_use]
    pub fn new(
        inner: Arc<dyn ClusterBlobs>,
        state: watch::Receiver<Arc<ClusterState>>,
        config: ChunkingConfig,
    ) -> Self {
        let permits = |count: u64| Arc::new(Semaphore::new(count.max(1) as usize));
        let shared = Arc::new(Resources {
            lists: ListCache::default(),
            erased: parking_lot::Mutex::default(),
            uploads: permits(config.memory_bytes / upload::MEMORY_BYTES),
            spare_mib: permits((config.memory_bytes / 4) >> 20),
            interrupted: watch::Sender::default(),
            failed_to_catch_up: AtomicBool::new(false),
            uploaded_bytes: AtomicU64::new(0),
            new_bytes: AtomicU64::new(0),
        });
        Self {
            inner,
            state,
            consensus: None,
            config,
            shared,
        }
    }

    #[must_use]
    pub fn counters(&self) -> ChunkCounters {
        ChunkCounters {
            uploaded_bytes: self.shared.uploaded_bytes.load(Ordering::Relaxed),
            new_bytes: self.shared.new_bytes.load(Ordering::Relaxed),
        }
    }

    /// Fails unless the nodes can make space for a blob of this size whose parts are spread over
    /// all of them. The owners of `probe` reserve their share, and release it at once.
    pub async fn check_space(&self, probe: Digest) -> Result<(), weir_core::Error> {
        let (copies, nodes) = {
            let state = self.state.borrow();
            (
                u64::from(state.settings.replicas),
                state.members.len() as u64,
            )
        };
        let size = probe
            .size
            .saturating_mul(copies)
            .div_ceil(nodes.max(copies));
        self.inner.put(Digest { size, ..probe }).await.map(drop)
    }

    /// Returns `true` if this gateway would chunk an upload of the blob.
    #[must_use]
    pub fn should_chunk(&self, blob: Digest) -> bool {
        let is_large = self
            .config
            .above_bytes
            .is_some_and(|number| blob.size > number);
        is_large && is_chunkable(blob)
    }

    fn unfinished_lease(&self) -> Lease {
        self.lease().min(UNFINISHED_LEASE)
    }

    /// Returns the lease that reads and uploads grant, from the cluster settings.
    fn lease(&self) -> Lease {
        Lease::of(self.state.borrow().settings.lease_seconds)
    }
}

/// Returns `true` if blobs of this size and kind can be stored as chunks.
fn is_chunkable(blob: Digest) -> bool {
    (MAX_CHUNK_BYTES + 1..=MAX_CHUNKED_BYTES).contains(&blob.size)
        && blob.space.kind == BlobKind::Cas
}

/// Returns those of `blobs` that can be stored as chunks, sorted and without duplicates.
fn chunkable<'a>(blobs: impl IntoIterator<Item = &'a Digest>) -> Vec<Digest> {
    let blobs = blobs.into_iter().copied();
    let mut chunkable: Vec<_> = blobs.filter(|blob| is_chunkable(*blob)).collect();
    chunkable.sort_unstable();
    chunkable.dedup();
    chunkable
}
