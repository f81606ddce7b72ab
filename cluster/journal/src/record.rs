//! Encoding of one record, with its checksum.

use std::path::{Path, PathBuf};

use super::segment;

/// Lowest record kind that denotes a mark. Only the latest record of each such kind is valid.
pub const FIRST_MARK: u8 = 0x80;

/// Size of the record header that precedes the payload.
pub(super) const HEADER_BYTES: usize = 16;

/// Alignment of records within a segment, in bytes.
pub(super) const ALIGNMENT: usize = 8;

/// A record to be appended to the journal.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Record {
    /// The record type. It is nonzero because zeros mark the end of a segment's records.
    pub kind: std::num::NonZeroU8,
    pub payload: Vec<u8>,
}

/// The location of a record in the journal: its segment, offset and payload length.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Position {
    pub segment: u64,
    pub offset: u32,
    /// Length of the record's payload, in bytes.
    pub len: u32,
}

impl Position {
    /// Returns the path of the segment file that contains the record, for a journal in `dir`.
    #[must_use]
    pub fn file(self, dir: &Path) -> PathBuf {
        segment::path(dir, self.segment)
    }

    pub(super) fn stored_len(self) -> usize {
        stored_len(self.len as usize)
    }

    /// Returns the offset of the next record.
    pub(super) fn end(self) -> u64 {
        u64::from(self.offset) + self.stored_len() as u64
    }
}

/// A record that was read from a segment and has a valid checksum.
pub(super) struct ParsedRecord<'a> {
    pub(super) kind: u8,
    /// Start offset of the batch in which the record was written.
    pub(super) batch: u32,
    pub(super) payload: &'a [u8],
}

pub(super) fn stored_len(payload: usize) -> usize {
    HEADER_BYTES + payload.next_multiple_of(ALIGNMENT)
}

pub(super) fn is_mark(kind: u8) -> bool {
    kind >= FIRST_MARK
}

/// Encodes the header of a record at `offset` of a segment.
pub(super) fn header(segment: u64, offset: u32, batch: u32, record: &Record) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    header[..4].copy_from_slice(&(record.payload.len() as u32).to_le_bytes());
    header[8..12].copy_from_slice(&batch.to_le_bytes());
    header[12] = record.kind.get();
    let sum = checksum(segment, offset, &header, &record.payload);
    header[4..8].copy_from_slice(&sum.to_le_bytes());
    header
}

/// Parses the record at the start of `bytes`. Returns `None` unless it is intact and was written at
/// `offset` in the given segment.
pub(super) fn check(segment: u64, offset: u32, bytes: &[u8]) -> Option<ParsedRecord<'_>> {
    let (header, rest) = bytes.split_first_chunk::<HEADER_BYTES>()?;
    let word = |at: usize| u32::from_le_bytes([0, 1, 2, 3].map(|byte| header[at + byte]));
    let len = word(0);
    let sum = word(4);
    let batch = word(8);
    let kind = header[12];
    if kind == 0 || header[13..] != [0; 3] || batch > offset {
        return None;
    }
    let payload = rest.get(..len as usize)?;
    let padding = rest.get(payload.len()..payload.len().next_multiple_of(ALIGNMENT))?;
    if padding.iter().any(|byte| *byte != 0) {
        return None;
    }
    (checksum(segment, offset, header, payload) == sum).then_some(ParsedRecord {
        kind,
        batch,
        payload,
    })
}

fn checksum(segment: u64, offset: u32, header: &[u8; HEADER_BYTES], payload: &[u8]) -> u32 {
    let mut sum = crc32c::crc32c(&segment.to_le_bytes());
    sum = crc32c::crc32c_append(sum, &offset.to_le_bytes());
    sum = crc32c::crc32c_append(sum, &header[..4]);
    sum = crc32c::crc32c_append(sum, &header[8..]);
    crc32c::crc32c_append(sum, payload)
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU8;

    use super::{super::segment::Header, *};

    /// The Raft log and blob leases are stored in this format.
    #[test]
    fn headers_of_segments_and_records_stay_as_they_are() {
        let head = Header {
            sequence: 3,
            previous_end: 0x0102,
        };
        let numbers = [1, 0, 3, 0, 0x0102, 0].map(u32::to_le_bytes);
        let covered = [b"weirjrnl", numbers.as_flattened()].concat();
        let crc = crc32c::crc32c(&covered).to_le_bytes();
        let expected = [&covered[..], &crc, &[0; 4]].concat();
        assert_eq!(head.encode()[..], expected);

        let record = Record {
            kind: NonZeroU8::MIN,
            payload: b"weir".to_vec(),
        };
        // Segment, offset, length, start of the batch, kind.
        let numbers = [3, 0, 48, 4, 40, 1].map(u32::to_le_bytes);
        let covered = [numbers.as_flattened(), b"weir"].concat();
        let crc = crc32c::crc32c(&covered).to_le_bytes();
        let expected = [&numbers[3][..], &crc, &numbers[4], &numbers[5]].concat();
        assert_eq!(header(3, 48, 40, &record)[..], expected);
    }
}
