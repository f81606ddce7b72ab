//! Trailer at the end of a large blob's file: checksums of its blocks, and a
//! footer.
//!
//! The CRC-32C of each 256 KiB comes first, u32 each, then 80 bytes of footer:
//!
//! ```text
//!  0 magic u32   4 version u8   5 zero u8   6 packed keyspace [6]
//! 12 block bytes u32   16 size u64   24 hash [32]   56 store time u32
//! 60 last use u32   64 end of the lease u32   68 zero u64
//! 76 CRC-32C of the checksums and the footer up to here
//! ```
//!
//! Numbers are little-endian.
//!
//! The layout above is version 3. Version 4 stores a compressed blob: the file holds
//! [frames](super::frames), and their table replaces the checksums. Such a file is always shorter
//! than the plain one.

use std::{collections::BTreeMap, io, ops::Range};

use bytes::Bytes;
use weir_core::{
    Digest, Keyspace,
    blob::{CheckedFrame, FRAME_BYTES, Frame},
    disk::{DiskFile, read_exact_at},
};

use super::{FileExtent, checksums::Checksums, frames, u32_at, u64_at};
use crate::{error::UnknownFormat, lease_state::LeaseState};

/// The number of blob bytes that one checksum covers.
const BLOCK_BYTES: u64 = 256 << 10;
const _: () = assert!(BLOCK_BYTES == FRAME_BYTES as u64);

const FOOTER: usize = 80;
const MAGIC: u32 = u32::from_le_bytes(*b"WrFl");
/// The format version of a plain file. Version 2 added the last use and lease, and version 3 the
/// keyspace.
const VERSION: u8 = 3;
const COMPRESSED: u8 = 4;

/// Parsed trailer of a file.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Trailer {
    pub(crate) digest: Digest,
    pub(crate) extent: FileExtent,
    /// The store time at which the file was written.
    pub(crate) time: u32,
    /// The blob's last use and lease when the file was written.
    pub(crate) lease_state: LeaseState,
    /// The CRC-32C of each stored block.
    crcs: Vec<u32>,
    /// The file offset of each frame, followed by the end of the last frame. Empty for a plain
    /// file.
    offsets: Vec<u64>,
}

/// The trailer of a file that is being written. Any of its blocks may be compressed.
pub(crate) struct NewTrailer {
    digest: Digest,
    checksums: Checksums,
    /// Stored length of each compressed block, by its offset in the blob.
    compressed: BTreeMap<u64, u32>,
    saved_bytes: u64,
}

impl NewTrailer {
    pub(crate) fn new(digest: Digest) -> Self {
        Self {
            digest,
            checksums: Checksums::new(BLOCK_BYTES as usize),
            compressed: BTreeMap::new(),
            saved_bytes: 0,
        }
    }

    /// Converts an offset in the blob to an offset in the file. `offset` must be the number of blob
    /// bytes added so far.
    pub(crate) fn stored_offset(&self, offset: u64) -> u64 {
        offset - self.saved_bytes
    }

    /// Adds the blob's bytes at `offset`, and returns the form in which to store them.
    /// `allows_frames` is called only if the compressed form could be used.
    pub(crate) fn add<'a>(
        &mut self,
        offset: u64,
        frame: &'a CheckedFrame,
        allows_frames: impl FnOnce() -> bool,
    ) -> &'a [u8] {
        let size = self.digest.size;
        if let Some(zstd) = frame.storable_at(offset, size)
            && let saved = self.saved_bytes + (frame.plain().len() - zstd.len()) as u64
            // The file has to be shorter than the plain one, although its table is longer.
            && saved > frames::table_len(size)
            && allows_frames()
        {
            self.checksums.add_block(zstd);
            self.compressed.insert(offset, zstd.len() as u32);
            self.saved_bytes = saved;
            return zstd;
        }
        self.checksums.update(frame.plain());
        frame.plain()
    }

    /// Returns the extent of the complete file, or `None` if no block is compressed.
    pub(crate) fn compressed_extent(&self) -> Option<FileExtent> {
        let size = self.digest.size;
        let len = self.stored_offset(size) + frames::table_len(size) + FOOTER as u64;
        (!self.compressed.is_empty()).then(|| FileExtent::compressed(len))
    }

    /// Writes the trailer after the last block.
    pub(crate) fn write(
        self,
        file: &dyn DiskFile,
        time: u32,
        lease_state: LeaseState,
    ) -> io::Result<()> {
        let digest = &self.digest;
        let end = self.stored_offset(self.digest.size);
        let crcs = self.checksums.finish();
        if self.compressed.is_empty() {
            return file.write_at(&encode(digest, time, lease_state, &crcs), end);
        }
        let entries = split_at_blocks(0..digest.size)
            .zip(crcs)
            .map(|(block, crc)| {
                let len = self.compressed.get(&block.start).copied();
                frames::encode_entry(len.unwrap_or((block.end - block.start) as u32), crc)
            });
        let trailer = encode_compressed(digest, time, lease_state, entries.flatten().collect());
        file.write_at(&trailer, end)?;
        // Space was allocated for the uncompressed file, so truncate the excess.
        file.set_len(end + trailer.len() as u64)
    }
}

fn encode(digest: &Digest, time: u32, lease_state: LeaseState, crcs: &[u32]) -> Vec<u8> {
    let mut out = Vec::with_capacity(crcs.len() * 4 + FOOTER);
    for crc in crcs {
        out.extend_from_slice(&crc.to_le_bytes());
    }
    with_footer(out, VERSION, digest, time, lease_state)
}

/// Encodes the trailer of a compressed file, from the table of its frames.
pub(crate) fn encode_compressed(
    digest: &Digest,
    time: u32,
    lease_state: LeaseState,
    table: Vec<u8>,
) -> Vec<u8> {
    with_footer(table, COMPRESSED, digest, time, lease_state)
}

fn with_footer(
    mut out: Vec<u8>,
    version: u8,
    digest: &Digest,
    time: u32,
    lease_state: LeaseState,
) -> Vec<u8> {
    out.extend_from_slice(&MAGIC.to_le_bytes());
    out.extend_from_slice(&[version, 0]);
    out.extend_from_slice(&digest.space.pack());
    out.extend_from_slice(&(BLOCK_BYTES as u32).to_le_bytes());
    out.extend_from_slice(&digest.size.to_le_bytes());
    out.extend_from_slice(&digest.hash);
    for number in [time, lease_state.access, lease_state.lease_end] {
        out.extend_from_slice(&number.to_le_bytes());
    }
    out.extend_from_slice(&[0; 8]);
    let crc = crc32c::crc32c(&out);
    out.extend_from_slice(&crc.to_le_bytes());
    out
}

/// Reads the trailer of a blob's file. Returns `None` if it is not intact.
pub(crate) fn read(file: &dyn DiskFile, digest: &Digest) -> io::Result<Option<Trailer>> {
    let stored_len = file.len()?;
    let len = match file_len(digest.size) {
        Some(plain) if stored_len == plain => len(digest.size),
        Some(plain) if stored_len < plain => frames::table_len(digest.size) + FOOTER as u64,
        _ => return Ok(None),
    };
    let (Some(start), Ok(len)) = (stored_len.checked_sub(len), usize::try_from(len)) else {
        return Ok(None);
    };
    let trailer = parse(&read_exact_at(file, len, start)?)?;
    Ok(trailer
        .filter(|trailer| trailer.digest == *digest && trailer.extent.stored_len() == stored_len))
}

fn parse(bytes: &[u8]) -> Result<Option<Trailer>, UnknownFormat> {
    let Some(len) = bytes.len().checked_sub(FOOTER) else {
        return Ok(None);
    };
    let (table, footer) = bytes.split_at(len);
    let (covered, crc) = bytes.split_at(bytes.len() - 4);
    if u32_at(footer, 0) != MAGIC || u32_at(crc, 0) != crc32c::crc32c(covered) {
        return Ok(None);
    }
    if ![VERSION, COMPRESSED].contains(&footer[4]) {
        return Err(UnknownFormat::Version(footer[4].into()));
    }
    let space = Keyspace::unpack_at(footer, 6)?;
    if u64::from(u32_at(footer, 12)) != BLOCK_BYTES {
        return Ok(None);
    }
    let mut digest = Digest {
        hash: [0; 32],
        size: u64_at(footer, 16),
        space,
    };
    digest.hash.copy_from_slice(&footer[24..56]);
    let (extent, crcs, offsets) = if footer[4] == VERSION {
        let crcs = table.as_chunks::<4>().0.iter().map(|crc| u32_at(crc, 0));
        (FileExtent::plain(digest.size), crcs.collect(), Vec::new())
    } else if frames::is_valid(table, digest.size) {
        let mut offsets = vec![0];
        let mut end = 0;
        offsets.extend(frames::entries(table).map(|(len, _)| {
            end += len as u64;
            end
        }));
        let extent = FileExtent::compressed(end + bytes.len() as u64);
        let crcs = frames::entries(table).map(|(_, crc)| crc);
        (Some(extent), crcs.collect(), offsets)
    } else {
        return Ok(None);
    };
    Ok(extent.map(|extent| Trailer {
        digest,
        extent,
        time: u32_at(footer, 56),
        lease_state: LeaseState {
            access: u32_at(footer, 60),
            lease_end: u32_at(footer, 64),
            pass: 0,
        },
        crcs,
        offsets,
    }))
}

impl Trailer {
    /// Returns the range of the file that holds a part of the blob, extended to whole blocks
    /// because checksums cover whole blocks.
    pub(crate) fn stored_range(&self, part: &Range<u64>) -> Range<u64> {
        let blocks = blocks_of(part);
        self.offset(blocks.start)..self.offset(blocks.end)
    }

    /// Returns `true` if reading this part of the blob requires decompression.
    pub(crate) fn is_compressed(&self, part: &Range<u64>) -> bool {
        let stored = self.stored_range(part);
        let blocks = blocks_of(part);
        stored.end - stored.start < self.plain_offset(blocks.end) - self.plain_offset(blocks.start)
    }

    /// Extracts a part of the blob from the bytes of its [`Self::stored_range`]; `None` if they
    /// are damaged.
    pub(crate) fn decode(&self, mut stored: Bytes, part: &Range<u64>) -> Option<Bytes> {
        let blocks = blocks_of(part);
        let start = self.plain_offset(blocks.start);
        let wanted = (part.start - start) as usize..(part.end - start) as usize;
        if !self.matches(blocks.clone(), &stored) {
            return None;
        }
        if !self.is_compressed(part) {
            return Some(stored.slice(wanted));
        }
        let frames = blocks.map(|block| {
            let bytes = stored.split_to(self.stored_len(block));
            frames::frame(bytes, self.digest.size, block)
        });
        frames::decompress(frames.collect(), wanted)
    }

    /// Like [`Self::decode`] for exactly one block, but returns the block as stored, without
    /// decompressing it.
    pub(crate) fn frame(&self, stored: Bytes, block: &Range<u64>) -> Option<Frame> {
        let blocks = blocks_of(block);
        let is_intact = self.matches(blocks.clone(), &stored);
        is_intact.then(|| frames::frame(stored, self.digest.size, blocks.start))
    }

    /// Reads a part of the blob. Returns `None` if a checksum does not match. Blocks.
    pub(crate) fn read_part(
        &self,
        file: &dyn DiskFile,
        part: &Range<u64>,
    ) -> io::Result<Option<Bytes>> {
        let Range { start, end } = self.stored_range(part);
        let stored = read_exact_at(file, (end - start) as usize, start)?;
        Ok(self.decode(stored.into(), part))
    }

    /// Returns `true` if the checksums match the stored bytes of these blocks.
    fn matches(&self, mut blocks: Range<usize>, mut bytes: &[u8]) -> bool {
        let mut crcs = self.crcs.iter().skip(blocks.start);
        blocks.all(|block| {
            let stored = bytes.split_off(..self.stored_len(block));
            stored.is_some_and(|stored| crcs.next() == Some(&crc32c::crc32c(stored)))
        })
    }

    fn stored_len(&self, block: usize) -> usize {
        (self.offset(block + 1) - self.offset(block)) as usize
    }

    /// Returns the offset of a block in the file.
    fn offset(&self, block: usize) -> u64 {
        let offset = self.offsets.get(block).copied();
        offset.unwrap_or_else(|| self.plain_offset(block))
    }

    /// Returns the offset of a block in the uncompressed blob.
    fn plain_offset(&self, block: usize) -> u64 {
        (block as u64 * BLOCK_BYTES).min(self.digest.size)
    }
}

/// Returns the numbers of the blocks that hold a part of a blob.
fn blocks_of(part: &Range<u64>) -> Range<usize> {
    (part.start / BLOCK_BYTES) as usize..part.end.div_ceil(BLOCK_BYTES) as usize
}

/// Splits a range of a blob at block boundaries.
pub(crate) fn split_at_blocks(range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let mut at = range.start;
    std::iter::from_fn(move || {
        let end = (at / BLOCK_BYTES + 1)
            .saturating_mul(BLOCK_BYTES)
            .min(range.end);
        let part = at..end;
        at = end;
        (!part.is_empty()).then_some(part)
    })
}

/// Returns the length of the plain file for a blob of `size` bytes, or `None` if no file can be
/// that long.
pub(super) fn file_len(size: u64) -> Option<u64> {
    size.checked_add(len(size))
        .filter(|len| i64::try_from(*len).is_ok())
}

fn len(size: u64) -> u64 {
    size.div_ceil(BLOCK_BYTES) * 4 + FOOTER as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trailer_comes_back_and_no_other_bytes_are_one() {
        let digest = Digest {
            hash: [9; 32],
            size: 3 * BLOCK_BYTES + 1,
            ..Digest::EMPTY
        };
        let lease_state = LeaseState::used(4, 900);
        let bytes = encode(&digest, 5, lease_state, &[1, 2, 3, 4]);
        assert_eq!(bytes.len() as u64, len(digest.size));
        let back = parse(&bytes).unwrap().unwrap();
        assert_eq!(
            (back.digest, back.time, back.lease_state),
            (digest, 5, lease_state)
        );
        assert_eq!(back.crcs, [1, 2, 3, 4]);
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(parse(&flipped), Ok(None), "bit {bit}");
        }
        for len in 0..bytes.len() {
            assert_eq!(parse(&bytes[..len]), Ok(None));
        }
    }

    #[test]
    fn trailers_stay_as_they_are_and_unknown_ones_are_refused() {
        let digest = Digest {
            hash: [0xab; 32],
            size: 0x0102,
            ..Digest::EMPTY
        };
        let lease_state = LeaseState {
            access: 4,
            lease_end: 900,
            pass: 0,
        };
        let bytes = encode(&digest, 5, lease_state, &[7]);
        let covered = [
            &b"\x07\0\0\0WrFl\x03\0\x01\x01\0\0\0\0\0\0\x04\0"[..],
            &[2, 1, 0, 0, 0, 0, 0, 0],
            &[0xab; 32],
            &[5, 0, 0, 0, 4, 0, 0, 0, 0x84, 3, 0, 0],
            &[0; 8],
        ]
        .concat();
        let sealed = |covered: &[u8]| {
            let crc = crc32c::crc32c(covered).to_le_bytes();
            [covered, &crc].concat()
        };
        assert_eq!(bytes, sealed(&covered));
        let changed = |at: usize, to: u8| {
            let mut covered = covered.clone();
            covered[4 + at] = to;
            parse(&sealed(&covered)).unwrap_err()
        };
        assert_eq!(changed(4, 9), UnknownFormat::Version(9));
        for (at, to) in [(6, 9), (7, 2)] {
            let unknown = changed(at, to);
            assert!(matches!(unknown, UnknownFormat::Keyspace(_)), "{unknown}");
        }
    }

    #[test]
    fn checksums_do_not_depend_on_the_pieces() {
        let bytes = weir_core::testing::sample(1, 600_000);
        let expected: Vec<_> = bytes
            .chunks(BLOCK_BYTES as usize)
            .map(crc32c::crc32c)
            .collect();
        for piece in [1000, 262_144, 300_000, 600_000] {
            let mut checksums = Checksums::new(BLOCK_BYTES as usize);
            bytes
                .chunks(piece)
                .for_each(|piece| checksums.update(piece));
            assert_eq!(checksums.finish(), expected, "pieces of {piece}");
        }
    }

    #[test]
    fn compressed_trailers_stay_as_they_are() {
        let digest = Digest {
            hash: [0xab; 32],
            size: BLOCK_BYTES + 2,
            ..Digest::EMPTY
        };
        let table = |last_len| vec![5, 0, 0, 0, 7, 0, 0, 0, last_len, 0, 0, 0, 8, 0, 0, 0];
        let encode = |table| encode_compressed(&digest, 5, LeaseState::default(), table);
        let covered = [
            &table(2)[..],
            b"WrFl\x04\0\x01\x01\0\0\0\0\0\0\x04\0",
            &[2, 0, 4, 0, 0, 0, 0, 0],
            &[0xab; 32],
            &[5, 0, 0, 0],
            &[0; 16],
        ]
        .concat();
        let crc = crc32c::crc32c(&covered).to_le_bytes();
        assert_eq!(encode(table(2)), [&covered[..], &crc].concat());
        let trailer = parse(&encode(table(2))).unwrap().unwrap();
        assert_eq!(trailer.extent.stored_len(), 7 + 16 + 80);
        assert_eq!(trailer.stored_range(&(BLOCK_BYTES..digest.size)), 5..7);
        for impossible in [0, 3] {
            assert_eq!(parse(&encode(table(impossible))), Ok(None));
        }
    }
}
