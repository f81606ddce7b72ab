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
//! - no other call waits longer than some 100 µs for it.

use std::io;

use async_trait::async_trait;
use bytes::{Buf, Bytes};
use tokio::task::yield_now;
use weir_core::{Digest, Error, blob::Upload, types::error::Mismatch};
use zstd::stream::raw::{self, DParameter, InBuffer, Operation, OutBuffer};

/// Largest window that an upload may ask for, as a power of two: 8 MiB, which every decoder has
/// to offer (RFC 8878) and all levels up to 19 keep to.
const WINDOW_LOG: u32 = 23;

/// Memory of a decoder without its window.
const DECODER_BYTES: u64 = 256 << 10;

/// Largest piece that comes out of a decoder, after some 100 µs. Other calls go on between two.
const PIECE_BYTES: usize = 128 << 10;

/// Bytes that an upload may have beside four for each byte of its blob, which is what single
/// bytes take that are flushed one by one. Without a limit, empty frames could go on for ever.
const EXTRA_INPUT_BYTES: u64 = 1 << 20;

/// Memory of the decoder of a blob. No more of the window is ever used than the blob has bytes.
#[must_use]
pub fn decoder_bytes(size: u64) -> u64 {
    size.min(1 << WINDOW_LOG) + DECODER_BYTES
}

/// An upload whose bytes come compressed.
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
        let Self { decoder, mut plain } = *self;
        let last = decoder.finish()?;
        if !last.is_empty() {
            plain.write(last).await?;
        }
        plain.commit().await
    }
}

/// Streaming decoder of one blob, which may come in several frames.
pub struct Decoder {
    digest: Digest,
    context: raw::Decoder<'static>,
    piece: Vec<u8>,
    piece_bytes: usize,
    written: u64,
    /// Compressed bytes that may still come.
    input_left: u64,
    /// `true` if the last piece may have had no room for all that can be decompressed.
    has_more: bool,
    /// `true` where the input may end.
    is_between_frames: bool,
}

impl Decoder {
    pub fn new(digest: Digest) -> Result<Self, Error> {
        Self::with_pieces(digest, PIECE_BYTES)
    }

    /// A decoder whose pieces have at most so many bytes.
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

    /// Decompresses until a piece is full, and takes what it has read from `input`; none when
    /// all of that is used up.
    pub fn next(&mut self, input: &mut Bytes) -> Result<Option<Bytes>, Error> {
        while self.has_more || !input.is_empty() {
            if self.piece.capacity() == 0 {
                // One more byte than there should be, to notice it.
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
        let expected = outcome.map_err(|error| self.refuse(&error.to_string()))?;
        input.advance(read);
        let left = self.input_left.checked_sub(read as u64);
        self.input_left = left.ok_or_else(|| self.refuse("too many bytes for this blob"))?;
        self.is_between_frames = expected == 0;
        self.written += (self.piece.len() - start) as u64;
        if self.written > self.digest.size {
            return Err(self.mismatch(Mismatch::TooLong));
        }
        Ok(())
    }

    /// Ends the input; the last piece, which may be empty.
    pub fn finish(self) -> Result<Bytes, Error> {
        if !self.is_between_frames {
            return Err(self.refuse("the last frame is truncated"));
        }
        if self.written < self.digest.size {
            return Err(self.mismatch(Mismatch::TooShort { got: self.written }));
        }
        Ok(self.piece.into())
    }

    fn refuse(&self, why: &str) -> Error {
        Error::Invalid(format!("blob {} is not valid zstd: {why}", self.digest))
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
    /// Number of bytes when it is decompressed.
    pub fn size(&self, digest: Digest) -> u64 {
        match self {
            Self::Plain(bytes) => bytes.len() as u64,
            Self::Zstd(_) => digest.size,
        }
    }

    /// Number of bytes that it has more when it is decompressed.
    pub(super) fn growth(&self, digest: Digest) -> u64 {
        match self {
            Self::Plain(_) => 0,
            Self::Zstd(bytes) => digest.size.saturating_sub(bytes.len() as u64),
        }
    }

    /// The blob itself. The caller has bounded the size in its digest.
    pub(super) fn into_plain(self, digest: Digest) -> Result<Bytes, Error> {
        match self {
            Self::Plain(bytes) => Ok(bytes),
            Self::Zstd(bytes) => decompress(digest, bytes),
        }
    }
}

fn decompress(digest: Digest, mut input: Bytes) -> Result<Bytes, Error> {
    let mut decoder = Decoder::with_pieces(digest, usize::MAX)?;
    // With room for one byte too many, a piece is never full.
    decoder.next(&mut input)?;
    decoder.finish()
}

/// An error of zstd that no client can cause, such as a lack of memory.
fn internal(error: io::Error) -> Error {
    Error::Internal(format!("zstd: {error}"))
}

#[cfg(test)]
#[path = "compression_tests.rs"]
mod tests;
