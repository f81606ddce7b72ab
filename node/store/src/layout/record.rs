//! Record format of a small blob in a segment: a header, the bytes, zeros up to a
//! multiple of 8.
//!
//! ```text
//!  0  magic u32   4 version u8   5 zero u8   6 packed keyspace [6]
//! 12  store time u32   16 size u32   20 crc of the header u32
//! 24  hash [32]   56 last use u32   60 end of the lease u32   64 zero u64
//! 72  crc of each 64 KiB of the body u32 …, zeros to 8
//! ```
//!
//! Numbers are little-endian, and checksums are CRC-32C. The header's checksum covers the whole
//! header except the checksum field.
//!
//! The layout above is version 3. Version 4 stores a compressed blob: its body consists of
//! [frames](super::frames), and their table replaces the checksums. Zeros pad the header to the
//! same length.

use std::{io, ops::Range};

use bytes::Bytes;
use weir_core::{
    Digest, Error, Keyspace,
    blob::{SMALL_BLOB_BYTES, Verified, VerifiedPieces},
    disk::{DiskFile, read_exact_at},
};

use super::{ALIGN, Body, Encoding, Extent, Location, checksums::Checksums, frames, u32_at};
use crate::{
    error::UnknownFormat,
    lease_state::{LeaseGrant, LeaseState, Renewal, Source},
};

/// The number of body bytes that one checksum covers.
const BLOCK_BYTES: usize = 64 << 10;

pub(super) const MAGIC: u32 = u32::from_le_bytes(*b"WrRc");
/// The format version of a plain record. Version 2 added the last use and lease, and version 3 the
/// keyspace.
const VERSION: u8 = 3;
const COMPRESSED: u8 = 4;
const FIXED: usize = 72;

/// Maximum length of a header, which is that for a blob of [`SMALL_BLOB_BYTES`].
pub(super) const HEADER_MAX: usize = header_len(SMALL_BLOB_BYTES as u32);

/// Parsed header of a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) digest: Digest,
    /// Store time at which the record was written.
    pub(crate) time: u32,
    /// The blob's last use and lease when the record was written.
    pub(crate) lease_state: LeaseState,
    is_compressed: bool,
    /// Checksums of the body's blocks, or the table of its frames, as they are on disk.
    table: Vec<u8>,
}

/// A record ready to be written.
pub(crate) struct NewRecord {
    pub(crate) digest: Digest,
    pub(crate) header: Vec<u8>,
    /// The body to write: the blob's bytes in pieces, or its frames.
    pub(crate) body: Vec<Bytes>,
    body_len: u64,
    encoding: Encoding,
    pub(crate) source: Source,
    pub(crate) lease_state: LeaseState,
}

/// Returns the header length for a blob of `size` bytes.
const fn header_len(size: u32) -> usize {
    FIXED + ((size as usize).div_ceil(BLOCK_BYTES) * 4).next_multiple_of(ALIGN as usize)
}

/// Returns the length of the plain record for a blob of `size` bytes.
pub(super) const fn record_len(size: u32) -> u64 {
    header_len(size) as u64 + (size as u64).next_multiple_of(ALIGN)
}

impl NewRecord {
    /// Returns the retention mark that the blob arrived with, if any. It must be written to the
    /// journal, because the record does not store it.
    pub(crate) fn mark(&self) -> Option<Renewal> {
        Renewal::of_mark(self.digest, self.lease_state)
    }

    /// Encodes a plain record with the write time `time`. The blob must be neither empty nor larger
    /// than [`SMALL_BLOB_BYTES`].
    pub(crate) fn new(blob: impl Into<VerifiedPieces>, time: u32, lease_state: LeaseState) -> Self {
        let blob = blob.into();
        Self::plain(blob.digest(), blob.into_pieces(), time, lease_state)
    }

    /// Encodes a new record for a blob that is already stored. The caller must verify that `body`
    /// matches `digest`.
    pub(crate) fn copy(digest: Digest, body: Body, time: u32, lease_state: LeaseState) -> Self {
        match body {
            Body::Plain(bytes) => Self::plain(digest, vec![bytes], time, lease_state),
            Body::Frames(frames) => {
                let table = frames.iter().map(frames::entry);
                let header = encode_header(COMPRESSED, &digest, time, lease_state, table);
                let body: Vec<_> = frames.iter().map(|frame| frame.encoded().clone()).collect();
                Self {
                    digest,
                    header,
                    body_len: body.iter().map(|frame| frame.len() as u64).sum(),
                    body,
                    encoding: Encoding::Compressed,
                    source: Source::UPLOAD,
                    lease_state,
                }
            }
        }
    }

    fn plain(digest: Digest, body: Vec<Bytes>, time: u32, lease_state: LeaseState) -> Self {
        let mut checksums = Checksums::new(BLOCK_BYTES);
        body.iter().for_each(|piece| checksums.update(piece));
        let table = checksums.finish().into_iter().map(u32::to_le_bytes);
        Self {
            digest,
            header: encode_header(VERSION, &digest, time, lease_state, table),
            body,
            body_len: digest.size,
            encoding: Encoding::Plain,
            source: Source::UPLOAD,
            lease_state,
        }
    }

    /// Marks the blob as examined, so that the compressor does not try it again.
    pub(crate) fn set_examined(&mut self) {
        if self.encoding == Encoding::Plain {
            self.encoding = Encoding::Examined;
        }
    }

    /// Returns the blob's uncompressed bytes, or `None` if a frame is damaged.
    pub(crate) fn blob(&self) -> Option<Bytes> {
        if self.encoding != Encoding::Compressed {
            return Some(self.body.concat().into());
        }
        let stored = self.body.iter().cloned().enumerate();
        let frames = stored.map(|(number, bytes)| frames::frame(bytes, self.digest.size, number));
        Body::Frames(frames.collect()).into_bytes()
    }

    /// Returns the whole encoded record in one buffer.
    pub(crate) fn to_vec(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.len() as usize);
        bytes.extend_from_slice(&self.header);
        self.body
            .iter()
            .for_each(|value| bytes.extend_from_slice(value));
        bytes.extend_from_slice(self.padding());
        bytes
    }

    /// Encodes the record of a newly received blob. `grant` is the lease that a use grants at
    /// `now`.
    pub(crate) fn of(
        blob: VerifiedPieces,
        allows_frames: bool,
        source: Source,
        now: u32,
        grant: LeaseGrant,
    ) -> Self {
        let lease_state = source.lease_state(now, grant);
        let record = match blob.frames() {
            frames @ [_, ..] if allows_frames => Self::copy(
                blob.digest(),
                Body::Frames(frames.to_vec()),
                now,
                lease_state,
            ),
            _ => Self::new(blob, now, lease_state),
        };
        Self { source, ..record }
    }

    /// Returns the zero padding that follows the body.
    pub(crate) fn padding(&self) -> &'static [u8] {
        const ZEROS: [u8; ALIGN as usize] = [0; ALIGN as usize];
        &ZEROS[..(self.body_len.next_multiple_of(ALIGN) - self.body_len) as usize]
    }

    /// Returns the length of the whole record, including header and padding.
    pub(crate) fn len(&self) -> u64 {
        self.header.len() as u64 + self.body_len.next_multiple_of(ALIGN)
    }

    /// Returns the extent that the record has once it is written at `location`.
    pub(crate) fn extent(&self, location: Location) -> Extent {
        Extent::new(location, self.len(), self.encoding)
    }
}

fn encode_header<const ENTRY: usize>(
    version: u8,
    digest: &Digest,
    time: u32,
    lease_state: LeaseState,
    table: impl Iterator<Item = [u8; ENTRY]>,
) -> Vec<u8> {
    debug_assert!((1..=SMALL_BLOB_BYTES).contains(&digest.size));
    let size = digest.size as u32;
    let mut header = vec![0; header_len(size)];
    header[..4].copy_from_slice(&MAGIC.to_le_bytes());
    header[4] = version;
    header[6..12].copy_from_slice(&digest.space.pack());
    header[12..16].copy_from_slice(&time.to_le_bytes());
    header[16..20].copy_from_slice(&size.to_le_bytes());
    header[24..56].copy_from_slice(&digest.hash);
    header[56..60].copy_from_slice(&lease_state.access.to_le_bytes());
    header[60..64].copy_from_slice(&lease_state.lease_end.to_le_bytes());
    for (place, entry) in header[FIXED..].chunks_mut(ENTRY).zip(table) {
        place.copy_from_slice(&entry);
    }
    let crc = header_crc(&header);
    header[20..24].copy_from_slice(&crc.to_le_bytes());
    header
}

impl Header {
    /// Parses the header at the start of `bytes`. Returns `None` if there is no intact header.
    pub(crate) fn parse(bytes: &[u8]) -> Result<Option<Self>, UnknownFormat> {
        let Some(header) = intact(bytes) else {
            return Ok(None);
        };
        let is_compressed = match header[4] {
            VERSION => false,
            COMPRESSED => true,
            unknown => return Err(UnknownFormat::Version(unknown.into())),
        };
        let space = Keyspace::unpack_at(header, 6)?;
        let size = u32_at(header, 16);
        let mut digest = Digest {
            hash: [0; 32],
            size: u64::from(size),
            space,
        };
        digest.hash.copy_from_slice(&header[24..56]);
        let mut table = &header[FIXED..];
        if is_compressed {
            table = &table[..frames::table_len(digest.size) as usize];
            if !frames::is_valid(table, digest.size) {
                return Ok(None);
            }
        }
        Ok(Some(Self {
            digest,
            time: u32_at(header, 12),
            lease_state: LeaseState {
                access: u32_at(header, 56),
                lease_end: u32_at(header, 60),
                pass: 0,
            },
            is_compressed,
            table: table.to_vec(),
        }))
    }

    /// Returns the extent of the record, given that this header is at `location`.
    pub(super) fn extent(&self, location: Location) -> Extent {
        let len = (self.body().end as u64).next_multiple_of(ALIGN);
        if self.is_compressed {
            Extent::new(location, len, Encoding::Compressed)
        } else {
            Extent::new(location, len, Encoding::Plain)
        }
    }

    /// Returns the byte range of the body within the record.
    pub(super) fn body(&self) -> Range<usize> {
        let start = header_len(self.digest.size as u32);
        let len = if self.is_compressed {
            frames::entries(&self.table).map(|(len, _)| len).sum()
        } else {
            self.digest.size as usize
        };
        start..start + len
    }

    /// Returns `true` if the body has the length and the checksums that the header specifies.
    pub(super) fn matches(&self, mut body: &[u8]) -> bool {
        if self.is_compressed {
            return body.len() == self.body().len()
                && frames::entries(&self.table).all(|(len, crc)| {
                    let frame = body.split_off(..len);
                    frame.is_some_and(|frame| crc32c::crc32c(frame) == crc)
                });
        }
        body.len() as u64 == self.digest.size
            && body
                .chunks(BLOCK_BYTES)
                .zip(self.table.chunks(4))
                .all(|(block, crc)| crc32c::crc32c(block).to_le_bytes() == crc)
    }

    /// Returns `true` if the blob in `body` hashes to the digest. The body must already have passed
    /// [`matches`](Self::matches).
    pub(super) fn is_proven_by(&self, body: &[u8]) -> bool {
        if self.is_compressed {
            self.split(Bytes::copy_from_slice(body)).is_of(&self.digest)
        } else {
            self.digest.is_of(body)
        }
    }

    /// Splits a validated body into its frames, if it is compressed.
    fn split(&self, mut body: Bytes) -> Body {
        if !self.is_compressed {
            return Body::Plain(body);
        }
        let entries = frames::entries(&self.table).enumerate();
        let frame =
            |(number, (len, _))| frames::frame(body.split_to(len), self.digest.size, number);
        Body::Frames(entries.map(frame).collect())
    }
}

/// Reads a blob in its stored form. Returns `None` if the record is damaged or belongs to another
/// blob.
pub(crate) fn read(
    file: &dyn DiskFile,
    digest: &Digest,
    extent: Extent,
) -> io::Result<Option<Body>> {
    let record = read_exact_at(
        file,
        extent.stored_len() as usize,
        extent.location.byte_offset(),
    )?;
    Ok(decode(record.into(), digest)?)
}

/// Like [`read`], for a record that is already in memory.
pub(crate) fn decode(record: Bytes, digest: &Digest) -> Result<Option<Body>, UnknownFormat> {
    let header = checked_header(&record, digest)?;
    Ok(header.map(|header| header.split(record.slice(header.body()))))
}

/// Returns `true` if `bytes` start with an intact record whose blob hashes to `digest`.
pub(crate) fn verify(bytes: &[u8], digest: &Digest) -> bool {
    let header = checked_header(bytes, digest).ok().flatten();
    header.is_some_and(|header| header.is_proven_by(&bytes[header.body()]))
}

/// Like [`verify`] for each record, but faster, because they are hashed together. All of them are
/// held in memory decompressed.
pub(crate) fn verify_all(records: impl Iterator<Item = (Bytes, Digest)>) -> Vec<bool> {
    let blobs = records.map(|(record, digest)| {
        let bytes = decode(record, &digest)
            .ok()
            .flatten()
            .and_then(Body::into_bytes);
        Ok((digest, bytes.ok_or(Error::Corrupt(digest))?))
    });
    let checked = Verified::check_all(blobs.collect());
    checked.iter().map(Result::is_ok).collect()
}

/// Reads the digest and extent of a record that is not in the index. Returns `None` if its header
/// is damaged.
pub(crate) fn identify(
    file: &dyn DiskFile,
    location: Location,
) -> io::Result<Option<(Digest, Extent)>> {
    let mut bytes = [0; HEADER_MAX];
    let len = file.read_at(&mut bytes, location.byte_offset())?;
    let header = Header::parse(&bytes[..len])?;
    Ok(header.map(|header| (header.digest, header.extent(location))))
}

/// Returns the header of `record` if the record belongs to `digest` and its checksums match.
fn checked_header(record: &[u8], digest: &Digest) -> Result<Option<Header>, UnknownFormat> {
    Ok(Header::parse(record)?.filter(|header| {
        let body = record.get(header.body());
        header.digest == *digest && body.is_some_and(|body| header.matches(body))
    }))
}

/// Returns the bytes of the header at the start of `bytes`, if its checksum matches.
fn intact(bytes: &[u8]) -> Option<&[u8]> {
    let fixed = bytes.get(..FIXED)?;
    let size = u32_at(fixed, 16);
    if u32_at(fixed, 0) != MAGIC || size == 0 || u64::from(size) > SMALL_BLOB_BYTES {
        return None;
    }
    let header = bytes.get(..header_len(size))?;
    (header_crc(header) == u32_at(header, 20)).then_some(header)
}

fn header_crc(header: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&header[..20]), &header[24..])
}

#[cfg(test)]
mod tests {
    use weir_core::{
        blob::{Frame, Verified},
        testing::sample,
    };

    use super::*;

    #[test]
    fn any_flipped_bit_is_noticed() {
        for len in [1, 7, 8, 1000, 65_536, 65_537] {
            let lease_state = LeaseState::used(5, 900);
            let record = NewRecord::new(Verified::of(sample(1, len)), 77, lease_state);
            let header = Header::parse(&record.header).unwrap().unwrap();
            assert_eq!((header.digest, header.time), (record.digest, 77));
            assert_eq!(header.lease_state, lease_state);
            assert!(header.matches(&record.body[0]));
            assert_eq!(record.len() % ALIGN, 0);
            for bit in 0..record.header.len() * 8 {
                let mut bytes = record.header.clone();
                bytes[bit / 8] ^= 1 << (bit % 8);
                assert_eq!(Header::parse(&bytes), Ok(None), "bit {bit} of {len}");
            }
            for at in [0, len / 2, len - 1] {
                let mut body = record.body.concat();
                body[at] ^= 0x10;
                assert!(!header.matches(&body));
            }
            assert!(!header.matches(&record.body[0][..len - 1]));
        }
    }

    #[test]
    fn a_header_that_is_cut_off_is_none() {
        let record = NewRecord::new(Verified::of(sample(2, 200_000)), 0, LeaseState::default());
        for len in 0..record.header.len() {
            assert_eq!(Header::parse(&record.header[..len]), Ok(None));
        }
    }
    #[test]
    fn headers_stay_as_they_are_and_unknown_ones_are_refused() {
        let blob = Verified::of(Bytes::from_static(b"weir"));
        let lease_state = LeaseState {
            access: 3,
            lease_end: 900,
            pass: 0,
        };
        let record = NewRecord::new(blob, 0x0102, lease_state);
        let expected = [
            &b"WrRc\x03\0\x01\x01\0\0\0\0"[..],
            &[2, 1, 0, 0, 4, 0, 0, 0],
            &record.header[20..24],
            &record.digest.hash,
            &[3, 0, 0, 0, 0x84, 3, 0, 0],
            &[0; 8],
            &crc32c::crc32c(b"weir").to_le_bytes(),
            &[0; 4],
        ];
        assert_eq!(record.header, expected.concat());
        let changed = |at: usize, to: u8| {
            let mut header = record.header.clone();
            header[at] = to;
            let crc = header_crc(&header);
            header[20..24].copy_from_slice(&crc.to_le_bytes());
            Header::parse(&header).unwrap_err()
        };
        assert_eq!(changed(4, 9), UnknownFormat::Version(9));
        // Corrupt the blob kind, and then the digest function.
        for (at, to) in [(6, 9), (7, 2)] {
            let unknown = changed(at, to);
            assert!(matches!(unknown, UnknownFormat::Keyspace(_)), "{unknown}");
        }
    }

    #[test]
    fn compressed_records_stay_as_they_are() {
        let digest = Digest {
            hash: [0xab; 32],
            size: (256 << 10) + 2,
            ..Digest::EMPTY
        };
        let bytes = Bytes::from_static(b"zstd!");
        let len = 256 << 10;
        let frames = vec![Frame::Zstd { bytes, len }, Frame::Plain("ab".into())];
        let body = Body::Frames(frames.clone());
        let record = NewRecord::copy(digest, body, 7, LeaseState::default());
        let expected = [
            &b"WrRc\x04\0\x01\x01\0\0\0\0"[..],
            &[7, 0, 0, 0, 2, 0, 4, 0],
            &record.header[20..24],
            &[0xab; 32],
            &[0; 16],
            &[5, 0, 0, 0],
            &crc32c::crc32c(b"zstd!").to_le_bytes(),
            &[2, 0, 0, 0],
            &crc32c::crc32c(b"ab").to_le_bytes(),
            &[0; 8],
            b"zstd!ab\0",
        ];
        assert_eq!(record.to_vec(), expected.concat());
        let body = decode(record.to_vec().into(), &digest).unwrap().unwrap();
        assert_eq!(body.clone().into_frames(), frames);
        assert_eq!(
            body.into_bytes(),
            None,
            "the checksum fits, but it is no zstd frame"
        );
    }
}
