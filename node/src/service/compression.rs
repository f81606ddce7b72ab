//! Zstandard compression (zstd) of blobs between clients and this node.
//!
//! ```text
//! upload    client ── zstd ──► Decoder  ──► the upload of a plain blob ──► owners
//! download  client ◄── zstd ── compress ◄── the stream of a plain blob ◄── owners
//! ```
//!
//! Nodes keep and exchange blobs as they are: only the client port compresses. Promises:
//!
//! - a digest names the uncompressed bytes, which are verified like all others;
//! - no more than the size in the digest is ever decompressed, whatever was sent;
//! - memory is bounded, and comes from the budget of all calls ([`upload_bytes`],
//!   [`encoder_bytes`]);
//! - no other call waits longer than some 100 µs for it.

use std::io::{self, Write};

use bytes::{Buf, Bytes};
use futures::{StreamExt, stream};
use tokio::task::JoinError;
use weir_cluster::{
    Digest, Error,
    blob::{BlobStream, SMALL_BLOB_BYTES, STREAM_BUFFER_BYTES},
    task::spawn_blocking,
    types::error::Mismatch,
};
use zstd::{
    stream::raw::{self, DParameter, InBuffer, Operation, OutBuffer},
    zstd_safe::compress_bound,
};

use crate::listen::admission::memory_budget::MemoryPermit;

/// Compression level. Level 3, the usual one, takes up to twice the time for a tenth
/// less.
const LEVEL: i32 = 1;

/// Largest window that an upload may ask for, as a power of two: 8 MiB, which every decoder has
/// to offer (RFC 8878) and all levels up to 19 keep to.
const WINDOW_LOG: u32 = 23;

/// Part of the memory budget for a decoder without its window. The budget counts each byte eight
/// times ([`admission`](crate::listen::admission)), so that is 256 KiB of memory.
const DECODER_BYTES: u64 = 32 << 10;

/// Largest piece that comes out of a decoder, after some 100 µs. Other calls go on between two.
const PIECE_BYTES: usize = 128 << 10;

/// Largest blob that is compressed on the call's own thread (some 100 µs). Larger ones are
/// compressed on blocking threads, so that other calls do not wait.
const INLINE_BYTES: u64 = 32 << 10;

/// Bytes that an upload may have beside four for each byte of its blob, which is what single
/// bytes take that are flushed one by one. Without a limit, empty frames could go on for ever.
const EXTRA_INPUT_BYTES: u64 = 1 << 20;

/// Part of the memory budget that a compressed upload holds to its end: at most 8 MiB of memory,
/// like the window. No more of the window is ever used than the blob has bytes.
pub(crate) fn upload_bytes(size: u64) -> u64 {
    size.saturating_add(DECODER_BYTES).min(SMALL_BLOB_BYTES)
}

/// Streaming decoder of one blob, which may come in several frames.
pub(crate) struct Decoder {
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
    pub(crate) fn new(digest: Digest) -> Result<Self, Error> {
        Self::with_pieces(digest, PIECE_BYTES)
    }

    fn with_pieces(digest: Digest, piece_bytes: usize) -> Result<Self, Error> {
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
    pub(crate) fn next(&mut self, input: &mut Bytes) -> Result<Option<Bytes>, Error> {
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
    pub(crate) fn finish(self) -> Result<Bytes, Error> {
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

/// A whole blob as its client has sent it.
pub(crate) enum Content {
    Plain(Bytes),
    /// Compressed by zstd.
    Zstd(Bytes),
}

impl Content {
    /// Number of bytes when it is decompressed.
    pub(crate) fn size(&self, digest: Digest) -> u64 {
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

/// Memory that compressing a stream of so many bytes takes, the piece that is read included: 1.4
/// and 1 MiB for a large one, and less for one that fits into the window.
pub(super) fn encoder_bytes(size: u64) -> u64 {
    const MOST_BYTES: u64 = 5 << 19;
    let bytes = size.saturating_mul(8).saturating_add(256 << 10);
    bytes.min(MOST_BYTES)
}

type Encoder = zstd::stream::write::Encoder<'static, Vec<u8>>;

/// Compresses a stream of `size` bytes to one frame: some clients read no more than the first.
/// The permit is for [`encoder_bytes`].
pub(super) fn compress(
    source: BlobStream,
    size: u64,
    permit: MemoryPermit,
) -> Result<BlobStream, Error> {
    let mut encoder = Encoder::new(Vec::new(), LEVEL).map_err(internal)?;
    encoder.set_pledged_src_size(Some(size)).map_err(internal)?;
    let compression = Compression {
        source,
        encoder: Some(encoder),
        output: Bytes::new(),
        is_small: size <= INLINE_BYTES,
        _permit: permit,
    };
    Ok(Box::pin(stream::try_unfold(
        compression,
        async |mut compression| {
            let piece = compression.next().await?;
            Ok(piece.map(|piece| (piece, compression)))
        },
    )))
}

/// A stream that is being compressed.
struct Compression {
    source: BlobStream,
    /// None when the frame is complete.
    encoder: Option<Encoder>,
    output: Bytes,
    is_small: bool,
    _permit: MemoryPermit,
}

impl Compression {
    /// The next piece; none at the end.
    async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        while self.output.is_empty() {
            let Some(encoder) = self.encoder.take() else {
                return Ok(None);
            };
            let input = self.source.next().await.transpose()?;
            let work = move || step(encoder, input);
            let done = match self.is_small {
                true => work(),
                false => spawn_blocking(work).await.map_err(panicked)?,
            };
            let (encoder, output) = done.map_err(internal)?;
            (self.encoder, self.output) = (encoder, output.into());
        }
        let length = self.output.len().min(STREAM_BUFFER_BYTES);
        Ok(Some(self.output.split_to(length)))
    }
}

/// Compresses a piece, or ends the frame where there is none.
fn step(mut encoder: Encoder, input: Option<Bytes>) -> io::Result<(Option<Encoder>, Vec<u8>)> {
    let Some(input) = input else {
        return Ok((None, encoder.finish()?));
    };
    *encoder.get_mut() = Vec::with_capacity(compress_bound(input.len()));
    encoder.write_all(&input)?;
    let output = std::mem::take(encoder.get_mut());
    Ok((Some(encoder), output))
}

/// Compresses blobs from memory, on a blocking thread; says for each whether that made it
/// smaller. The others are left as they are.
pub(crate) async fn compress_batch<E: Send + 'static>(
    mut blobs: Vec<Result<Bytes, E>>,
) -> Result<(Vec<Result<Bytes, E>>, Vec<bool>), Error> {
    let work = move || {
        let mut compressor = zstd::bulk::Compressor::new(LEVEL)?;
        let mut is_smaller = vec![false; blobs.len()];
        for (blob, is_smaller) in blobs.iter_mut().zip(&mut is_smaller) {
            let Ok(blob) = blob else { continue };
            let compressed = compressor.compress(blob)?;
            if compressed.len() < blob.len() {
                (*blob, *is_smaller) = (compressed.into(), true);
            }
        }
        Ok((blobs, is_smaller))
    };
    let done = spawn_blocking(work).await.map_err(panicked)?;
    done.map_err(internal)
}

fn panicked(_: JoinError) -> Error {
    Error::Internal("a compressing thread panicked".into())
}

/// An error of zstd that no client can cause, such as a lack of memory.
fn internal(error: io::Error) -> Error {
    Error::Internal(format!("zstd: {error}"))
}

#[cfg(test)]
#[path = "compression_tests.rs"]
mod tests;
