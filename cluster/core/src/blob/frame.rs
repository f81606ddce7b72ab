//! Frames: parts of a blob as they are stored, compressed or not.
//!
//! Frames are independent of each other. So a range needs only its own, and zstd frames in a row
//! are a valid zstd stream.

use std::{cell::RefCell, pin::Pin};

use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use zstd::zstd_safe::{CCtx, DCtx, find_frame_compressed_size, get_frame_content_size};

use super::BlobStream;
use crate::{Digest, Error, blocking};

/// Most bytes of a blob in one compressed frame.
pub const FRAME_BYTES: usize = 256 << 10;

/// The frames of a whole blob, in order. It ends with an error if the rest cannot be read.
pub type FrameStream = Pin<Box<dyn Stream<Item = Result<Frame, Error>> + Send>>;

/// Consecutive bytes of a blob.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Frame {
    Plain(Bytes),
    /// One zstd frame that decompresses to `len` bytes, at most [`FRAME_BYTES`].
    Zstd {
        bytes: Bytes,
        len: u32,
    },
}

thread_local! {
    /// Creating a context costs more than compressing a small blob.
    static ENCODER: RefCell<CCtx<'static>> = RefCell::new(CCtx::create());
    static DECODER: RefCell<DCtx<'static>> = RefCell::new(DCtx::create());
}

impl Frame {
    /// Compresses at most [`FRAME_BYTES`]. The frame stays plain unless that saves a tenth.
    #[must_use]
    pub fn compress(plain: Bytes, level: i32) -> Self {
        debug_assert!(plain.len() <= FRAME_BYTES);
        let mut bytes = Vec::with_capacity(zstd::zstd_safe::compress_bound(plain.len()));
        let outcome = ENCODER.with_borrow_mut(|it| it.compress(&mut bytes, &plain, level));
        if outcome.is_err() || bytes.len() * 10 > plain.len() * 9 {
            return Self::Plain(plain);
        }
        bytes.shrink_to_fit();
        Self::Zstd {
            bytes: bytes.into(),
            len: plain.len() as u32,
        }
    }

    /// Compresses any number of bytes, in as many frames as they need.
    #[must_use]
    pub fn compress_all(plain: &Bytes, level: i32) -> Vec<Self> {
        let parts = plain.chunks(FRAME_BYTES).map(|part| plain.slice_ref(part));
        parts.map(|part| Self::compress(part, level)).collect()
    }

    #[must_use]
    pub fn is_compressed(&self) -> bool {
        matches!(self, Self::Zstd { .. })
    }

    /// `true` unless its headers show that it is damaged. For frames that are passed on without
    /// decompressing them: a decoder rejects a frame that outgrows the size in its header.
    #[must_use]
    pub fn is_well_formed(&self) -> bool {
        let Self::Zstd { bytes, len } = self else {
            return true;
        };
        (1..=FRAME_BYTES).contains(&(*len as usize))
            && find_frame_compressed_size(bytes) == Ok(bytes.len())
            && get_frame_content_size(bytes).is_ok_and(|size| size == Some(u64::from(*len)))
    }

    /// `true` for a zstd frame that a store can keep, and pass on to clients.
    pub(super) fn is_storable(&self) -> bool {
        self.encoded().len() < self.plain_len() && self.is_well_formed()
    }

    /// Length of the part of the blob.
    #[must_use]
    pub fn plain_len(&self) -> usize {
        match self {
            Self::Plain(bytes) => bytes.len(),
            Self::Zstd { len, .. } => *len as usize,
        }
    }

    /// The bytes as they are stored or sent.
    #[must_use]
    pub fn encoded(&self) -> &Bytes {
        match self {
            Self::Plain(bytes) | Self::Zstd { bytes, .. } => bytes,
        }
    }

    /// The part of the blob; `None` if the frame is damaged. Never allocates more than the
    /// declared length.
    #[must_use]
    pub fn decompress(self) -> Option<Bytes> {
        let (bytes, len) = match self {
            Self::Plain(bytes) => return Some(bytes),
            Self::Zstd { len, .. } if len as usize > FRAME_BYTES => return None,
            Self::Zstd { bytes, len } => (bytes, len as usize),
        };
        let mut plain = Vec::with_capacity(len);
        let written = DECODER.with_borrow_mut(|it| it.decompress(&mut plain, &bytes));
        (written == Ok(len)).then(|| plain.into())
    }

    /// Joins the frames of a small blob. [`Error::Corrupt`] if one is damaged, or if they do not
    /// add up to its size.
    pub fn join(digest: Digest, frames: Vec<Self>) -> Result<Bytes, Error> {
        let len: u64 = frames.iter().map(|frame| frame.plain_len() as u64).sum();
        let frames = frames.into_iter().map(Self::decompress);
        let parts = (len == digest.size).then(|| frames.collect::<Option<Vec<_>>>());
        match parts.flatten().ok_or(Error::Corrupt(digest))? {
            parts if parts.len() == 1 => Ok(parts[0].clone()),
            parts => Ok(parts.concat().into()),
        }
    }

    /// Decompresses a frame of this blob on a blocking thread.
    #[doc(hidden)]
    pub async fn into_plain(self, digest: Digest) -> Result<Bytes, Error> {
        if let Self::Plain(bytes) = self {
            return Ok(bytes);
        }
        let plain = blocking::run(|| self.decompress()).await;
        plain.map_err(interrupted)?.ok_or(Error::Corrupt(digest))
    }

    /// The bytes of a blob from its frames. A damaged one is [`Error::Corrupt`].
    #[doc(hidden)]
    pub fn decompress_stream(digest: Digest, frames: FrameStream) -> BlobStream {
        Box::pin(frames.and_then(move |frame| frame.into_plain(digest)))
    }

    /// [`Self::join`] for each blob of a batch, on a blocking thread if any is compressed.
    #[doc(hidden)]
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
        match is_compressed {
            true => blocking::run(join).await.map_err(interrupted),
            false => Ok(join()),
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
        let (text, noise) = (Bytes::from("weir ".repeat(9_000)), sample(1, 45_000));
        let frame = Frame::compress(text.clone(), 3);
        assert!(frame.encoded().len() < 100 && frame.plain_len() == text.len());
        assert_eq!(frame.decompress(), Some(text));
        assert_eq!(Frame::compress(noise.clone(), 3), Frame::Plain(noise));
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
