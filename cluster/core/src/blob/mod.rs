//! Blob storage interface, implemented by the local disk, the replicated cluster
//! and the test doubles.
//!
//! The basic operations are `find_missing`, `get` and `put`; the last two also have batch forms for
//! small blobs. `size_of` serves clients that know only a blob's hash. Three further queries give
//! different results only in a degraded replicated store. [`ClusterBlobs`] adds what retention
//! needs, and is the interface for layers above replication.
//!
//! Every implementation upholds these invariants, which `testing::conformance` checks:
//!
//! - the empty blob is always present and never stored;
//! - bytes read under a digest match that digest, including in range reads;
//! - only [`stage::Verified`] bytes, or an upload that matched, are ever stored;
//! - when `put` has returned OK the blob is durable as the store is configured;
//! - a failed or dropped upload leaves nothing behind, other than chunks.

use std::pin::Pin;

use async_trait::async_trait;
use bytes::Bytes;
use futures::{Stream, TryStreamExt};

use crate::{BlobHash, Digest, Error, Keyspace};

mod checked_frame;
mod chunk_list;
mod cluster;
mod copies;
mod copy_stream;
mod frame;
mod gather;
pub mod inventory;
pub mod listing;
pub mod stage;
mod verification;

pub use checked_frame::{CheckedFrame, MIN_COMPRESSED_BYTES, may_shrink};
pub use chunk_list::{ChunkList, ListRecord};
pub use cluster::{ClusterBlobs, CopyStatus, MarkOutcome, Presence, batch_len, batches_by_size};
pub use copies::Copies;
pub use copy_stream::copy_frames;
pub use copy_stream::{CopyError, copy_stream};
pub use frame::{FRAME_BYTES, Frame, FrameStream};
pub use gather::Gathered;
pub use inventory::ScanPage;
pub use inventory::{Held, Inventory, OfferVerdict, Summaries, Summary, Version};
pub use listing::{Listing, SlotQuery};
pub use stage::{BufferedStage, Stage, Staged, Verified, VerifiedPieces};
pub use verification::{VerifySteps, verify_stream};

/// Maximum size of a blob that is sent in batches and stored in a segment. Larger blobs are
/// streamed, and each is stored in its own file.
pub const SMALL_BLOB_BYTES: u64 = 1 << 20;

/// Maximum size of one buffer in a stream. This is well below the 4 MiB message limit of gRPC
/// clients.
pub const STREAM_BUFFER_BYTES: usize = 1 << 20;

/// Number of leading bytes of a streamed upload that are buffered, so that they can be resent to
/// another node. The buffer is discarded once the upload exceeds this size.
pub const REPLAY_BYTES: usize = 4 << 20;

/// The bytes of a blob as a stream of non-empty buffers of at most [`STREAM_BUFFER_BYTES`]. If the
/// blob cannot be read completely, the stream ends with an error; it is never silently truncated.
pub type BlobStream = Pin<Box<dyn Stream<Item = Result<Bytes, Error>> + Send>>;

/// A byte range of a blob: at most `length` bytes, starting at `offset`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ByteRange {
    pub offset: u64,
    pub length: u64,
}

/// Protection from eviction, granted to a blob when it is found or stored.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Lease {
    /// Duration of the lease from now. Expiry times are rounded, so a lease may last a few minutes
    /// longer.
    pub seconds: u32,
    /// Number of the retention pass that protects the blob until a later pass has ended, or 0 for
    /// none. See `weir_replication::retention`.
    pub pass: u32,
    pub recency: Recency,
}

/// How a lease changes a blob's place in the eviction order. The numbers are sent between nodes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Recency {
    /// The blob counts as used now, if the lease [is a use](Lease::is_use).
    Refresh = 0,
    Keep = 1,
    /// The blob counts as unused for months, unless it is retained.
    Demote = 2,
}

/// A store's response to a request to upload a blob.
pub enum Put {
    /// The blob is already stored, and its lease has been renewed.
    Present,
    /// The blob is missing, and its bytes should be written to this upload.
    Upload(Box<dyn Upload>),
}

/// A content-addressed store of blobs. See the [module](self) for the invariants of all
/// implementations.
///
/// A remote store may fail a whole batch. Every result in the batch is then the same error; see
/// [`batch_outcome`].
#[async_trait]
pub trait BlobStore: Send + Sync + 'static {
    /// Returns the indices of the missing digests, in ascending order. The leases of all other
    /// blobs are renewed before this returns. `digests` may contain duplicates.
    async fn find_missing(&self, digests: &[Digest], lease: Lease) -> Result<Vec<u32>, Error>;

    /// Returns the size of the blob with this hash, which all other operations need as part of the
    /// digest. Returns `None` only if the blob is certainly absent. Does not count as a use.
    async fn size_of(&self, blob: BlobHash) -> Result<Option<u64>, Error>;

    /// Reads one blob as a stream. Fails with [`Error::NotFound`] if the blob is missing, and with
    /// [`Error::OutOfRange`] if the range starts past its end. A range that starts exactly at the
    /// end yields an empty stream.
    async fn get(&self, digest: Digest, range: ByteRange) -> Result<BlobStream, Error>;

    /// Reads whole blobs, each no larger than [`SMALL_BLOB_BYTES`] or the caller's own limit.
    /// Returns one result per digest, in order.
    async fn get_batch(&self, digests: &[Digest]) -> Vec<Result<Bytes, Error>>;

    /// Reads a whole blob like [`Self::get`], but does not decompress compressed frames.
    async fn get_frames(&self, digest: Digest) -> Result<FrameStream, Error> {
        Ok(plain_frames(self.get(digest, ByteRange::ALL).await?))
    }

    /// Like [`Self::get_batch`], but does not decompress compressed frames.
    async fn get_frames_batch(&self, digests: &[Digest]) -> Vec<Result<Vec<Frame>, Error>> {
        plain_frames_batch(self.get_batch(digests).await)
    }

    /// Begins a streamed upload, unless the blob is already stored.
    async fn put(&self, digest: Digest) -> Result<Put, Error>;

    /// Stores whole blobs. Returns one result per blob, in order, once all of them are durable.
    async fn put_batch(&self, blobs: Vec<Verified>) -> Vec<Result<(), Error>>;

    /// Like [`Self::put_batch`], but grants at most the given lease, for blobs that may soon be
    /// garbage. A blob that is already stored keeps its lease if that is longer, and any use
    /// extends the lease.
    async fn put_leased(&self, blobs: Vec<Verified>, _lease: Lease) -> Vec<Result<(), Error>> {
        self.put_batch(blobs).await
    }

    /// Finds out which blobs have at least one copy, and renews the leases of all copies.
    /// Unlike [`Self::find_missing`], it needs no quorum.
    async fn find_copies(&self, digests: &[Digest], lease: Lease) -> Result<Copies, Error> {
        self.find_missing(digests, lease).await.map(Copies::lacking)
    }

    /// Returns `true` if every blob that was stored on a write quorum still has a reachable copy.
    /// Sends no messages.
    fn reaches_every_quorum(&self) -> bool {
        true
    }

    /// Checks that enough nodes would accept an upload to this keyspace now. The error is the
    /// one that the upload would get: [`Error::Exhausted`] if the cluster is only full.
    async fn check_writable(&self, _space: Keyspace) -> Result<(), Error> {
        Ok(())
    }
}

/// An upload in progress. Dropping it aborts the upload and discards its data.
#[async_trait]
pub trait Upload: Send {
    /// Writes the next bytes, and returns once a bounded buffer has accepted them. The upload
    /// cannot continue after an error.
    async fn write(&mut self, buffer: Bytes) -> Result<(), Error>;

    /// Like [`Self::write`], but nodes send and store the frame's compressed form if it has one.
    async fn write_frame(&mut self, frame: CheckedFrame) -> Result<(), Error> {
        self.write(frame.into_plain()).await
    }

    /// Like [`Self::write`], with the same bytes also provided as `frames`. An upload to another
    /// node sends the frames instead of the buffer, without checking them.
    async fn write_compressed(&mut self, buffer: Bytes, _frames: &[Frame]) -> Result<(), Error> {
        self.write(buffer).await
    }

    /// Completes the upload after all bytes have been written. On success, the bytes matched the
    /// digest and the blob is durable and visible.
    async fn commit(self: Box<Self>) -> Result<(), Error>;

    /// Like [`Self::commit`], but returns the chunks that the upload has added, or `None` if it has
    /// stored the blob whole.
    async fn commit_with_new_chunks(self: Box<Self>) -> Result<Option<Vec<Digest>>, Error> {
        self.commit().await.map(|()| None)
    }

    /// Makes the upload record its progress in the cluster under the given name. Must be called
    /// before the first write. Returns `false` if this is unsupported: only a chunked upload stores
    /// anything before it completes.
    fn record_progress(&mut self, _name: &str) -> bool {
        false
    }
}

impl ByteRange {
    /// The range that covers the whole blob.
    pub const ALL: Self = Self {
        offset: 0,
        length: u64::MAX,
    };

    /// Resolves this range to `start..end` within a blob of `digest.size` bytes.
    pub fn bytes_of(self, digest: Digest) -> Result<std::ops::Range<u64>, Error> {
        if self.offset > digest.size {
            return Err(Error::OutOfRange {
                digest,
                offset: self.offset,
            });
        }
        Ok(self.offset..self.offset.saturating_add(self.length).min(digest.size))
    }
}

impl Lease {
    /// Default lease granted by lookups, uploads and reads, unless the cluster settings specify
    /// another.
    pub const SHORT: Self = Self::of(3 * 60 * 60);

    /// Makes [`BlobStore::put_leased`] grant the full lease from the cluster settings.
    pub const WHOLE: Self = Self::of(u32::MAX);

    /// Returns a lease of `seconds` without a retention mark, as granted when a blob is used.
    #[must_use]
    pub const fn of(seconds: u32) -> Self {
        Self {
            seconds,
            pass: 0,
            recency: Recency::Refresh,
        }
    }

    /// Returns a lease that consists only of the mark of retention pass `pass`.
    #[must_use]
    pub const fn kept(pass: u32) -> Self {
        Self {
            pass,
            ..Self::of(0)
        }
    }

    #[must_use]
    pub const fn with(self, recency: Recency) -> Self {
        Self { recency, ..self }
    }

    /// Returns `true` if the lease counts as a use of the blob. Only a bare retention mark does
    /// not.
    #[must_use]
    pub const fn is_use(self) -> bool {
        self.seconds > 0 || self.pass == 0
    }
}

/// Wraps each buffer of a stream in a plain frame.
pub fn plain_frames(stream: BlobStream) -> FrameStream {
    Box::pin(stream.map_ok(Frame::Plain))
}

/// Wraps each non-empty blob of a batch in a single plain frame.
#[must_use]
pub fn plain_frames_batch(blobs: Vec<Result<Bytes, Error>>) -> Vec<Result<Vec<Frame>, Error>> {
    let frames = |bytes: Bytes| Vec::from_iter((!bytes.is_empty()).then_some(Frame::Plain(bytes)));
    blobs.into_iter().map(|blob| blob.map(frames)).collect()
}

/// Reads a stream into memory. The caller must have limited the size of the blob.
pub async fn collect(mut stream: BlobStream) -> Result<Bytes, Error> {
    use futures::StreamExt;
    let Some(first) = stream.next().await.transpose()? else {
        return Ok(Bytes::new());
    };
    let Some(second) = stream.next().await.transpose()? else {
        return Ok(first);
    };
    let mut all = Vec::with_capacity(first.len() + second.len());
    all.extend_from_slice(&first);
    all.extend_from_slice(&second);
    while let Some(buffer) = stream.next().await.transpose()? {
        all.extend_from_slice(&buffer);
    }
    Ok(all.into())
}

/// Separates the failure of a whole batch from failures of individual blobs. A whole batch fails if
/// the node did not respond or the batch's epoch is stale. Do not use this for reads, where a stale
/// epoch fails only the blobs that the node is missing.
pub fn batch_outcome<T>(responses: Vec<Result<T, Error>>) -> Result<Vec<Result<T, Error>>, Error> {
    match responses.first() {
        Some(Err(error @ (Error::Unreachable { .. } | Error::StaleEpoch { .. }))) => {
            Err(error.clone())
        }
        _ => Ok(responses),
    }
}

/// Stores `bytes` as a blob in the shared keyspace, and returns its digest.
pub async fn put_bytes(store: &dyn BlobStore, bytes: Bytes) -> Result<Digest, Error> {
    put_blob(store, Verified::of(bytes)).await
}

/// Stores an in-memory blob, as a batch if it is small and as a stream otherwise.
pub async fn put_blob(store: &dyn BlobStore, blob: Verified) -> Result<Digest, Error> {
    let digest = blob.digest();
    if digest.size <= SMALL_BLOB_BYTES {
        for response in store.put_batch(vec![blob]).await {
            response?;
        }
        return Ok(digest);
    }
    put_verified(store.put(digest).await?, blob).await?;
    Ok(digest)
}

/// Uploads a blob from memory, if it is not there already.
pub async fn put_verified(put: Put, blob: Verified) -> Result<(), Error> {
    let Put::Upload(mut upload) = put else {
        return Ok(());
    };
    let mut rest = blob.into_bytes();
    while !rest.is_empty() {
        let buffer = rest.split_to(rest.len().min(STREAM_BUFFER_BYTES));
        upload.write(buffer).await?;
    }
    upload.commit().await
}
