//! Blob storage interface, implemented by the local disk, the replicated cluster
//! and the test doubles.
//!
//! Three verbs: `find_missing`, `get`, `put`, the latter two also for batches
//! of small blobs. Beside them `size_of`, for clients that know a blob by its hash alone,
//! and three questions whose answers differ only in a replicated store that is degraded.
//! [`ClusterBlobs`] adds what retention needs, and is the seam for layers above replication.
//!
//! Invariants every implementation keeps (`testing::conformance` checks them):
//!
//! - the empty blob is always present and never stored;
//! - bytes that come out under a digest hash to it, also for a range;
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

#[doc(hidden)]
pub use checked_frame::{CheckedFrame, MIN_COMPRESSED_BYTES, may_shrink};
pub use chunk_list::{ChunkList, ListRecord};
pub use cluster::{ClusterBlobs, CopyStatus, MarkOutcome, Presence, batch_len, batches_by_size};
pub use copies::Copies;
#[doc(hidden)]
pub use copy_stream::copy_frames;
pub use copy_stream::{CopyError, copy_stream};
pub use frame::{FRAME_BYTES, Frame, FrameStream};
pub use gather::Gathered;
pub use inventory::{Held, Inventory, OfferVerdict, Summaries, Summary, Version};
pub use listing::{Listing, SlotQuery};
pub use stage::{BufferedStage, Stage, Staged, Verified, VerifiedPieces};
#[doc(hidden)]
pub use verification::{VerifySteps, verify_stream};

/// Largest blob that travels in batches and lives in segments. Above it a blob
/// is streamed and lives in a file of its own.
pub const SMALL_BLOB_BYTES: u64 = 1 << 20;

/// Largest buffer of a stream. Well under the 4 MiB that gRPC clients accept.
pub const STREAM_BUFFER_BYTES: usize = 1 << 20;
#[doc(hidden)]
pub use STREAM_BUFFER_BYTES as CHUNK_BYTES;

/// First bytes of a streamed upload that are kept in memory, to send them again
/// to another node. A longer upload keeps none of them once it is past this.
pub const REPLAY_BYTES: usize = 4 << 20;

/// The bytes of a blob as a stream of non-empty buffers of at most [`STREAM_BUFFER_BYTES`].
/// It ends with an error if the rest cannot be had; it never ends early with none.
pub type BlobStream = Pin<Box<dyn Stream<Item = Result<Bytes, Error>> + Send>>;

/// A part of a blob: at most `length` bytes from `offset` on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ByteRange {
    pub offset: u64,
    pub length: u64,
}

/// Protection from eviction of a blob that is found or stored.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Lease {
    /// Seconds from now. Kept coarsely: a lease may last a few minutes longer.
    pub seconds: u32,
    /// Retention pass that keeps the blob until a later one has ended
    /// (`weir_replication::retention`); 0 for none.
    pub pass: u32,
}

/// Answer to a request to upload a blob.
pub enum Put {
    /// It is there already, with its lease renewed.
    Present,
    /// Its bytes are wanted.
    Upload(Box<dyn Upload>),
}

/// A store of blobs by digest. See the [module](self) for the rules that all keep.
///
/// The store of another node may fail a batch as a whole: then each answer is the same
/// error, see [`batch_outcome`].
#[async_trait]
pub trait BlobStore: Send + Sync + 'static {
    /// Finds the digests that are not here, as ascending indices. The lease of all
    /// others is renewed before this returns. Digests may repeat.
    async fn find_missing(&self, digests: &[Digest], lease: Lease) -> Result<Vec<u32>, Error>;

    /// Finds the size of the blob with this hash, which all else needs as well. `None` only if
    /// the blob is certainly absent. Counts as no use.
    async fn size_of(&self, blob: BlobHash) -> Result<Option<u64>, Error>;

    /// Reads one blob as a stream. Errors: [`Error::NotFound`];
    /// [`Error::OutOfRange`] if the range begins past the end (beginning at the end
    /// is an empty stream).
    async fn get(&self, digest: Digest, range: ByteRange) -> Result<BlobStream, Error>;

    /// Reads whole blobs, each at most [`SMALL_BLOB_BYTES`] or the caller's own
    /// limit; one answer per digest, in order.
    async fn get_batch(&self, digests: &[Digest]) -> Vec<Result<Bytes, Error>>;

    /// As [`Self::get`] of the whole blob, but compressed frames stay compressed.
    async fn get_frames(&self, digest: Digest) -> Result<FrameStream, Error> {
        Ok(plain_frames(self.get(digest, ByteRange::ALL).await?))
    }

    /// As [`Self::get_batch`], but compressed frames stay compressed.
    async fn get_frames_batch(&self, digests: &[Digest]) -> Vec<Result<Vec<Frame>, Error>> {
        plain_frames_batch(self.get_batch(digests).await)
    }

    /// Begins an upload.
    async fn put(&self, digest: Digest) -> Result<Put, Error>;

    /// Stores whole blobs; one answer per blob, in order, when all are durable.
    async fn put_batch(&self, blobs: Vec<Verified>) -> Vec<Result<(), Error>>;

    /// As [`Self::put_batch`], with at most this lease for blobs that may soon be garbage. A blob
    /// that is stored already keeps a longer one, and any use extends it.
    async fn put_leased(&self, blobs: Vec<Verified>, _lease: Lease) -> Vec<Result<(), Error>> {
        self.put_batch(blobs).await
    }

    /// Finds out which blobs have at least one copy, and renews the leases of all copies.
    /// Unlike [`Self::find_missing`], it needs no quorum.
    async fn find_copies(&self, digests: &[Digest], lease: Lease) -> Result<Copies, Error> {
        self.find_missing(digests, lease).await.map(Copies::lacking)
    }

    /// `true` if a blob that had a write quorum of copies is still within reach. Sends no message.
    fn reaches_every_quorum(&self) -> bool {
        true
    }

    /// Checks that enough nodes would accept an upload to this keyspace now. The error is the
    /// one that the upload would get: [`Error::Exhausted`] if the cluster is only full.
    async fn check_writable(&self, _space: Keyspace) -> Result<(), Error> {
        Ok(())
    }
}

/// An upload under way. Dropping it aborts it and leaves nothing behind.
#[async_trait]
pub trait Upload: Send {
    /// Hands over the next bytes. Returns when they are accepted into a bounded
    /// buffer. After an error the upload is over.
    async fn write(&mut self, buffer: Bytes) -> Result<(), Error>;

    /// As [`Self::write`]. Nodes send and store the compressed form, if there is one.
    #[doc(hidden)]
    async fn write_frame(&mut self, frame: CheckedFrame) -> Result<(), Error> {
        self.write(frame.into_plain()).await
    }

    /// As [`Self::write`], with the same bytes also as `frames`. An upload to another node sends
    /// those instead, unchecked.
    async fn write_compressed(&mut self, buffer: Bytes, _frames: &[Frame]) -> Result<(), Error> {
        self.write(buffer).await
    }

    /// Ends the upload: all bytes were handed over. When it returns OK the
    /// bytes matched and the blob is durable and visible.
    async fn commit(self: Box<Self>) -> Result<(), Error>;

    /// Asks the upload, before its first byte, to record its progress in the cluster under this
    /// name. `false` if it cannot: only a chunked upload stores anything before its end.
    fn record_progress(&mut self, _name: &str) -> bool {
        false
    }
}

impl ByteRange {
    /// The whole blob.
    pub const ALL: Self = Self {
        offset: 0,
        length: u64::MAX,
    };

    /// The part of a blob of `digest.size` bytes that this range covers, as
    /// `start..end`.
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
    /// Default lease of finds, uploads and reads, where the cluster has agreed on
    /// no other.
    pub const SHORT: Self = Self::of(3 * 60 * 60);

    /// For [`BlobStore::put_leased`]: whatever the cluster has agreed.
    pub const WHOLE: Self = Self::of(u32::MAX);

    /// The lease of a use.
    #[must_use]
    pub const fn of(seconds: u32) -> Self {
        Self { seconds, pass: 0 }
    }

    /// The mark of a retention pass alone.
    #[must_use]
    pub const fn kept(pass: u32) -> Self {
        Self { seconds: 0, pass }
    }

    /// `true` if it comes with a use of the blob: all but the mark of a retention pass alone.
    #[must_use]
    pub const fn is_use(self) -> bool {
        self.seconds > 0 || self.pass == 0
    }
}

/// The buffers of a stream as plain frames.
#[must_use]
pub fn plain_frames(stream: BlobStream) -> FrameStream {
    Box::pin(stream.map_ok(Frame::Plain))
}

/// Each blob of a batch as one plain frame.
#[must_use]
pub fn plain_frames_batch(blobs: Vec<Result<Bytes, Error>>) -> Vec<Result<Vec<Frame>, Error>> {
    let frames = |bytes: Bytes| Vec::from_iter((!bytes.is_empty()).then_some(Frame::Plain(bytes)));
    blobs.into_iter().map(|blob| blob.map(frames)).collect()
}

/// Reads a stream into memory. For blobs whose size the caller has bounded.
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

/// Tells a batch that failed as a whole from one whose blobs failed: the node did not
/// answer, or the epoch of the batch was over. Not for reads, in which an old epoch fails only
/// the blobs that the node lacks.
pub fn batch_outcome<T>(responses: Vec<Result<T, Error>>) -> Result<Vec<Result<T, Error>>, Error> {
    match responses.first() {
        Some(Err(error @ (Error::Unreachable { .. } | Error::StaleEpoch { .. }))) => {
            Err(error.clone())
        }
        _ => Ok(responses),
    }
}

/// Stores bytes from memory as a shared blob.
pub async fn put_bytes(store: &dyn BlobStore, bytes: Bytes) -> Result<Digest, Error> {
    put_blob(store, Verified::of(bytes)).await
}

/// Stores a blob from memory, in a batch or as a stream by its size.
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
