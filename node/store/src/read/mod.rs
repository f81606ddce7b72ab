//! Reads of stored blobs. Every byte is checked against its checksum before it is returned.

mod batch;
pub(crate) mod buffers;
pub(crate) mod decoded;
pub(crate) mod large;
pub(crate) mod page_cache;
pub(crate) mod pool;
mod small;
pub(crate) mod verify;

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use futures::{TryStreamExt, stream};
use weir_core::{
    Digest, Error,
    blob::{BlobStream, Frame, FrameStream, SMALL_BLOB_BYTES, STREAM_BUFFER_BYTES, collect},
};

use self::{
    batch::Wanted,
    buffers::Buffers,
    decoded::DecodedCache,
    large::OpenFile,
    page_cache::PageCache,
    pool::{Lane, ReadPool},
};
use crate::{
    files::OpenFileLimit, index::Index, layout::Body, quarantine::Quarantine, segments::Segments,
    volume::Volume,
};

/// Maximum size of a batch that is copied from the page cache on the async thread, which takes
/// about 100 µs.
const READ_IN_PLACE_BYTES: u64 = 1 << 20;

/// Maximum number of bytes per request that are decompressed on the async thread, which takes about
/// 100 µs. For less, switching threads would cost more than the work.
const DECOMPRESS_IN_PLACE_BYTES: u64 = 64 << 10;

/// The form in which a request wants small blobs.
#[derive(Clone, Copy)]
enum Form {
    Stored,
    /// Decompressed. `budget` is the number of bytes that the request may still decompress on the
    /// async thread.
    Plain {
        budget: u64,
    },
}

impl Form {
    /// Returns this form for use on a blocking thread, where decompression has no budget.
    fn unlimited(self) -> Self {
        match self {
            Self::Stored => Self::Stored,
            Self::Plain { .. } => Self::Plain { budget: u64::MAX },
        }
    }
}

const PLAIN: Form = Form::Plain {
    budget: DECOMPRESS_IN_PLACE_BYTES,
};

/// Reads blobs without counting that as a use, and quarantines damaged ones.
pub(crate) struct Reader {
    pub(crate) volume: Arc<Volume>,
    pub(crate) index: Arc<Index>,
    pub(crate) segments: Arc<Segments>,
    pub(crate) quarantine: Arc<Quarantine>,
    pub(crate) pool: ReadPool,
    pub(crate) page_cache: PageCache,
    pub(crate) buffers: Buffers,
    pub(crate) decoded: Arc<DecodedCache>,
    pub(crate) open_files: OpenFileLimit,
}

impl Reader {
    /// Streams a range of a stored blob. Does not count as a use.
    pub(crate) async fn stream(
        self: &Arc<Self>,
        digest: Digest,
        range: Range<u64>,
    ) -> Result<BlobStream, Error> {
        if range.is_empty() && (digest.is_empty_blob() || self.index.contains(&digest)) {
            return Ok(Box::pin(stream::empty()));
        }
        if digest.size > SMALL_BLOB_BYTES {
            return Ok(self.open(digest).await?.stream(range));
        }
        let part = move |body: Body| body.into_part(range.start as usize..range.end as usize);
        let bytes = self.read_one(digest, PLAIN, part).await?;
        debug_assert!(bytes.len() <= STREAM_BUFFER_BYTES);
        Ok(Box::pin(stream::once(async { Ok(bytes) })))
    }

    /// Streams the frames of a blob as they are stored. Does not count as a use.
    pub(crate) async fn frames(self: &Arc<Self>, digest: Digest) -> Result<FrameStream, Error> {
        let frames = match digest.size {
            _ if digest.is_empty_blob() => Vec::new(),
            ..=SMALL_BLOB_BYTES => self.read_one(digest, Form::Stored, as_frames).await?,
            _ => return Ok(self.open(digest).await?.frames()),
        };
        Ok(Box::pin(stream::iter(frames.into_iter().map(Ok))))
    }

    /// Reads whole blobs, and returns one result per digest, in order. Does not count as a use.
    pub(crate) async fn read_all(
        self: &Arc<Self>,
        digests: &[Digest],
    ) -> Vec<Result<Bytes, Error>> {
        let small = self.read_all_small(digests, Lane::Bulk, PLAIN, Body::into_bytes);
        let mut results = small.await;
        for (digest, result) in digests.iter().zip(&mut results) {
            if digest.size > SMALL_BLOB_BYTES {
                *result = match self.stream(*digest, 0..digest.size).await {
                    Ok(stream) => collect(stream).await,
                    Err(error) => Err(error),
                };
            }
        }
        results
    }

    /// Like [`Self::read_all`], but returns the frames as they are stored.
    pub(crate) async fn read_all_frames(
        self: &Arc<Self>,
        digests: &[Digest],
        lane: Lane,
    ) -> Vec<Result<Vec<Frame>, Error>> {
        let mut results = self
            .read_all_small(digests, lane, Form::Stored, as_frames)
            .await;
        for (digest, result) in digests.iter().zip(&mut results) {
            if digest.size > SMALL_BLOB_BYTES {
                *result = match self.frames(*digest).await {
                    Ok(frames) => frames.try_collect().await,
                    Err(error) => Err(error),
                };
            }
        }
        results
    }

    async fn open(self: &Arc<Self>, digest: Digest) -> Result<OpenFile, Error> {
        let reader = self.clone();
        self.pool
            .run(Lane::Small, move || OpenFile::open(reader, &digest))
            .await?
    }

    /// Reads a small blob. If it is compressed, `decode` runs on the async thread only within the
    /// budget of `form`.
    async fn read_one<T: Send + 'static>(
        self: &Arc<Self>,
        digest: Digest,
        mut form: Form,
        decode: impl Fn(Body) -> Option<T> + Send + Sync + 'static,
    ) -> Result<T, Error> {
        if let Some(decoded) = self.read_cached(&digest, &mut form).and_then(&decode) {
            return Ok(decoded);
        }
        let wanted = vec![self.locate(0, digest)?];
        let read = self.read_on_pool(wanted, Lane::of_blob(digest.size), form, decode);
        let (_, result) = Box::pin(read).await?.remove(0);
        result
    }

    /// Reads the small blobs of a batch, which share one decompression budget. The results for
    /// large and empty blobs are left at their default value.
    async fn read_all_small<T: Clone + Default + Send + 'static>(
        self: &Arc<Self>,
        digests: &[Digest],
        lane: Lane,
        mut form: Form,
        decode: fn(Body) -> Option<T>,
    ) -> Vec<Result<T, Error>> {
        let mut results = vec![Ok(T::default()); digests.len()];
        let mut wanted = Vec::with_capacity(digests.len());
        for (position, digest) in digests.iter().enumerate() {
            if !digest.is_empty_blob() && digest.size <= SMALL_BLOB_BYTES {
                match self.locate(position, *digest) {
                    Ok(located) => wanted.push(located),
                    Err(error) => results[position] = Err(error),
                }
            }
        }
        wanted.sort_unstable_by_key(|blob| blob.extent.location);
        let bytes: u64 = wanted.iter().map(|blob| blob.digest.size).sum();
        if bytes <= READ_IN_PLACE_BYTES {
            wanted.retain(|blob| {
                let decoded = self.read_cached(&blob.digest, &mut form).and_then(decode);
                decoded
                    .map(|decoded| results[blob.position] = Ok(decoded))
                    .is_none()
            });
        }
        let lane = match &wanted[..] {
            [] => return results,
            [only] if lane == Lane::Bulk => Lane::of_blob(only.digest.size),
            _ => lane,
        };
        let positions = Vec::from_iter(wanted.iter().map(|blob| blob.position));
        let failed = |error: Error| {
            positions
                .iter()
                .map(|position| (*position, Err(error.clone())))
                .collect()
        };
        let read = Box::pin(self.read_on_pool(wanted, lane, form, decode)).await;
        for (position, result) in read.unwrap_or_else(failed) {
            results[position] = result;
        }
        results
    }

    fn locate(&self, position: usize, digest: Digest) -> Result<Wanted, Error> {
        let extent = self.index.extent(&digest).ok_or(Error::NotFound(digest))?;
        Ok(Wanted {
            position,
            digest,
            extent,
        })
    }
}

fn as_frames(body: Body) -> Option<Vec<Frame>> {
    Some(body.into_frames())
}
