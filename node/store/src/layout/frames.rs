//! The frames of a compressed blob, in both records and files.
//!
//! Each 256 KiB of the blob is one frame. Frames are stored back to back, and a table lists them:
//!
//! ```text
//! for each frame: stored length u32, CRC-32C of the stored bytes u32
//! ```
//!
//! A stored frame that is shorter than its part of the blob is a zstd frame. Otherwise it is that
//! part, uncompressed.

use std::ops::Range;

use bytes::Bytes;
use weir_core::{
    Digest,
    blob::{FRAME_BYTES, Frame},
};

use super::u32_at;

/// The size in bytes of one frame's entry in the table.
pub(super) const ENTRY: usize = 8;

/// The bytes of a small blob as they are stored.
#[derive(Clone, Debug)]
pub(crate) enum Body {
    Plain(Bytes),
    Frames(Vec<Frame>),
}

impl Body {
    /// Returns the whole blob, decompressed, or `None` if a frame is damaged.
    pub(crate) fn into_bytes(self) -> Option<Bytes> {
        match self {
            Self::Plain(bytes) => Some(bytes),
            Self::Frames(frames) => {
                let len = frames.iter().map(Frame::plain_len).sum();
                decompress(frames, 0..len)
            }
        }
    }

    /// Returns a byte range of the blob, decompressing only the frames that contain it.
    pub(crate) fn into_part(self, part: Range<usize>) -> Option<Bytes> {
        match self {
            Self::Plain(bytes) => Some(bytes.slice(part)),
            Self::Frames(frames) => decompress(frames, part),
        }
    }

    pub(crate) fn into_frames(self) -> Vec<Frame> {
        match self {
            Self::Plain(bytes) => vec![Frame::Plain(bytes)],
            Self::Frames(frames) => frames,
        }
    }

    /// Returns `true` if the decompressed bytes match `digest`.
    pub(crate) fn is_of(&self, digest: &Digest) -> bool {
        match self {
            Self::Plain(bytes) => digest.is_of(bytes),
            // Use `Digest::is_of`, because the key of an action result is more than the hash of its
            // bytes.
            Self::Frames(_) => self
                .clone()
                .into_bytes()
                .is_some_and(|bytes| digest.is_of(&bytes)),
        }
    }
}

/// Encodes the table entry of a frame.
pub(crate) fn entry(frame: &Frame) -> [u8; ENTRY] {
    let bytes = frame.encoded();
    encode_entry(bytes.len() as u32, crc32c::crc32c(bytes))
}

pub(super) fn encode_entry(len: u32, crc: u32) -> [u8; ENTRY] {
    let mut entry = [0; ENTRY];
    entry[..4].copy_from_slice(&len.to_le_bytes());
    entry[4..].copy_from_slice(&crc.to_le_bytes());
    entry
}

/// Returns the length of the frame table for a blob of `size` bytes.
pub(super) fn table_len(size: u64) -> u64 {
    size.div_ceil(FRAME_BYTES as u64) * ENTRY as u64
}

/// Returns the stored length and the checksum of each frame in a table.
pub(super) fn entries(table: &[u8]) -> impl Iterator<Item = (usize, u32)> {
    let entries = table.as_chunks::<ENTRY>().0.iter();
    entries.map(|entry| (u32_at(entry, 0) as usize, u32_at(entry, 4)))
}

/// Returns `true` if the table's size and frame lengths are valid for a blob of `size` bytes.
pub(super) fn is_valid(table: &[u8], size: u64) -> bool {
    let fits = |(number, (len, _))| (1..=plain_len(size, number)).contains(&len);
    table.len() as u64 == table_len(size) && entries(table).enumerate().all(fits)
}

/// Builds frame `number` of a blob of `size` bytes from its stored bytes.
pub(super) fn frame(bytes: Bytes, size: u64, number: usize) -> Frame {
    let len = plain_len(size, number) as u32;
    if bytes.len() < len as usize {
        Frame::Zstd { bytes, len }
    } else {
        Frame::Plain(bytes)
    }
}

/// Decompresses a byte range from consecutive frames. Returns `None` if a frame in that range is
/// damaged.
pub(super) fn decompress(frames: Vec<Frame>, part: Range<usize>) -> Option<Bytes> {
    let mut start = 0;
    let mut joined = Vec::new();
    for frame in frames {
        let end = start + frame.plain_len();
        if start < part.end && part.start < end {
            let wanted = part.start.saturating_sub(start)..part.end.min(end) - start;
            let bytes = frame.decompress()?.slice(wanted);
            if bytes.len() == part.len() {
                return Some(bytes);
            }
            joined.reserve_exact(part.len() - joined.len());
            joined.extend_from_slice(&bytes);
        }
        start = end;
    }
    Some(joined.into())
}

fn plain_len(size: u64, number: usize) -> usize {
    let rest = size - number as u64 * FRAME_BYTES as u64;
    rest.min(FRAME_BYTES as u64) as usize
}
