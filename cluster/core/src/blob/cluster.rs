//! The cluster's blobs as one interface, for clients, retention and admin commands alike.
//!
//! ```text
//!   services ─► PurgeFilter ─► MeteredStore ─┐
//!   RetentionTask ───────────────────────────┼─► dyn ClusterBlobs ─► Chunked ─► Replicated
//!   RetentionAdmin ──────────────────────────┘
//! ```
//!
//! A node has one `Arc<dyn ClusterBlobs>`. A layer that changes how or where a blob is stored
//! wraps it, and so must implement every method of [`ClusterBlobs`]. None has a default on
//! purpose: if a layer stored a blob under other digests and marks passed through it unchanged,
//! its data would be evicted despite a pin, and its refs removed as lost (guarantee P7).
//!
//! A layer has two more duties that the compiler does not enforce:
//!
//! - Pushes and fetches mark blobs through [`Lease::pass`](super::Lease::pass), so a lease must
//!   reach everything that the blob is stored as.
//! - The defaults of [`BlobStore`] describe a single store. Put
//!   `#[deny(clippy::missing_trait_methods)]` on the layer's implementation.
//!
//! Filters that only hide or count the requests of clients are plain [`BlobStore`]s above the
//! shared handle.
//!
//! These parts work below all layers, because they handle stored copies and never follow a ref:
//!
//! - repair, handoff, scrubbing, eviction, and the copy counts of `weir status`;
//! - the peer service, which responds from the local store;
//! - the action cache, whose records are small, have their own keyspace and quorum, and are never
//!   marked. The outputs that a record names are checked through this interface;
//! - the erasure of purged blobs, which each store does by hash. The search for a purged blob and
//!   for its refs uses this interface; the chunking layer finds the chunks to erase with it.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use async_trait::async_trait;
use bytes::Bytes;

use super::{BlobStore, BlobStream, ChunkList};
use crate::{Digest, Error, NodeId};

/// All blobs of a cluster: a [`BlobStore`], and the operations that retention needs.
///
/// No method of this trait counts as a use of a blob, or retention would keep unwanted blobs
/// forever. Nor does any count as client traffic, to which repair yields.
#[async_trait]
pub trait ClusterBlobs: BlobStore {
    /// Protects all copies of the blobs from eviction until a retention pass after `pass` has
    /// ended without marking them.
    ///
    /// An unreachable node is not an error, since it keeps its earlier marks. An error means that
    /// something may be unmarked on a node that was reached: the pass must not end.
    async fn mark(&self, blobs: &[Digest], pass: u32) -> Result<MarkOutcome, Error>;

    /// Determines which blobs are certainly lost, and how long the others have been idle.
    async fn presence(&self, blobs: BTreeSet<Digest>) -> Presence;

    /// Reports on the copy of each owner of a blob, and of every other node that holds one.
    async fn locate(&self, blob: Digest) -> Vec<CopyStatus>;

    /// Like [`Self::locate`] for distinct blobs, but only for copies stored under exactly these
    /// digests. If `read` is set, each holder also verifies its copies on disk and reports damage as
    /// [`Error::Corrupt`].
    async fn check_copies(&self, stored: &[Digest], read: bool) -> Vec<Vec<CopyStatus>> {
        let mut copies = Vec::with_capacity(stored.len());
        for blob in stored {
            copies.push(self.locate(*blob).await);
        }
        for copy in copies.iter_mut().flatten().filter(|_| read) {
            let reason = "this storage layer cannot verify single copies";
            copy.idle_seconds = Err(Error::Unsupported(reason.into()));
        }
        copies
    }

    /// Returns the chunk lists of those `blobs` that are stored as chunks. A list takes about 0.02%
    /// of the size of its blob.
    async fn stored_as(&self, blobs: &[Digest]) -> Result<HashMap<Digest, Arc<ChunkList>>, Error>;

    /// Opens a blob as a stream. Returns [`Error::NotFound`] only if the blob is certainly absent.
    async fn peek(&self, blob: Digest) -> Result<BlobStream, Error>;

    /// Reads a blob into memory, switching to another copy if one fails midway. Returns
    /// [`Error::NotFound`] only if the blob is certainly absent.
    async fn peek_whole(&self, blob: Digest) -> Result<Bytes, Error>;

    /// Reads blobs into memory with few messages. Best effort: a blob that is omitted from the
    /// result may still be readable with [`Self::peek_whole`].
    async fn peek_batch(&self, blobs: &[Digest]) -> HashMap<Digest, Bytes>;

    /// Like [`Self::peek_batch`], but returns the stored frames of small blobs without verifying
    /// them.
    async fn peek_frames_batch(&self, blobs: &[Digest]) -> HashMap<Digest, Vec<super::Frame>> {
        let read = self.peek_batch(blobs).await.into_iter();
        read.map(|(blob, bytes)| (blob, vec![super::Frame::Plain(bytes)]))
            .collect()
    }
}

/// Result of [`ClusterBlobs::mark`].
#[derive(Default, Debug)]
pub struct MarkOutcome {
    /// Blobs that none of the responding nodes holds.
    pub absent: Vec<Digest>,
    /// Nodes that did not confirm their marks, each with the cause.
    pub unreached: BTreeMap<NodeId, Error>,
}

/// Result of [`ClusterBlobs::presence`]. A blob that is neither lost nor in `idle` is
/// indeterminate.
#[derive(Default, Debug)]
pub struct Presence {
    /// Blobs that are certainly gone. Retention removes the refs that need them.
    pub lost: BTreeSet<Digest>,
    /// The blobs that were found, with the seconds since the last use of any copy.
    pub idle: HashMap<Digest, u32>,
    /// `true` if the nodes that did not respond could hold every copy of a durably stored blob.
    pub may_hide_blobs: bool,
}

/// The status of one node's copy of a blob.
#[derive(Debug)]
pub struct CopyStatus {
    pub node: NodeId,
    pub is_owner: bool,
    /// Time since the last use of the copy; `None` if the node has no copy.
    pub idle_seconds: Result<Option<u32>, Error>,
}

/// Returns how many leading `sizes` add up to at most `limit`. The first size always counts, even
/// if it exceeds the limit.
pub fn batch_len(sizes: impl IntoIterator<Item = u64>, limit: u64) -> usize {
    let mut sum = 0_u64;
    let fits = |(index, size): &(usize, u64)| {
        sum = sum.saturating_add(*size);
        sum <= limit || *index == 0
    };
    sizes.into_iter().enumerate().take_while(fits).count()
}

/// Splits blobs into batches of at most `limit` bytes. A larger blob is a batch of its own.
#[must_use]
pub fn batches_by_size(blobs: &[Digest], limit: u64) -> Vec<&[Digest]> {
    let mut sum = 0;
    let fits = |last: &Digest, next: &Digest| {
        sum += last.size;
        let fits = sum + next.size <= limit;
        if !fits {
            sum = 0;
        }
        fits
    };
    blobs.chunk_by(fits).collect()
}
