//! Uploads that clients compress with Zstandard (zstd). Downloads are in
//! `compressed_reads`.
//!
//! ```text
//! client ── zstd ──► Decoder ──► the upload of a plain blob ──► owners
//! ```
//!
//! Guarantees:
//!
//! - a digest names the uncompressed bytes, which are verified like all others;
//! - no more than the size in the digest is ever decompressed, whatever was sent;
//! - memory is bounded, and comes from the budget of all calls (`decoder_bytes`);
//! - decompression blocks other calls for no more than about 100 µs at a time.

mod stream;

use std::io;

use async_trait::async_trait;
use bytes::{Buf, Bytes};
use tokio::task::yield_now;
use weir_core::{Digest, Error, blob::Upload, types::error::Mismatch};
use zstd::stream::raw::{self, DParameter, InBuffer, Operation, OutBuffer};

pub use self::stream::decoded;
pub use crate::compressed_reads::{compress_piece, raw_frame};

/// Base-2 logarithm of the largest zstd window that an upload may use: 8 MiB. Every decoder has to
/// support this size (RFC 8878), and no level up to 19 exceeds it.
const WINDOW_LOG: u32 = 23;

/// Memory that a decoder needs in addition to its window.
const DECODER_BYTES: u64 = 256 << 10;

/// Maximum size of one piece of decoder output, which takes about 100 µs to produce. Other calls
/// can run between two pieces.
const PIECE_BYTES: usize = 128 << 10;

/// Compressed bytes that an upload may contain beyond four per byte of its blob, which is the cost
/// of flushing each byte separately. Without a limit, a client could send empty frames forever.
const EXTRA_INPUT_BYTES: u64 = 1 << 20;

/// Returns the memory needed to decode a blob of this size. The decoder never uses more of its
/// window than the blob's size.
#[must_use]
pub fn decoder_bytes(size: u64) -> u64 {
    size.min(1 << WINDOW_LOG) + DECODER_BYTES
}

/// An upload that decompresses its input and passes it on to a plain upload.
pub(super) struct Decompressing {
    decoder: Decoder,
    plain: Box<dyn Upload>,
}

impl Decompressing {
    pub(super) fn new(digest: Digest, plain: Box<dyn Upload>) -> Result<Self, Error> {
        let decoder = Decoder::new(digest)?;
        Ok(Self { decoder, plain })
    }
}

#[async_trait]
impl Upload for Decompressing {
    async fn write(&mut self, mut buffer: Bytes) -> Result<(), Error> {
        while let Some(piece) = self.decoder.next(&mut buffer)? {
            self.plain.write(piece).await?;
            yield_now().await;
        }
        Ok(())
    }

    async fn commit(self: Box<Self>) -> Result<(), Error> {
        self.commit_with_new_chunks().await.map(drop)
    }

    async fn commit_with_new_chunks(self: Box<Self>) -> Result<Option<Vec<Digest>>, Error> {
        let Self { decoder, mut plain } = *self;
        let last = decoder.finish()?;
        if !last.is_empty() {
            plain.write(last).await?;
        }
        plain.commit_with_new_chunks().await
    }
}

/// Streaming decoder of one blob, which may come in several frames.
pub struct Decoder {
    digest: Digest,
    context: raw::Decoder<'static>,
    piece: Vec<u8>,
    piece_bytes: usize,
    written: u64,
    /// Number of compressed bytes that the client may still send.
    input_left: u64,
    /// `true` if the last piece was full, so that the decoder may have more output pending.
    has_more: bool,
    /// `true` at a frame boundary, which is the only place where the input may end.
    is_between_frames: bool,
}

impl Decoder {
    pub fn new(digest: Digest) -> Result<Self, Error> {
        Self::with_pieces(digest, PIECE_BYTES)
    }

    /// Creates a decoder whose output pieces have at most `piece_bytes` bytes.
    pub fn with_pieces(digest: Digest, piece_bytes: usize) -> Result<Self, Error> {
        let mut context = raw::Decoder::new().map_err(internal)?;
        let window = DParameter::WindowLogMax(WINDOW_LOG);
        context.set_parameter(window).map_err(internal)?;
        Ok(Self {
            digest,
            context,
            piece: Vec::new(),
            piece_bytes,
            written: 0,
            input_left: digest.size.saturating_mul(4) + EXTRA_INPUT_BYTES,
            has_more: false,
            is_between_frames: true,
        })
    }

    /// Consumes `input` until an output piece is full, and returns that piece. Returns `None` once
    /// the input is used up.
    pub fn next(&mut self, input: &mut Bytes) -> Result<Option<Bytes>, Error> {
        while self.has_more || !input.is_empty() {
            if self.piece.capacity() == 0 {
                // Allow one byte more than expected, to detect input that is too long.
                let left = self.digest.size - self.written + 1;
                let left = usize::try_from(left).unwrap_or(usize::MAX);
                self.piece = Vec::with_capacity(left.min(self.piece_bytes));
            }
            self.step(input)?;
            if self.piece.len() == self.piece.capacity() {
                self.has_more = !self.is_between_frames;
                return Ok(Some(std::mem::take(&mut self.piece).into()));
            }
            self.has_more = false;
        }
        Ok(None)
    }

    fn step(&mut self, input: &mut Bytes) -> Result<(), Error> {
        let mut source = InBuffer::around(input);
        let start = self.piece.len();
        let mut target = OutBuffer::around_pos(&mut self.piece, start);
        let outcome = self.context.run(&mut source, &mut target);
        let read = source.pos();
        let expected = outcome.map_err(|error| self.invalid(&error.to_string()))?;
        input.advance(read);
        let left = self.input_left.checked_sub(read as u64);
        self.input_left = left.ok_or_else(|| self.invalid("too many bytes for this blob"))?;
        self.is_between_frames = expected == 0;
        self.written += (self.piece.len() - start) as u64;
        if self.written > self.digest.size {
            return Err(self.mismatch(Mismatch::TooLong));
        }
        Ok(())
    }

    /// Ends the input, and returns the last piece, which may be empty.
    pub fn finish(self) -> Result<Bytes, Error> {
        if !self.is_between_frames {
            return Err(self.invalid("the last frame is truncated"));
        }
        if self.written < self.digest.size {
            return Err(self.mismatch(Mismatch::TooShort { got: self.written }));
        }
        Ok(self.piece.into())
    }

    fn invalid(&self, reason: &str) -> Error {
        Error::Invalid(format!("blob {} is not valid zstd: {reason}", self.digest))
    }

    fn mismatch(&self, mismatch: Mismatch) -> Error {
        let digest = self.digest;
        Error::Mismatch { digest, mismatch }
    }
}

/// A whole blob as its client sends or receives it.
pub enum Content {
    Plain(Bytes),
    /// Compressed by zstd.
    Zstd(Bytes),
}

impl Content {
    /// Returns the size of the blob when decompressed.
    pub fn size(&self, digest: Digest) -> u64 {
        match self {
            Self::Plain(bytes) => bytes.len() as u64,
            Self::Zstd(_) => digest.size,
        }
    }

    /// Returns the number of bytes by which decompression enlarges the content.
    pub(super) fn growth(&self, digest: Digest) -> u64 {
        match self {
            Self::Plain(_) => 0,
            Self::Zstd(bytes) => digest.size.saturating_sub(bytes.len() as u64),
        }
    }

    /// Returns the uncompressed blob. The caller must have limited the size in its digest.
    pub(super) fn into_plain(self, digest: Digest) -> Result<Bytes, Error> {
        match self {
            Self::Plain(bytes) => Ok(bytes),
            Self::Zstd(bytes) => decompress(digest, bytes),
        }
    }
}

fn decompress(digest: Digest, mut input: Bytes) -> Result<Bytes, Error> {
    let mut decoder = Decoder::with_pieces(digest, usize::MAX)?;
    // The piece has space for one extra byte, so it never becomes full.
    decoder.next(&mut input)?;
    decoder.finish()
}

/// Converts a zstd error that no client can cause, such as running out of memory.
fn internal(error: io::Error) -> Error {
    Error::Internal(format!("zstd: {error}"))
}

#[cfg(test)]
mod tests;
