//! Reads of stored blobs. Every byte is checked against its checksum before it is returned.

pub(crate) mod buffers;
pub(crate) mod decoded;
pub(crate) mod large;
mod small;
pub(crate) mod verify;

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use futures::{TryStreamExt, stream};
use weir_core::{
    Digest, Error,
    blob::{BlobStream, Frame, FrameStream, SMALL_BLOB_BYTES, STREAM_BUFFER_BYTES, collect},
};

use self::{buffers::Buffers, decoded::DecodedCache, large::OpenFile};
use crate::{
    blocking::ReadPool, files::OpenFileLimit, index::Index, layout::Body, quarantine::Quarantine,
    segments::Segments, volume::Volume,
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
        let small = self.read_all_small(digests, PLAIN, Body::into_bytes);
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
    ) -> Vec<Result<Vec<Frame>, Error>> {
        let mut results = self.read_all_small(digests, Form::Stored, as_frames).await;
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
            .run(move || OpenFile::open(reader, &digest))
            .await?
    }

    /// Reads a small blob. If it is compressed, `decode` runs on the async thread only within the
    /// budget of `form`.
    async fn read_one<T: Send + 'static>(
        self: &Arc<Self>,
        digest: Digest,
        mut form: Form,
        decode: impl Fn(Body) -> Option<T> + Send + 'static,
    ) -> Result<T, Error> {
        if let Some(decoded) = self.read_cached(&digest, &mut form).and_then(&decode) {
            return Ok(decoded);
        }
        let reader = self.clone();
        self.pool
            .run(move || reader.read_small(&digest, form, decode))
            .await?
    }

    /// Reads the small blobs of a batch, which share one decompression budget. The results for
    /// large and empty blobs are left at their default value.
    async fn read_all_small<T: Clone + Default + Send + 'static>(
        self: &Arc<Self>,
        digests: &[Digest],
        mut form: Form,
        decode: fn(Body) -> Option<T>,
    ) -> Vec<Result<T, Error>> {
        let mut results = vec![Ok(T::default()); digests.len()];
        let mut small = self.in_disk_order(digests);
        small.retain(|index| {
            let digest = digests[*index];
            !digest.is_empty_blob() && digest.size <= SMALL_BLOB_BYTES
        });
        let bytes: u64 = small.iter().map(|index| digests[*index].size).sum();
        if bytes <= READ_IN_PLACE_BYTES {
            small.retain(|index| {
                let cached = self.read_cached(&digests[*index], &mut form);
                let decoded = cached.and_then(decode);
                decoded.map(|it| results[*index] = Ok(it)).is_none()
            });
        }
        if !small.is_empty() {
            let reader = self.clone();
            let wanted: Vec<_> = small.iter().map(|index| digests[*index]).collect();
            let read = move || {
                wanted
                    .iter()
                    .map(|it| reader.read_small(it, form, decode))
                    .collect()
            };
            let read: Result<Vec<_>, _> = self.pool.run(read).await;
            let read = read.unwrap_or_else(|error| vec![Err(error); small.len()]);
            for (index, result) in small.into_iter().zip(read) {
                results[index] = result;
            }
        }
        results
    }
}

fn as_frames(body: Body) -> Option<Vec<Frame>> {
    Some(body.into_frames())
}
