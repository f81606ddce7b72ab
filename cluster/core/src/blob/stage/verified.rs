//! Whole blobs in memory that are proven to match their digests.

use bytes::Bytes;
use weir_hash::Batch;

use super::{Stage, Staged};
use crate::{
    Digest, Error, Keyspace,
    blob::{CheckedFrame, FRAME_BYTES, Frame, MIN_COMPRESSED_BYTES, SMALL_BLOB_BYTES, may_shrink},
};

/// A whole blob in memory, proven to match its digest.
#[derive(Debug, Clone)]
pub struct Verified {
    digest: Digest,
    bytes: Bytes,
    /// The compressed form of the blob, if known. See [`Self::frames`].
    frames: Vec<Frame>,
}

/// A whole blob in memory, still split into the pieces in which it arrived, and proven to match its
/// digest.
#[derive(Debug)]
pub struct VerifiedPieces {
    pub(super) digest: Digest,
    pub(super) pieces: Vec<Bytes>,
    /// The compressed form of the blob, if known. See [`Verified::frames`].
    pub(super) frames: Vec<Frame>,
}

impl Verified {
    fn proven(digest: Digest, bytes: Bytes) -> Self {
        let frames = Vec::new();
        Self {
            digest,
            bytes,
            frames,
        }
    }

    /// Verifies that `bytes` match `digest`.
    pub fn check(digest: Digest, bytes: Bytes) -> Result<Self, Error> {
        let mut stage = Stage::new(digest);
        stage.update(&bytes)?;
        let Staged { digest } = stage.finish()?;
        Ok(Self::proven(digest, bytes))
    }

    /// Verifies several blobs, faster than calling [`Self::check`] on each. Errors in the input are
    /// passed through at the same position.
    #[must_use]
    pub fn check_all(blobs: Vec<Result<(Digest, Bytes), Error>>) -> Vec<Result<Self, Error>> {
        let messages = blobs.iter().flatten();
        let messages = messages.map(|(digest, bytes)| (&bytes[..], digest.space));
        let mut actual = Digest::of_all(&Vec::from_iter(messages)).into_iter();
        let mut check = |(digest, bytes)| {
            if actual.next() == Some(digest) {
                Ok(Self::proven(digest, bytes))
            } else {
                // Check the blob again to get a detailed mismatch error.
                Self::check(digest, bytes)
            }
        };
        blobs.into_iter().map(|blob| check(blob?)).collect()
    }

    /// Like [`Self::check_all`], for small blobs that arrive as frames. Retains the frames if they
    /// are in a form that can be stored.
    #[must_use]
    pub fn check_all_frames(
        blobs: &[Result<(Digest, Vec<Frame>), Error>],
    ) -> Vec<Result<Self, Error>> {
        let joined = blobs.iter().cloned().map(|blob| {
            let (digest, frames) = blob?;
            Ok((digest, Frame::join(digest, frames)?))
        });
        let mut checked = Self::check_all(joined.collect());
        for pair in checked.iter_mut().zip(blobs) {
            if let (Ok(blob), Ok((_, frames))) = pair {
                blob.keep_frames(frames);
            }
        }
        checked
    }

    /// Retains `frames`, which must decompress to this blob, if their boundaries and encoding are
    /// suitable for storage.
    fn keep_frames(&mut self, frames: &[Frame]) {
        let lengths = self.bytes.chunks(FRAME_BYTES).map(<[u8]>::len);
        let mut compressed = frames
            .iter()
            .filter(|frame| frame.is_compressed())
            .peekable();
        if frames.iter().map(Frame::plain_len).eq(lengths)
            && compressed.peek().is_some()
            && compressed.all(Frame::is_storable)
        {
            self.frames = frames.to_vec();
        }
    }

    /// Returns `true` if [`Self::compress`] is likely to shrink the blob. The test takes
    /// microseconds.
    #[must_use]
    pub fn may_shrink(&self) -> bool {
        (MIN_COMPRESSED_BYTES as u64..=SMALL_BLOB_BYTES).contains(&self.digest.size)
            && self.frames.is_empty()
            && may_shrink(&self.bytes)
    }

    /// Adds the compressed form of a small blob.
    pub fn compress(&mut self) {
        let parts = self.bytes.chunks(FRAME_BYTES);
        let frames = parts.map(|part| CheckedFrame::compress(self.bytes.slice_ref(part)));
        self.keep_frames(&Vec::from_iter(frames.map(CheckedFrame::into_frame)));
    }

    /// Returns the blob's compressed form for storage, with one frame per [`FRAME_BYTES`]. The
    /// slice is empty if only the plain form is known.
    #[must_use]
    pub fn frames(&self) -> &[Frame] {
        &self.frames
    }

    /// Computes the digests of several blobs, faster than calling [`Self::of_within`] on each.
    #[must_use]
    pub fn of_all(blobs: Vec<Bytes>, space: Keyspace) -> Vec<Self> {
        Self::of_all_after(blobs, space, |_| ())
    }

    pub(super) fn of_all_after(
        blobs: Vec<Bytes>,
        space: Keyspace,
        first: impl FnOnce(&mut Batch<'_>),
    ) -> Vec<Self> {
        let messages = Vec::from_iter(blobs.iter().map(|bytes| (&bytes[..], space)));
        let blobs = Digest::of_all_after(&messages, first)
            .into_iter()
            .zip(blobs);
        blobs
            .map(|(digest, bytes)| Self::proven(digest, bytes))
            .collect()
    }

    /// Computes the digest of bytes.
    #[must_use]
    pub fn of(bytes: Bytes) -> Self {
        Self::of_within(bytes, Keyspace::SHARED)
    }

    /// Computes the digest of bytes in a keyspace.
    #[must_use]
    pub fn of_within(bytes: Bytes, space: Keyspace) -> Self {
        Self::proven(Digest::of_within(&bytes, space), bytes)
    }

    #[must_use]
    pub fn digest(&self) -> Digest {
        self.digest
    }

    #[must_use]
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    #[must_use]
    pub fn into_bytes(self) -> Bytes {
        self.bytes
    }
}

impl VerifiedPieces {
    #[must_use]
    pub fn digest(&self) -> Digest {
        self.digest
    }

    /// Returns the blob's compressed form, if known. See [`Verified::frames`].
    #[must_use]
    pub fn frames(&self) -> &[Frame] {
        &self.frames
    }

    #[must_use]
    pub fn into_pieces(self) -> Vec<Bytes> {
        self.pieces
    }
}

impl From<Verified> for VerifiedPieces {
    fn from(
        Verified {
            digest,
            bytes,
            frames,
        }: Verified,
    ) -> Self {
        let pieces = vec![bytes];
        Self {
            digest,
            pieces,
            frames,
        }
    }
}
