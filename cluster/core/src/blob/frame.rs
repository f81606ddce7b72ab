//! Frames: parts of a blob as they are stored, compressed or not.
//!
//! Frames are independent of each other. A range read therefore needs only the frames that it
//! overlaps, and concatenated zstd frames form a valid zstd stream.

use std::{pin::Pin, sync::LazyLock, thread};

use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use parking_lot::Mutex;
use zstd::zstd_safe::{CCtx, DCtx, find_frame_compressed_size, get_frame_content_size};

use super::BlobStream;
use crate::{Digest, Error, blocking};

/// Maximum uncompressed size of a compressed frame, in bytes.
pub const FRAME_BYTES: usize = 256 << 10;

/// A stream of the frames of a whole blob, in order. It ends with an error if a frame cannot be
/// read.
pub type FrameStream = Pin<Box<dyn Stream<Item = Result<Frame, Error>> + Send>>;

/// A consecutive part of a blob, either uncompressed or as one zstd frame.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Frame {
    Plain(Bytes),
    /// One zstd frame that decompresses to `len` bytes, at most [`FRAME_BYTES`].
    Zstd {
        bytes: Bytes,
        len: u32,
    },
}

static ENCODERS: ContextPool<CCtx<'static>> = ContextPool::new(CCtx::create);
static DECODERS: ContextPool<DCtx<'static>> = ContextPool::new(DCtx::create);

/// Maximum number of idle contexts in a pool. More are in use only while threads wait for a core.
static MAX_IDLE_CONTEXTS: LazyLock<usize> =
    LazyLock::new(|| 2 * thread::available_parallelism().map_or(1, usize::from));

/// Idle zstd contexts, because creating one costs more than compressing a small blob.
///
/// Thread-local contexts would need no lock. But work rotates through all of Tokio's blocking
/// threads, of which an overloaded machine has many, and each would end up with its own.
struct ContextPool<T> {
    // A blocking mutex: held to take or return a context.
    idle: Mutex<Vec<T>>,
    create: fn() -> T,
}

impl<T> ContextPool<T> {
    const fn new(create: fn() -> T) -> Self {
        let idle = Mutex::new(Vec::new());
        Self { idle, create }
    }

    /// Runs `work` with the most recently used context, or with a new one if none is idle.
    fn with<R>(&self, work: impl FnOnce(&mut T) -> R) -> R {
        let context = self.idle.lock().pop();
        let mut context = context.unwrap_or_else(self.create);
        let result = work(&mut context);
        let mut idle = self.idle.lock();
        if idle.len() < *MAX_IDLE_CONTEXTS {
            idle.push(context);
        }
        result
    }
}

impl Frame {
    /// Compresses a buffer of at most [`FRAME_BYTES`]. Returns a plain frame if compression saves
    /// less than 10%.
    #[must_use]
    pub fn compress(plain: Bytes, level: i32) -> Self {
        debug_assert!(plain.len() <= FRAME_BYTES);
        let mut bytes = Vec::with_capacity(zstd::zstd_safe::compress_bound(plain.len()));
        let outcome = ENCODERS.with(|context| context.compress(&mut bytes, &plain, level));
        if outcome.is_err() || bytes.len() * 10 > plain.len() * 9 {
            return Self::Plain(plain);
        }
        bytes.shrink_to_fit();
        Self::Zstd {
            bytes: bytes.into(),
            len: plain.len() as u32,
        }
    }

    /// Compresses a buffer of any size, splitting it into as many frames as needed.
    #[must_use]
    pub fn compress_all(plain: &Bytes, level: i32) -> Vec<Self> {
        let parts = plain.chunks(FRAME_BYTES).map(|part| plain.slice_ref(part));
        parts.map(|part| Self::compress(part, level)).collect()
    }

    #[must_use]
    pub fn is_compressed(&self) -> bool {
        matches!(self, Self::Zstd { .. })
    }

    /// Checks the frame's headers without decompressing it. This is enough for frames that are only
    /// forwarded, because a decoder rejects a frame whose content exceeds the size in its header.
    #[must_use]
    pub fn is_well_formed(&self) -> bool {
        let Self::Zstd { bytes, len } = self else {
            return true;
        };
        (1..=FRAME_BYTES).contains(&(*len as usize))
            && find_frame_compressed_size(bytes) == Ok(bytes.len())
            && get_frame_content_size(bytes).is_ok_and(|size| size == Some(u64::from(*len)))
    }

    /// Returns `true` for a zstd frame that can be stored and served to clients as it is.
    pub(super) fn is_storable(&self) -> bool {
        self.encoded().len() < self.plain_len() && self.is_well_formed()
    }

    /// Returns the uncompressed length of the frame, in bytes.
    #[must_use]
    pub fn plain_len(&self) -> usize {
        match self {
            Self::Plain(bytes) => bytes.len(),
            Self::Zstd { len, .. } => *len as usize,
        }
    }

    /// Returns the frame's bytes as they are stored or sent.
    #[must_use]
    pub fn encoded(&self) -> &Bytes {
        match self {
            Self::Plain(bytes) | Self::Zstd { bytes, .. } => bytes,
        }
    }

    /// Returns the uncompressed bytes, or `None` if the frame is damaged. Never allocates more than
    /// the declared length.
    #[must_use]
    pub fn decompress(self) -> Option<Bytes> {
        let (bytes, len) = match self {
            Self::Plain(bytes) => return Some(bytes),
            Self::Zstd { len, .. } if len as usize > FRAME_BYTES => return None,
            Self::Zstd { bytes, len } => (bytes, len as usize),
        };
        let mut plain = Vec::with_capacity(len);
        let written = DECODERS.with(|context| context.decompress(&mut plain, &bytes));
        (written == Ok(len)).then(|| plain.into())
    }

    /// Decompresses and concatenates the frames of a small blob. Returns [`Error::Corrupt`] if a
    /// frame is damaged, or if the total length differs from the blob's size.
    pub fn join(digest: Digest, frames: Vec<Self>) -> Result<Bytes, Error> {
        let len: u64 = frames.iter().map(|frame| frame.plain_len() as u64).sum();
        let frames = frames.into_iter().map(Self::decompress);
        let parts = (len == digest.size).then(|| frames.collect::<Option<Vec<_>>>());
        match parts.flatten().ok_or(Error::Corrupt(digest))? {
            parts if parts.len() == 1 => Ok(parts[0].clone()),
            parts => Ok(parts.concat().into()),
        }
    }

    /// Decompresses the frame on a blocking thread. A damaged frame is reported as corruption of
    /// `digest`.
    pub async fn into_plain(self, digest: Digest) -> Result<Bytes, Error> {
        if let Self::Plain(bytes) = self {
            return Ok(bytes);
        }
        let plain = blocking::run(|| self.decompress()).await;
        plain.map_err(interrupted)?.ok_or(Error::Corrupt(digest))
    }

    /// Decompresses a stream of frames. A damaged frame yields [`Error::Corrupt`].
    pub fn decompress_stream(digest: Digest, frames: FrameStream) -> BlobStream {
        Box::pin(frames.and_then(move |frame| frame.into_plain(digest)))
    }

    /// Applies [`Self::join`] to each blob of a batch, on a blocking thread if any frame is
    /// compressed.
    pub async fn join_batch(
        digests: &[Digest],
        blobs: Vec<Result<Vec<Self>, Error>>,
    ) -> Result<Vec<Result<Bytes, Error>>, Error> {
        let is_compressed = blobs.iter().flatten().flatten().any(Self::is_compressed);
        let digests = digests.to_vec();
        let join = move || {
            let blobs = digests.into_iter().zip(blobs);
            let joined = blobs.map(|(digest, frames)| Self::join(digest, frames?));
            joined.collect()
        };
        if is_compressed {
            blocking::run(join).await.map_err(interrupted)
        } else {
            Ok(join())
        }
    }
}

fn interrupted(error: tokio::task::JoinError) -> Error {
    Error::Internal(format!("decompressing: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::sample;

    #[test]
    fn only_frames_that_shrink_are_compressed() {
        let text = Bytes::from("weir ".repeat(9_000));
        let noise = sample(1, 45_000);
        let frame = Frame::compress(text.clone(), 3);
        assert!(frame.encoded().len() < 100 && frame.plain_len() == text.len());
        assert_eq!(frame.decompress(), Some(text));
        assert_eq!(Frame::compress(noise.clone(), 3), Frame::Plain(noise));
    }

    #[test]
    fn threads_share_contexts_and_only_a_few_stay_idle() {
        fn use_nested(pool: &ContextPool<u32>, count: usize) {
            if count > 0 {
                pool.with(|_| use_nested(pool, count - 1));
            }
        }
        let pool = ContextPool::new(|| 0);
        for _ in 0..5 {
            thread::scope(|scope| drop(scope.spawn(|| pool.with(|uses| *uses += 1))));
        }
        assert_eq!(*pool.idle.lock(), [5]);
        use_nested(&pool, *MAX_IDLE_CONTEXTS + 3);
        assert_eq!(pool.idle.lock().len(), *MAX_IDLE_CONTEXTS);
    }

    #[test]
    fn decompression_is_bounded_by_the_declared_length() {
        let frame = |plain: usize, len: usize| Frame::Zstd {
            bytes: zstd::bulk::compress(&vec![0; plain], 1).unwrap().into(),
            len: len as u32,
        };
        assert!(frame(1_000, 1_000).is_well_formed());
        assert!(frame(1_000, 1_000).decompress().is_some());
        for (plain, len) in [(1_000, 999), (1_000, 1_001), (1 << 20, 1 << 20)] {
            assert!(!frame(plain, len).is_well_formed(), "{plain} as {len}");
            assert_eq!(frame(plain, len).decompress(), None, "{plain} as {len}");
        }
    }
}
