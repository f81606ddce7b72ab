//! Trailer at the end of a large blob's file: checksums of its chunks, and a
//! footer.
//!
//! The CRC-32C of each 256 KiB comes first, u32 each, then 80 bytes of footer:
//!
//! ```text
//!  0 magic u32   4 version u8   5 zero u8   6 packed keyspace [6]
//! 12 chunk bytes u32   16 size u64   24 hash [32]   56 store time u32
//! 60 last use u32   64 end of the lease u32   68 zero u64
//! 76 CRC-32C of the checksums and the footer up to here
//! ```
//!
//! Numbers are little-endian.

use std::io;

use weir_cluster::{
    Digest, Keyspace,
    journal::disk::{DiskFile, read_exact_at},
};

use crate::store::{
    UnknownFormat,
    index::retention::Retention,
    segments::record::{u32_at, u64_at},
};

/// Bytes under one checksum.
pub(crate) const CHUNK: u64 = 256 << 10;

const FOOTER: usize = 80;
const MAGIC: u32 = u32::from_le_bytes(*b"WrFl");
/// 2: with last use and lease. 3: with keyspace.
const VERSION: u8 = 3;

/// Parsed trailer of a file.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Trailer {
    pub(crate) digest: Digest,
    /// Store time at which it was written.
    pub(crate) time: u32,
    /// Last use and lease at that time.
    pub(crate) retention: Retention,
    /// Checksum of each chunk.
    pub(crate) crcs: Vec<u32>,
}

/// Encodes a trailer.
pub(crate) fn encode(digest: &Digest, time: u32, retention: Retention, crcs: &[u32]) -> Vec<u8> {
    let mut out = Vec::with_capacity(crcs.len() * 4 + FOOTER);
    for crc in crcs {
        out.extend_from_slice(&crc.to_le_bytes());
    }
    out.extend_from_slice(&MAGIC.to_le_bytes());
    out.extend_from_slice(&[VERSION, 0]);
    out.extend_from_slice(&digest.space.pack());
    out.extend_from_slice(&(CHUNK as u32).to_le_bytes());
    out.extend_from_slice(&digest.size.to_le_bytes());
    out.extend_from_slice(&digest.hash);
    for number in [time, retention.access, retention.lease_end] {
        out.extend_from_slice(&number.to_le_bytes());
    }
    out.extend_from_slice(&[0; 8]);
    let crc = crc32c::crc32c(&out);
    out.extend_from_slice(&crc.to_le_bytes());
    out
}

/// Reads the trailer of the blob's file; `None` if it is not intact.
pub(crate) fn read(file: &dyn DiskFile, digest: &Digest) -> io::Result<Option<Trailer>> {
    if Some(file.len()?) != super::file_len(digest.size) {
        return Ok(None);
    }
    let Ok(len) = usize::try_from(len(digest.size)) else {
        return Ok(None);
    };
    let bytes = read_exact_at(file, len, digest.size)?;
    Ok(parse(&bytes)?.filter(|trailer| trailer.digest == *digest))
}

fn parse(bytes: &[u8]) -> Result<Option<Trailer>, UnknownFormat> {
    let Some(len) = bytes.len().checked_sub(FOOTER) else {
        return Ok(None);
    };
    let (crcs, footer) = bytes.split_at(len);
    let (covered, crc) = bytes.split_at(bytes.len() - 4);
    if u32_at(footer, 0) != MAGIC || u32_at(crc, 0) != crc32c::crc32c(covered) {
        return Ok(None);
    }
    if footer[4] != VERSION {
        return Err(UnknownFormat::Version(footer[4].into()));
    }
    let space = Keyspace::unpack_at(footer, 6)?;
    if u64::from(u32_at(footer, 12)) != CHUNK {
        return Ok(None);
    }
    let mut digest = Digest {
        hash: [0; 32],
        size: u64_at(footer, 16),
        space,
    };
    digest.hash.copy_from_slice(&footer[24..56]);
    Ok(Some(Trailer {
        digest,
        time: u32_at(footer, 56),
        retention: Retention {
            access: u32_at(footer, 60),
            lease_end: u32_at(footer, 64),
            pass: 0,
        },
        crcs: crcs.chunks_exact(4).map(|crc| u32_at(crc, 0)).collect(),
    }))
}

impl Trailer {
    /// `true` if the checksums match `bytes`, which begin at the chunk `first` and
    /// end at the end of a chunk or of the blob.
    pub(crate) fn matches(&self, first: usize, bytes: &[u8]) -> bool {
        let mut crcs = self.crcs.iter().skip(first);
        bytes
            .chunks(CHUNK as usize)
            .all(|chunk| crcs.next() == Some(&crc32c::crc32c(chunk)))
    }
}

pub(crate) fn len(size: u64) -> u64 {
    size.div_ceil(CHUNK) * 4 + FOOTER as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::checksums::Checksums;

    #[test]
    fn a_trailer_comes_back_and_no_other_bytes_are_one() {
        let digest = Digest {
            hash: [9; 32],
            size: 3 * CHUNK + 1,
            ..Digest::EMPTY
        };
        let retention = Retention::used(4, 900);
        let bytes = encode(&digest, 5, retention, &[1, 2, 3, 4]);
        assert_eq!(bytes.len() as u64, len(digest.size));
        let back = parse(&bytes).unwrap().unwrap();
        assert_eq!(
            (back.digest, back.time, back.retention),
            (digest, 5, retention)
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
        let retention = Retention {
            access: 4,
            lease_end: 900,
            pass: 0,
        };
        let bytes = encode(&digest, 5, retention, &[7]);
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
        for (at, to) in [(6, 3), (7, 2)] {
            let unknown = changed(at, to);
            assert!(matches!(unknown, UnknownFormat::Keyspace(_)), "{unknown}");
        }
    }

    #[test]
    fn checksums_do_not_depend_on_the_pieces() {
        let bytes = weir_cluster::testing::sample(1, 600_000);
        let expected: Vec<_> = bytes.chunks(CHUNK as usize).map(crc32c::crc32c).collect();
        for piece in [1000, 262_144, 300_000, 600_000] {
            let mut checksums = Checksums::new(CHUNK as usize);
            bytes
                .chunks(piece)
                .for_each(|piece| checksums.update(piece));
            assert_eq!(checksums.finish(), expected, "pieces of {piece}");
        }
    }
}
