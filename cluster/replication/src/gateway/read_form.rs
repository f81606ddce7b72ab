//! The two forms in which blobs are read, plain bytes and stored frames, so that `get` and
//! `get_batch` have one implementation for both.

use bytes::Bytes;
use futures::{FutureExt, TryFutureExt, future::BoxFuture, stream::BoxStream};
use weir_core::{
    Digest, Error,
    blob::{BlobStore, ByteRange, Frame, plain_frames},
};

pub(super) type Pieces<P> = BoxStream<'static, Result<P, Error>>;

/// Blob data that a node has returned, as plain bytes or as frames.
pub(super) trait Content: Clone + Send + Sync + 'static {
    /// Returns the uncompressed length of the data, or `None` if it is visibly damaged.
    fn checked_len(&self) -> Option<u64>;
}

/// One item of a streamed read: a buffer of plain bytes, or a stored frame.
pub(super) trait Piece: Content {
    fn get(
        store: &dyn BlobStore,
        digest: Digest,
        range: ByteRange,
    ) -> BoxFuture<'_, Result<Pieces<Self>, Error>>;
}

/// A whole blob in a batch read, as plain bytes or as its stored frames.
pub(super) trait WholeBlob: Content {
    fn get_batch<'a>(
        store: &'a dyn BlobStore,
        digests: &'a [Digest],
    ) -> BoxFuture<'a, Vec<Result<Self, Error>>>;
}

impl Content for Bytes {
    fn checked_len(&self) -> Option<u64> {
        Some(self.len() as u64)
    }
}

impl Content for Frame {
    fn checked_len(&self) -> Option<u64> {
        self.is_well_formed().then(|| self.plain_len() as u64)
    }
}

impl Content for Vec<Frame> {
    fn checked_len(&self) -> Option<u64> {
        self.iter().map(Frame::checked_len).sum()
    }
}

impl Piece for Bytes {
    fn get(
        store: &dyn BlobStore,
        digest: Digest,
        range: ByteRange,
    ) -> BoxFuture<'_, Result<Pieces<Self>, Error>> {
        store.get(digest, range)
    }
}

impl Piece for Frame {
    /// A read that resumes on another node requests plain bytes, because that node may have
    /// different frame boundaries or none.
    fn get(
        store: &dyn BlobStore,
        digest: Digest,
        range: ByteRange,
    ) -> BoxFuture<'_, Result<Pieces<Self>, Error>> {
        if range.offset == 0 && range.length >= digest.size {
            store.get_frames(digest)
        } else {
            store.get(digest, range).map_ok(plain_frames).boxed()
        }
    }
}

impl WholeBlob for Bytes {
    fn get_batch<'a>(
        store: &'a dyn BlobStore,
        digests: &'a [Digest],
    ) -> BoxFuture<'a, Vec<Result<Self, Error>>> {
        store.get_batch(digests)
    }
}

impl WholeBlob for Vec<Frame> {
    fn get_batch<'a>(
        store: &'a dyn BlobStore,
        digests: &'a [Digest],
    ) -> BoxFuture<'a, Vec<Result<Self, Error>>> {
        store.get_frames_batch(digests)
    }
}
