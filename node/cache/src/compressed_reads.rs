//! Downloads for clients that accept Zstandard (zstd).
//!
//! Frames that are stored compressed are sent as they are. Plain bytes are compressed here. A stream
//! is therefore several zstd frames in a row, as RFC 8878 allows.
//! A blob in a batch is always a single frame: one-shot decoders often take the size in the first
//! header for the whole.
//!
//! No state is held between two pieces of a stream, so it needs no more memory than an uncompressed
//! one.

use std::future::ready;

use bytes::{BufMut, Bytes};
use futures::{StreamExt, TryStreamExt, stream};
use weir_core::{
    Digest, Error as BlobError,
    blob::{BlobStream, ByteRange, FRAME_BYTES, Frame, FrameStream, plain_frames},
};
use weir_listener::listen::{
    admission::{
        compressors::Compressors,
        download::{Admitted, Download},
    },
    caller::Caller,
};

use super::{
    Error,
    blobs::{Blobs, read_in_bursts, within},
    compression::Content,
};

/// zstd compression level. The default, level 3, takes up to twice as long for output that is a
/// tenth smaller.
const LEVEL: i32 = 1;

/// Maximum number of bytes that are compressed on the call's own thread, which takes about 200 µs.
const INLINE_BYTES: usize = 64 << 10;

/// The magic number that begins a zstd frame.
const MAGIC: u32 = 0xfd2f_b528;

/// Maximum size of a block in a zstd frame.
const BLOCK_BYTES: usize = 128 << 10;

impl Blobs {
    /// Reads a blob from `offset` to its end as a zstd stream. A piece of the stream may exceed the
    /// usual buffer size by a few header bytes.
    pub async fn read_compressed(
        &self,
        caller: &Caller,
        digest: Digest,
        offset: u64,
    ) -> Result<Download, Error> {
        caller.check_pull()?;
        let digest = digest.within(caller.keyspace());
        let rest = ByteRange {
            offset,
            ..ByteRange::ALL
        };
        let store = self.sources.store_for(caller);
        let permit = match self.admit_download(caller, digest).await? {
            Admitted::Stream(permit) => permit,
            Admitted::Bursts(bursts) => {
                let slices =
                    Box::pin(read_in_bursts(bursts, store.into_owned(), digest, rest)).await?;
                return Ok(Download::sliced(raw_blocks(slices)));
            }
        };
        let frames = match offset {
            0 => store.get_frames(digest).await?,
            _ => plain_frames(store.get(digest, rest).await?),
        };
        if offset == digest.size {
            // Decoders reject an empty input.
            return Ok(Download::whole(
                stream::once(ready(Ok(raw_frame(&[])))).boxed(),
                permit,
            ));
        }
        Ok(Download::whole(
            encode(frames, self.limits.compressors.clone()),
            permit,
        ))
    }

    /// Reads blobs like [`Self::read_batch`], but returns each blob as one zstd frame if that is
    /// smaller.
    pub async fn read_batch_compressed(
        &self,
        caller: &Caller,
        digests: &[Digest],
    ) -> Result<Vec<Result<Content, BlobError>>, Error> {
        caller.check_pull()?;
        let digests = &*within(caller, digests);
        let is_one_frame = |digest: &Digest| digest.size <= FRAME_BYTES as u64;
        let (small, large): (Vec<_>, Vec<_>) = digests.iter().copied().partition(is_one_frame);
        let store = self.sources.store_for(caller);
        let (small, large) = tokio::join!(
            store.get_frames_batch(&small),
            self.read_batch(caller, &large)
        );
        let mut small = small.into_iter();
        let mut large = large?.into_iter();
        let omitted = || BlobError::Internal("a store omitted a result".into());
        let blobs = digests.iter().map(|digest| {
            if is_one_frame(digest) {
                content_of(*digest, small.next().ok_or_else(omitted)??)
            } else {
                large.next().ok_or_else(omitted)?.map(Content::Plain)
            }
        });
        let mut blobs: Vec<_> = blobs.collect();
        compress_batch(&mut blobs, &self.limits.compressors).await;
        Ok(blobs)
    }
}

fn content_of(digest: Digest, frames: Vec<Frame>) -> Result<Content, BlobError> {
    match &frames[..] {
        [Frame::Zstd { bytes, .. }] => Ok(Content::Zstd(bytes.clone())),
        _ => Frame::join(digest, frames).map(Content::Plain),
    }
}

/// Runs compression work on `bytes` bytes of input. Returns `None` if the node is stopping.
async fn try_compress<T: Send + 'static>(
    compressors: &Compressors,
    bytes: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    if bytes <= INLINE_BYTES {
        Some(work())
    } else {
        compressors.run(work).await
    }
}

/// Compresses the uncompressed blobs of a batch, unless that would not make them smaller.
async fn compress_batch(blobs: &mut [Result<Content, BlobError>], compressors: &Compressors) {
    let plain = blobs.iter().enumerate();
    let plain = plain.filter_map(|(index, blob)| match blob {
        Ok(Content::Plain(bytes)) => Some((index, bytes.clone())),
        _ => None,
    });
    let plain: Vec<_> = plain.collect();
    if plain.is_empty() {
        return;
    }
    let bytes = plain.iter().map(|(_, bytes)| bytes.len()).sum();
    let work = move || {
        let mut compressor = zstd::bulk::Compressor::new(LEVEL).ok()?;
        let smaller = plain.into_iter().filter_map(|(index, bytes)| {
            let frame = compressor.compress(&bytes).ok()?;
            (frame.len() < bytes.len()).then_some((index, frame))
        });
        Some(smaller.collect::<Vec<_>>())
    };
    let smaller = try_compress(compressors, bytes, work).await.flatten();
    for (index, frame) in smaller.unwrap_or_default() {
        blobs[index] = Ok(Content::Zstd(frame.into()));
    }
}

/// Turns each frame into one piece of a zstd stream.
fn encode(frames: FrameStream, compressors: Compressors) -> BlobStream {
    let pieces = frames.and_then(move |frame| {
        let compressors = compressors.clone();
        async move {
            let plain = match frame {
                Frame::Zstd { bytes, .. } => return Ok(bytes),
                Frame::Plain(plain) => plain,
            };
            let input = plain.clone();
            let work = move || compress_piece(&input);
            let compressed = try_compress(&compressors, plain.len(), work).await;
            Ok(compressed.unwrap_or_else(|| raw_frame(&plain)))
        }
    });
    pieces.boxed()
}

/// Returns zstd frames that contain these bytes, compressed where that pays. Blocks.
#[must_use]
pub fn compress_piece(plain: &Bytes) -> Bytes {
    let frames = Frame::compress_all(plain, LEVEL);
    if !frames.iter().any(Frame::is_compressed) {
        return raw_frame(plain);
    }
    let frames = frames.into_iter().map(|frame| match frame {
        Frame::Zstd { bytes, .. } => bytes,
        Frame::Plain(plain) => raw_frame(&plain),
    });
    frames.collect::<Vec<_>>().concat().into()
}

/// Wraps slices in one zstd frame with a raw block for each, for a download that has no memory for
/// compression.
fn raw_blocks(slices: BlobStream) -> BlobStream {
    /// Frame header descriptors: no content size, no checksum, and a window of [`BLOCK_BYTES`].
    const DESCRIPTORS: [u8; 2] = [0, 7 << 3];
    let block = |bytes: &[u8], is_last| {
        let mut block = Vec::with_capacity(3 + bytes.len());
        put_raw_block(&mut block, bytes, is_last);
        Bytes::from(block)
    };
    let header = Bytes::from([&MAGIC.to_le_bytes()[..], &DESCRIPTORS].concat());
    let [header, end] = [header, block(&[], true)].map(|bytes| stream::once(ready(Ok(bytes))));
    header
        .chain(slices.map_ok(move |slices| block(&slices, false)))
        .chain(end)
        .boxed()
}

fn put_raw_block(frame: &mut Vec<u8>, block: &[u8], is_last: bool) {
    // The block header has the size, two zero bits for a raw block, and one bit that marks the last
    // block.
    frame.put_uint_le((block.len() as u64) << 3 | u64::from(is_last), 3);
    frame.put_slice(block);
}

/// Returns a zstd frame that contains these bytes uncompressed, in raw blocks (RFC 8878, section
/// 3.1.1).
#[must_use]
pub fn raw_frame(plain: &[u8]) -> Bytes {
    /// Frame header descriptor: a single segment, whose size follows in four bytes.
    const DESCRIPTOR: u8 = 0b1010_0000;
    let blocks = plain.len().div_ceil(BLOCK_BYTES).max(1);
    let mut frame = Vec::with_capacity(9 + 3 * blocks + plain.len());
    frame.put_u32_le(MAGIC);
    frame.put_u8(DESCRIPTOR);
    frame.put_u32_le(plain.len() as u32);
    let mut rest = plain;
    for _ in 0..blocks {
        let block;
        (block, rest) = rest.split_at(rest.len().min(BLOCK_BYTES));
        put_raw_block(&mut frame, block, rest.is_empty());
    }
    frame.into()
}

#[cfg(test)]
mod tests {
    use std::{thread::sleep, time::Duration};

    use weir_core::{
        blob::collect,
        testing::{frames::compressible, sample},
    };

    use super::*;

    #[test]
    fn raw_frames_are_valid_zstd_around_the_block_size() {
        for len in [0, 1, BLOCK_BYTES - 1, BLOCK_BYTES, BLOCK_BYTES + 1, 1 << 20] {
            let plain = sample(1, len);
            let frame = raw_frame(&plain);
            assert!(zstd::decode_all(&*frame).unwrap() == plain, "{len}");
            assert!(frame.len() <= len + 33, "{len}");
        }
    }

    #[tokio::test]
    async fn a_busy_node_still_compresses_for_a_client_that_asks() {
        let plain = Bytes::from([compressible(1, 700_000), sample(1, 300_000)].concat());
        let compressors = Compressors::new(1);
        let other_work = compressors.run(|| sleep(Duration::from_millis(50)));
        let frames = stream::iter([Ok(Frame::Plain(plain.clone()))]).boxed();
        let mut batch = [Ok(Content::Plain(plain.clone()))];
        let (_, sent, ()) = tokio::join!(
            other_work,
            collect(encode(frames, compressors.clone())),
            compress_batch(&mut batch, &compressors)
        );
        let sent = sent.unwrap();
        assert!(zstd::decode_all(&*sent).unwrap() == plain);
        assert!(sent.len() < plain.len() * 2 / 3);
        assert!(matches!(batch[0], Ok(Content::Zstd(_))));
    }
}
