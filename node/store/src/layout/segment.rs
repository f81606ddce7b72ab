//! Segment format: a 16-byte header, then [records](super::record), and once the segment is
//! sealed, its [table of contents](super::contents).
//!
//! ```text
//! 0 magic u32   4 version u32   8 segment number u32   12 CRC-32C of those u32
//! ```
//!
//! Segment 0 is the *format guard*: only a header, of version 5. It is written before the first
//! compressed blob. Every release checks its version before it reads a blob, so one that would
//! mistake compressed files for damage rejects the store instead. A start reads only a few other
//! headers, so a new format must also raise the guard's version.

use super::u32_at;
use crate::error::UnknownFormat;

/// Maximum number of bytes that are written but not yet synced, and so the most that a power cut
/// can tear. A disk writes this much in a few milliseconds, so no write waits long behind a large
/// group.
pub(crate) const GROUP_BYTES: u64 = 8 << 20;

/// The length of the segment header, and so the offset of the first record.
pub(crate) const SEGMENT_HEADER: u64 = 16;

const MAGIC: u32 = u32::from_le_bytes(*b"WrSg");
/// The segment format version. Version 2 added last use and lease to records, version 3 the table
/// of contents, and version 4 the keyspace in keys.
const VERSION: u32 = 4;

/// The segment number of the format guard. Segments with records start at 1.
pub(crate) const GUARD: u32 = 0;
const GUARD_VERSION: u32 = 5;

/// Rejects a segment whose header has an unknown version. Damage is left to the scan.
pub(crate) fn check_version(number: u32, header: &[u8]) -> Result<(), UnknownFormat> {
    match version_of(header) {
        Some(version) if version != version_for(number) => Err(UnknownFormat::Version(version)),
        _ => Ok(()),
    }
}

fn version_for(number: u32) -> u32 {
    match number {
        GUARD => GUARD_VERSION,
        _ => VERSION,
    }
}

/// Returns the format version in a segment header, or `None` if the header is not intact.
pub(crate) fn version_of(bytes: &[u8]) -> Option<u32> {
    let intact = bytes.len() >= SEGMENT_HEADER as usize
        && u32_at(bytes, 0) == MAGIC
        && u32_at(bytes, 12) == crc32c::crc32c(&bytes[..12]);
    intact.then(|| u32_at(bytes, 4))
}

/// Encodes the header of a segment.
pub(crate) fn header(number: u32) -> [u8; SEGMENT_HEADER as usize] {
    let mut header = [0; SEGMENT_HEADER as usize];
    header[..4].copy_from_slice(&MAGIC.to_le_bytes());
    header[4..8].copy_from_slice(&version_for(number).to_le_bytes());
    header[8..12].copy_from_slice(&number.to_le_bytes());
    let crc = crc32c::crc32c(&header[..12]);
    header[12..].copy_from_slice(&crc.to_le_bytes());
    header
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_stay_as_they_are_and_damage_is_detected() {
        for number in [1, 255, u32::MAX] {
            assert_eq!(version_of(&header(number)), Some(VERSION));
        }
        assert_eq!(header(7)[..12], *b"WrSg\x04\0\0\0\x07\0\0\0");
        assert_eq!(header(GUARD)[..12], *b"WrSg\x05\0\0\0\0\0\0\0");
        let mut damaged = header(1);
        damaged[9] ^= 1;
        assert_eq!(version_of(&damaged), None);
    }
}
