//! Tracks the resources that a store needs besides disk space: memory for its index, and inodes.
//!
//! Like disk space, each resource has a high-water mark above which blobs are evicted, and a limit
//! at which uploads wait for an eviction.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use crate::{index::Index, volume::Volume};

/// The index memory budgeted per blob, in bytes. It covers the entry, the table's spare capacity,
/// and a copy of the entry while its segment is evicted.
pub const INDEX_BYTES_PER_BLOB: u64 = 100;

/// The number of inodes that uploads leave free for Raft, checkpoints and the blobs that survive an
/// eviction. Eviction begins when fewer than twice as many are free.
const RESERVED_INODES: u64 = 12;

/// The number of inodes that one upload may use: a file or segment, and a directory.
const UPLOAD_INODES: u64 = 2;

/// One segment may use at most 1/`STEP` of the index. The high-water mark is the same fraction
/// below the limit.
const STEP: u64 = 16;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Resource {
    Index,
    Inodes,
}

impl Resource {
    pub(crate) const ALL: [Self; 2] = [Self::Index, Self::Inodes];
}

/// Tracks how much index memory and how many inodes are still available. See the [module](self).
pub(crate) struct Headroom {
    volume: Arc<Volume>,
    index: Arc<Index>,
    blob_limit: AtomicU64,
    blob_high_water: AtomicU64,
}

impl Headroom {
    pub(crate) fn new(volume: Arc<Volume>, index: Arc<Index>) -> Self {
        Self {
            volume,
            index,
            blob_limit: AtomicU64::new(u64::MAX),
            blob_high_water: AtomicU64::new(u64::MAX),
        }
    }

    /// Limits the index to `bytes` of memory. An index that is already larger keeps its size, but
    /// does not grow.
    pub(crate) fn limit_index(&self, bytes: u64) {
        let blobs = self.blobs();
        let fitting = bytes / INDEX_BYTES_PER_BLOB;
        let (limit, high_water) = if blobs > fitting {
            (blobs, blobs)
        } else {
            (fitting, fitting - fitting / STEP)
        };
        if blobs > fitting {
            tracing::warn!(
                blobs,
                fitting,
                "the index exceeds its share of the memory limit; it will not grow, so new blobs \
                 replace old ones. Raise the memory limit, or add a node"
            );
        }
        self.blob_limit.store(limit, Relaxed);
        self.blob_high_water.store(high_water, Relaxed);
    }

    pub(crate) fn blob_limit(&self) -> u64 {
        self.blob_limit.load(Relaxed)
    }

    /// Returns the part of the index's memory budget that is currently unused, in bytes.
    pub(crate) fn unused_index_bytes(&self) -> u64 {
        let unused = self.blob_limit().saturating_sub(self.blobs());
        unused.saturating_mul(INDEX_BYTES_PER_BLOB)
    }

    /// Returns the maximum number of blobs in one segment. The active segment cannot be evicted,
    /// and tiny blobs could otherwise fill the index before they fill that segment.
    pub(crate) fn blobs_per_segment(&self) -> u64 {
        (self.blob_limit() / STEP).max(1)
    }

    /// Returns `true` if an upload of `blobs` blobs stays within the limit of `resource`.
    pub(crate) fn fits(&self, resource: Resource, blobs: u64) -> bool {
        match resource {
            Resource::Index => self.blobs() + blobs <= self.blob_limit(),
            Resource::Inodes => self.volume.free_inodes() >= RESERVED_INODES + UPLOAD_INODES,
        }
    }

    pub(crate) fn is_above_high_water(&self, resource: Resource) -> bool {
        match resource {
            Resource::Index => self.blobs() > self.blob_high_water.load(Relaxed),
            Resource::Inodes => self.volume.free_inodes() < 2 * RESERVED_INODES,
        }
    }

    /// Returns `true` if a resource is so close to its high-water mark that an old replica would
    /// soon be evicted.
    pub(crate) fn is_low(&self) -> bool {
        self.blobs() > self.blob_high_water.load(Relaxed) / 8 * 7
            || self.volume.free_inodes() < 3 * RESERVED_INODES
    }

    /// Accounts for the inodes of an upload before its file is created.
    pub(crate) fn take_inodes(&self) {
        self.volume.take_inodes(UPLOAD_INODES);
    }

    fn blobs(&self) -> u64 {
        self.index.counts().totals().0
    }
}
