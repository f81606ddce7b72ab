//! Hash verification of uploads, and types that prove it.
//!
//! [`Staged`], [`Verified`] and [`VerifiedPieces`] can only be created here, by hashing. A store
//! requires one before it commits, so verification cannot be skipped or done in the wrong place.

mod verified;

use std::{cell::LazyCell, collections::BTreeMap};

use bytes::Bytes;

pub use self::verified::{Verified, VerifiedPieces};
use super::{CheckedFrame, FRAME_BYTES, Frame, Gathered};
use crate::{
    Digest, Error,
    types::{error::Mismatch, hasher::Hasher, key::HEAD_BYTES},
};

/// Verifies an upload against its digest by hashing the bytes as they arrive.
pub struct Stage {
    digest: Digest,
    hasher: Hasher,
    received: u64,
    /// The first bytes of the upload. The digest of a record includes them verbatim.
    head: [u8; HEAD_BYTES],
}

/// A [`Stage`] that also buffers the bytes of a small blob. It hashes them as they arrive, so that
/// little work remains while the client waits for the response.
pub struct BufferedStage {
    stage: Stage,
    gathered: Gathered,
    pieces: Vec<Bytes>,
    /// The frames that arrived compressed, keyed by their offset in the blob.
    compressed: BTreeMap<u64, Frame>,
}

/// Proof that the bytes passed to a `Stage` matched its digest.
#[derive(Debug)]
pub struct Staged {
    digest: Digest,
}

impl Stage {
    #[must_use]
    pub fn new(digest: Digest) -> Self {
        Self {
            digest,
            hasher: Hasher::new(digest.space.function),
            received: 0,
            head: [0; HEAD_BYTES],
        }
    }

    /// Hashes the next bytes. Fails without processing them if they would exceed the size in the
    /// digest.
    pub fn update(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.count(bytes)?;
        self.hasher.update(bytes);
        Ok(())
    }

    /// Like [`Self::update`], but also computes the digests of `chunks` in the same pass.
    /// `on_stage_ready` receives the stage as soon as it is ready for the next bytes.
    pub fn update_with_chunks(
        mut self,
        bytes: &[u8],
        chunks: Vec<Bytes>,
        on_stage_ready: impl FnOnce(Result<Self, Error>),
    ) -> Vec<Verified> {
        Verified::of_all_after(chunks, self.digest.space, |batch| {
            on_stage_ready(self.count(bytes).map(|()| {
                self.hasher.update_beside(bytes, batch);
                self
            }));
        })
    }

    fn count(&mut self, bytes: &[u8]) -> Result<(), Error> {
        let received = self.received + bytes.len() as u64;
        if received > self.digest.size {
            return Err(self.mismatch(Mismatch::TooLong));
        }
        let place = self.head.len().min(self.received as usize);
        let head = self.head[place..].iter_mut().zip(bytes);
        head.for_each(|(byte, received)| *byte = *received);
        self.received = received;
        Ok(())
    }

    /// Returns the number of bytes received so far.
    #[must_use]
    pub fn received(&self) -> u64 {
        self.received
    }

    /// Finishes hashing, and returns proof that the bytes match the digest.
    pub fn finish(self) -> Result<Staged, Error> {
        let got = self.received;
        if got < self.digest.size {
            return Err(self.mismatch(Mismatch::TooShort { got }));
        }
        let digest = self.digest;
        let actual = Digest {
            hash: digest.space.hash_of(&self.head, self.hasher.finish()),
            size: got,
            space: digest.space,
        };
        if actual != digest {
            let mismatch = Mismatch::Hash { actual };
            return Err(Error::Mismatch { digest, mismatch });
        }
        Ok(Staged { digest })
    }

    fn mismatch(&self, mismatch: Mismatch) -> Error {
        Error::Mismatch {
            digest: self.digest,
            mismatch,
        }
    }
}

impl BufferedStage {
    #[must_use]
    pub fn new(digest: Digest) -> Self {
        Self {
            stage: Stage::new(digest),
            gathered: Gathered::new(digest.size),
            pieces: Vec::new(),
            compressed: BTreeMap::new(),
        }
    }

    /// Hashes the next piece like [`Stage::update`], and buffers it.
    pub fn update(&mut self, piece: Bytes) -> Result<(), Error> {
        self.stage.update(&piece)?;
        self.pieces.extend(self.gathered.add(piece));
        Ok(())
    }

    /// Like [`Self::update`], but also buffers the compressed form.
    pub fn update_frame(&mut self, frame: CheckedFrame) -> Result<(), Error> {
        let plain = frame.plain().clone();
        let offset = self.stage.received;
        if frame.storable_at(offset, self.stage.digest.size).is_some() {
            self.compressed.insert(offset, frame.into_frame());
        }
        self.update(plain)
    }

    /// Finishes hashing, and returns the buffered blob if it matches the digest.
    pub fn finish(mut self) -> Result<VerifiedPieces, Error> {
        let Staged { digest } = self.stage.finish()?;
        let pieces = self.pieces;
        let mut frames = Vec::new();
        if !self.compressed.is_empty() {
            let whole = LazyCell::new(|| Bytes::from(pieces.concat()));
            frames.extend((0..digest.size).step_by(FRAME_BYTES).map(|offset| {
                let end = digest.size.min(offset + FRAME_BYTES as u64);
                let plain = || Frame::Plain(whole.slice(offset as usize..end as usize));
                self.compressed.remove(&offset).unwrap_or_else(plain)
            }));
        }
        Ok(VerifiedPieces {
            digest,
            pieces,
            frames,
        })
    }
}

impl Staged {
    #[must_use]
    pub fn digest(&self) -> Digest {
        self.digest
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        DigestFunction, Keyspace,
        testing::{frames::compressible, sample},
    };

    #[test]
    fn buffered_pieces_are_proven_as_a_whole() {
        let buffer = |pieces: &[&'static str]| {
            let mut stage = BufferedStage::new(Digest::of(b"weir"));
            let mut pieces = pieces.iter();
            pieces.try_for_each(|piece| stage.update(Bytes::from(*piece)))?;
            stage.finish().map(|blob| blob.into_pieces().concat())
        };
        for pieces in [&["weir"][..], &["", "weir", ""], &["w", "", "ei", "r"]] {
            assert_eq!(buffer(pieces).unwrap(), b"weir");
        }
        for pieces in [&["we", "i"][..], &["weir", "s"], &["wi", "re"]] {
            assert!(buffer(pieces).is_err(), "{pieces:?}");
        }
    }

    #[test]
    fn a_batch_gives_each_blob_the_result_that_it_gets_alone() {
        let blake3 = Keyspace {
            function: DigestFunction::Blake3,
            ..Keyspace::SHARED
        };
        let spaces = [Keyspace::SHARED, blake3, Keyspace::SHARED.chunk_lists()];
        let blob = |number: usize| {
            let bytes = sample(number as u64, 100 + 70 * number);
            let digest = Digest::of_within(&bytes, spaces[number % 3]);
            match number % 5 {
                0 => Err(Error::NotFound(digest)),
                1 => Ok((digest, bytes.slice(1..))),
                2 => Ok((digest, sample(99, bytes.len()))),
                _ => Ok((digest, bytes)),
            }
        };
        let text = |result: Result<Verified, _>| format!("{:?}", result.map(|blob| blob.digest()));
        let together = Verified::check_all((0..30).map(blob).collect());
        assert_eq!(together.iter().flatten().count(), 12);
        let alone =
            (0..30).map(|number| blob(number).and_then(|(id, bytes)| Verified::check(id, bytes)));
        assert!(together.into_iter().map(text).eq(alone.map(text)));
    }

    #[test]
    fn frames_are_kept_only_if_they_are_the_blob_and_a_store_can_use_them() {
        let bytes = compressible(1, FRAME_BYTES + 9_000);
        let check = |frames: &[Frame]| {
            let mut checked =
                Verified::check_all_frames(&[Ok((Digest::of(&bytes), frames.to_vec()))]);
            checked.remove(0).ok().map(|blob| blob.frames().to_vec())
        };
        let frames = Frame::compress_all(&bytes, 1);
        assert!(check(&frames).unwrap() == frames);
        let shifted =
            [bytes.slice(..9_000), bytes.slice(9_000..)].map(|bytes| Frame::compress(bytes, 1));
        assert_eq!(check(&shifted), Some(Vec::new()));
        assert_eq!(
            check(&Frame::compress_all(&compressible(2, bytes.len()), 1)),
            None
        );
    }

    #[test]
    fn only_matching_bytes_are_proven() {
        let digest = Digest::of(b"weir");
        assert!(Verified::check(digest, Bytes::from_static(b"weir")).is_ok());
        for (bytes, expected_error) in [
            (&b"wei"[..], "only 3 bytes were received"),
            (b"weirs", "more bytes were received"),
            (b"wire", "they hash to"),
        ] {
            let error = Verified::check(digest, Bytes::from_static(bytes)).unwrap_err();
            assert!(error.to_string().contains(expected_error), "{error}");
        }
    }
}
