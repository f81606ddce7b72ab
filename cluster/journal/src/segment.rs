//! Journal segment: file name, header, and search for records.

use std::path::{Path, PathBuf};

use super::{
    Position,
    record::{self, ALIGNMENT, ParsedRecord},
};

/// Size of the segment header that precedes the first record.
pub(super) const HEADER_BYTES: usize = 40;

/// First bytes of every segment.
const MAGIC: [u8; 8] = *b"weirjrnl";

/// Format version of segment headers and records.
pub(super) const VERSION: u32 = 1;

const SUFFIX: &str = ".segment";

pub(super) fn path(dir: &Path, sequence: u64) -> PathBuf {
    dir.join(format!("{sequence:016x}{SUFFIX}"))
}

/// Returns the sequence number in a segment's file name, or `None` for any other name.
pub(super) fn sequence(name: &str) -> Option<u64> {
    let digits = name
        .strip_suffix(SUFFIX)
        .filter(|digits| digits.len() == 16)?;
    u64::from_str_radix(digits, 16).ok()
}

/// The header at the start of a segment file.
pub(super) struct Header {
    pub(super) sequence: u64,
    /// Offset at which the records of the previous segment end, or 0 in the first segment.
    pub(super) previous_end: u64,
}

/// Outcome of reading a header.
pub(super) enum DecodedHeader {
    Valid(Header),
    UnknownVersion(u32),
    /// The header is truncated or invalid.
    Invalid,
}

impl Header {
    pub(super) fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[..8].copy_from_slice(&MAGIC);
        bytes[8..12].copy_from_slice(&VERSION.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.sequence.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.previous_end.to_le_bytes());
        let sum = crc32c::crc32c(&bytes[..32]);
        bytes[32..36].copy_from_slice(&sum.to_le_bytes());
        bytes
    }

    pub(super) fn decode(segment: &[u8]) -> DecodedHeader {
        let Some((bytes, _)) = segment.split_first_chunk::<HEADER_BYTES>() else {
            return DecodedHeader::Invalid;
        };
        let word = |at: usize| u32::from_le_bytes([0, 1, 2, 3].map(|byte| bytes[at + byte]));
        let long = |at: usize| u64::from(word(at)) | u64::from(word(at + 4)) << 32;
        if bytes[..8] != MAGIC || crc32c::crc32c(&bytes[..32]) != word(32) {
            return DecodedHeader::Invalid;
        }
        match word(8) {
            VERSION => DecodedHeader::Valid(Self {
                sequence: long(16),
                previous_end: long(24),
            }),
            version => DecodedHeader::UnknownVersion(version),
        }
    }
}

/// Returns the intact records of a segment, stopping at the first invalid one.
pub(super) fn records(
    sequence: u64,
    segment: &[u8],
) -> impl Iterator<Item = (Position, ParsedRecord<'_>)> {
    let mut at = HEADER_BYTES;
    std::iter::from_fn(move || {
        let found = at_offset(sequence, segment, at)?;
        at = found.0.end() as usize;
        Some(found)
    })
}

/// Returns `true` if the invalid bytes at offset `bad` are damage rather than a torn tail. That is
/// the case if a later record was written after they had been synced.
pub(super) fn is_damage(sequence: u64, segment: &[u8], bad: usize) -> bool {
    let from = bad.next_multiple_of(ALIGNMENT).max(HEADER_BYTES);
    (from..segment.len())
        .step_by(ALIGNMENT)
        .filter_map(|at| at_offset(sequence, segment, at))
        .any(|(_, found)| found.batch as usize > bad)
}

fn at_offset(sequence: u64, segment: &[u8], at: usize) -> Option<(Position, ParsedRecord<'_>)> {
    let offset = u32::try_from(at).ok()?;
    let found = record::check(sequence, offset, segment.get(at..)?)?;
    let position = Position {
        segment: sequence,
        offset,
        len: found.payload.len() as u32,
    };
    Some((position, found))
}
