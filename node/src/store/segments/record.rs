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
//! Numbers are little-endian, checksums CRC-32C. The header's checksum covers
//! all of it but itself.

use bytes::Bytes;
use weir_cluster::{
    Digest, Keyspace,
    blob::{SMALL_BLOB_BYTES, VerifiedPieces},
};

use crate::store::{
    UnknownFormat,
    checksums::Checksums,
    index::{
        Renewal,
        retention::{LeaseGrant, Retention, Source},
    },
};

/// Records begin at multiples of this.
pub(crate) const ALIGN: u64 = 8;

/// Bytes of body under one checksum.
pub(crate) const CHUNK: usize = 64 << 10;

pub(crate) const MAGIC: u32 = u32::from_le_bytes(*b"WrRc");
/// 2: with last use and lease. 3: with keyspace.
const VERSION: u8 = 3;
const FIXED: usize = 72;

/// The longest header: that of a blob of [`SMALL_BLOB_BYTES`].
pub(crate) const HEADER_MAX: usize = header_len(SMALL_BLOB_BYTES as u32);

/// Parsed header of a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) digest: Digest,
    /// Store time at which the record was written.
    pub(crate) time: u32,
    /// Last use and lease at that time.
    pub(crate) retention: Retention,
    /// Checksums of the body's chunks, as they are on disk.
    crcs: Vec<u8>,
}

/// A record ready to be written.
pub(crate) struct NewRecord {
    pub(crate) digest: Digest,
    pub(crate) header: Vec<u8>,
    /// The bytes of the blob, in pieces.
    pub(crate) body: Vec<Bytes>,
    pub(crate) source: Source,
    pub(crate) retention: Retention,
}

/// Length of the header of a blob of `size` bytes.
pub(crate) const fn header_len(size: u32) -> usize {
    FIXED + ((size as usize).div_ceil(CHUNK) * 4).next_multiple_of(ALIGN as usize)
}

/// Length of the whole record of a blob of `size` bytes.
pub(crate) const fn record_len(size: u32) -> u64 {
    header_len(size) as u64 + (size as u64).next_multiple_of(ALIGN)
}

impl NewRecord {
    /// The mark of a retention pass that the blob comes with, to be written to disk beside the
    /// record.
    pub(crate) fn mark(&self) -> Option<Renewal> {
        Renewal::of_mark(self.digest, self.retention)
    }

    /// Encodes a record, written at `time`, of a blob that is neither empty nor
    /// above [`SMALL_BLOB_BYTES`].
    pub(crate) fn new(blob: impl Into<VerifiedPieces>, time: u32, retention: Retention) -> Self {
        let blob = blob.into();
        let (digest, body) = (blob.digest(), blob.into_pieces());
        debug_assert!((1..=SMALL_BLOB_BYTES).contains(&digest.size));
        let size = digest.size as u32;
        let mut header = vec![0; header_len(size)];
        header[..4].copy_from_slice(&MAGIC.to_le_bytes());
        header[4] = VERSION;
        header[6..12].copy_from_slice(&digest.space.pack());
        header[12..16].copy_from_slice(&time.to_le_bytes());
        header[16..20].copy_from_slice(&size.to_le_bytes());
        header[24..56].copy_from_slice(&digest.hash);
        header[56..60].copy_from_slice(&retention.access.to_le_bytes());
        header[60..64].copy_from_slice(&retention.lease_end.to_le_bytes());
        let mut checksums = Checksums::new(CHUNK);
        body.iter().for_each(|piece| checksums.update(piece));
        for (place, crc) in header[FIXED..].chunks_mut(4).zip(checksums.finish()) {
            place.copy_from_slice(&crc.to_le_bytes());
        }
        let crc = header_crc(&header);
        header[20..24].copy_from_slice(&crc.to_le_bytes());
        Self {
            digest,
            header,
            body,
            source: Source::Put,
            retention,
        }
    }

    /// Encodes the record of a blob that is stored now, where a use grants `grant`.
    pub(crate) fn of(blob: VerifiedPieces, source: Source, now: u32, grant: LeaseGrant) -> Self {
        Self {
            source,
            ..Self::new(blob, now, source.retention(now, grant))
        }
    }

    /// Zeros that follow the body.
    pub(crate) fn padding(&self) -> &'static [u8] {
        const ZEROS: [u8; ALIGN as usize] = [0; ALIGN as usize];
        let size = self.digest.size;
        &ZEROS[..(size.next_multiple_of(ALIGN) - size) as usize]
    }

    /// Length of the whole record.
    pub(crate) fn len(&self) -> u64 {
        record_len(self.digest.size as u32)
    }
}

impl Header {
    /// Reads the header at the start of `bytes`; `None` if there is no intact one.
    pub(crate) fn parse(bytes: &[u8]) -> Result<Option<Self>, UnknownFormat> {
        let Some(header) = intact(bytes) else {
            return Ok(None);
        };
        if header[4] != VERSION {
            return Err(UnknownFormat::Version(header[4].into()));
        }
        let space = Keyspace::unpack_at(header, 6)?;
        let size = u32_at(header, 16);
        let mut digest = Digest {
            hash: [0; 32],
            size: u64::from(size),
            space,
        };
        digest.hash.copy_from_slice(&header[24..56]);
        Ok(Some(Self {
            digest,
            time: u32_at(header, 12),
            retention: Retention {
                access: u32_at(header, 56),
                lease_end: u32_at(header, 60),
                pass: 0,
            },
            crcs: header[FIXED..].to_vec(),
        }))
    }

    pub(crate) fn size(&self) -> u32 {
        self.digest.size as u32
    }

    /// `true` if the body matches size and checksums.
    pub(crate) fn matches(&self, body: &[u8]) -> bool {
        body.len() as u64 == self.digest.size
            && body
                .chunks(CHUNK)
                .zip(self.crcs.chunks(4))
                .all(|(chunk, crc)| crc32c::crc32c(chunk).to_le_bytes() == crc)
    }
}

/// The header at the start of `bytes`, whole by its checksum.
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

/// The little-endian number at `at`.
pub(crate) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    let mut number = [0; 4];
    number.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(number)
}

/// The little-endian number at `at`.
pub(crate) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    let mut number = [0; 8];
    number.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(number)
}

#[cfg(test)]
mod tests {
    use weir_cluster::{blob::Verified, testing::sample};

    use super::*;

    #[test]
    fn any_flipped_bit_is_noticed() {
        for len in [1, 7, 8, 1000, 65_536, 65_537] {
            let retention = Retention::used(5, 900);
            let record = NewRecord::new(Verified::of(sample(1, len)), 77, retention);
            let header = Header::parse(&record.header).unwrap().unwrap();
            assert_eq!((header.digest, header.time), (record.digest, 77));
            assert_eq!(header.retention, retention);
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
        let record = NewRecord::new(Verified::of(sample(2, 200_000)), 0, Retention::default());
        for len in 0..record.header.len() {
            assert_eq!(Header::parse(&record.header[..len]), Ok(None));
        }
    }
    #[test]
    fn headers_stay_as_they_are_and_unknown_ones_are_refused() {
        let blob = Verified::of(Bytes::from_static(b"weir"));
        let retention = Retention {
            access: 3,
            lease_end: 900,
            pass: 0,
        };
        let record = NewRecord::new(blob, 0x0102, retention);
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
        // Kind, digest function.
        for (at, to) in [(6, 3), (7, 2)] {
            let unknown = changed(at, to);
            assert!(matches!(unknown, UnknownFormat::Keyspace(_)), "{unknown}");
        }
    }
}
