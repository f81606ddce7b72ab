//! Deduplication: a layer of [`ClusterBlobs`] that stores large blobs as content-defined chunks.
//!
//! ```text
//!   blob ──► record ──► table ──► chunk, chunk, …        all but the blob are stored by `inner`
//!   (its hash)                    (shared with other blobs)
//! ```
//!
//! Each part is an ordinary blob to the layers below, so replication, repair, scrubbing and
//! eviction know nothing of chunks. Nothing counts references: whatever leases or marks a blob does
//! that to all of its parts. Invariants:
//!
//! - a blob is present if it is stored whole, or if all of its parts are. Both may be true;
//! - only a blob above [`MAX_CHUNK_BYTES`] has a record, so a chunk never has one, and requests for
//!   small blobs pass through;
//! - a record is written only after the whole blob has matched its digest, and its chunks are
//!   durable;
//! - cut points depend on the bytes alone, so a blob has one possible list, which can be cached
//!   forever. The parameters in `cut` must never change.
//!
//! Unlike a whole upload, one that fails leaves its chunks behind until they are evicted. So chunks
//! get a short lease, which the end of their upload extends.

mod cut;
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
        atomic::{AtomicU64, Ordering},
    },
};

use tokio::sync::{Semaphore, watch};
use weir_core::{
    BlobHash, Digest,
    blob::{ClusterBlobs, Lease},
    types::key::BlobKind,
};
use weir_state::{ClusterState, ClusterVersion};

pub use self::cut::{AVERAGE_CHUNK_BYTES, MAX_CHUNK_BYTES, chunk_lengths};
use self::lists::ListCache;
pub use weir_core::blob::{ChunkList, ListRecord};

/// Largest blob that is chunked. Its list takes about 50 MB of memory.
const MAX_CHUNKED_BYTES: u64 = 256 << 30;

/// Lease of the chunks and the progress of an unfinished upload: the time in which it can be resumed
/// on a full cluster. An upload renews it as it goes.
const UNFINISHED: Lease = Lease::of(15 * 60);

/// The cluster's blobs, with large ones stored as chunks. Clones share everything.
#[derive(Clone)]
pub struct Chunked {
    inner: Arc<dyn ClusterBlobs>,
    state: watch::Receiver<Arc<ClusterState>>,
    config: ChunkingConfig,
    shared: Arc<Resources>,
}

/// Settings of one gateway. They do not affect which blobs it can read.
#[derive(Clone, Copy, Debug)]
pub struct ChunkingConfig {
    /// Larger uploads are chunked; `None` stores all of them whole.
    pub above_bytes: Option<u64>,
    /// Memory for the uploads that are being chunked. An upload that finds none left is stored
    /// whole. A quarter as much again lets uploads and reads work ahead.
    pub memory_bytes: u64,
}

/// Totals of the chunked uploads through this gateway since its start.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ChunkCounters {
    pub uploaded_bytes: u64,
    /// The part of `uploaded_bytes` that the cluster did not have yet.
    pub new_bytes: u64,
}

struct Resources {
    lists: ListCache,
    /// See [`Chunked::set_erased_chunks`]. A blocking mutex: held to take or put a pointer.
    erased: parking_lot::Mutex<Arc<BTreeSet<[u8; 32]>>>,
    /// One permit for each upload.
    uploads: Arc<Semaphore>,
    /// One permit for each MiB that uploads and reads hold to work ahead. Nobody waits for these.
    spare_mib: Arc<Semaphore>,
    /// The uploads whose tails are being stored.
    interrupted: watch::Sender<BTreeSet<BlobHash>>,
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
            uploaded_bytes: AtomicU64::new(0),
            new_bytes: AtomicU64::new(0),
        });
        Self {
            inner,
            state,
            config,
            shared,
        }
    }

    /// `true` if the cluster version allows chunked blobs.
    #[must_use]
    pub fn is_available(&self) -> bool {
        self.state.borrow().version >= ClusterVersion::CHUNKING
    }

    #[must_use]
    pub fn counters(&self) -> ChunkCounters {
        ChunkCounters {
            uploaded_bytes: self.shared.uploaded_bytes.load(Ordering::Relaxed),
            new_bytes: self.shared.new_bytes.load(Ordering::Relaxed),
        }
    }

    /// `true` if the cluster may have records. A node that has just joined does not know the
    /// version yet, and must not report a chunked blob as absent.
    fn may_have_records(&self) -> bool {
        self.is_available() || self.state.borrow().version == ClusterVersion::default()
    }

    fn may_be_chunked(&self, blob: Digest) -> bool {
        (MAX_CHUNK_BYTES + 1..=MAX_CHUNKED_BYTES).contains(&blob.size)
            && blob.space.kind == BlobKind::Cas
            && self.may_have_records()
    }

    /// `true` if this gateway chunks an upload of the blob.
    fn cuts(&self, blob: Digest) -> bool {
        let is_large = self.config.above_bytes.is_some_and(|it| blob.size > it);
        is_large && self.may_be_chunked(blob) && self.is_available()
    }

    /// The distinct blobs among these that may be chunked, ascending.
    fn candidates<'a>(&self, blobs: impl IntoIterator<Item = &'a Digest>) -> Vec<Digest> {
        let blobs = blobs.into_iter().copied();
        let mut candidates: Vec<_> = blobs.filter(|blob| self.may_be_chunked(*blob)).collect();
        candidates.sort_unstable();
        candidates.dedup();
        candidates
    }

    fn unfinished_lease(&self) -> Lease {
        self.lease().min(UNFINISHED)
    }

    /// The lease that reads and uploads grant.
    fn lease(&self) -> Lease {
        Lease::of(self.state.borrow().settings.lease_seconds)
    }
}
