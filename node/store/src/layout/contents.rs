//! Table of contents at the end of a segment: prefix, size and offset of each
//! record.
//!
//! It is written when the segment is sealed. With it, evicting or verifying a
//! segment costs what is in the segment, however many blobs the store has.
//!
//! ```text
//! packed keyspace [6] without its namespace, zero u16, number of records u32, zero u32,
//! and for each record: first 16 bytes of its hash, size u32, offset u32
//! magic u32, bytes before it u32, CRC-32C of all before it u32
//! ```
//!
//! The table's length is never a multiple of 8, whereas a record's always is. So if a segment is
//! truncated right after a blob whose bytes look like a table, that blob cannot be mistaken for
//! one.
//!
//! The table is only an optimization. A segment that was truncated by a crash has none, and its
//! blobs are then found by searching the whole index.

use std::io;

use weir_core::{
    Digest, Keyspace,
    disk::{DiskFile, read_exact_at},
};

use super::{ALIGN, Prefix, segment::SEGMENT_HEADER, u32_at};
use crate::error::UnknownFormat;

const MAGIC: u32 = u32::from_le_bytes(*b"WrTc");
/// The size in bytes of the header that precedes a keyspace's entries.
const GROUP: usize = 16;
const ENTRY: usize = size_of::<Prefix>() + 8;
const FOOTER: usize = 12;

/// The table of contents that is being built for the active segment.
#[derive(Default)]
pub(crate) struct Contents {
    entries: Vec<u8>,
}

/// The table of contents read from a sealed segment.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Table {
    /// The table's offset in the segment, which is where the records end.
    pub(crate) start: u64,
    pub(crate) entries: Vec<ContentsEntry>,
}

/// The entry for one record in a table of contents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ContentsEntry {
    pub(crate) prefix: Prefix,
    pub(crate) size: u32,
    pub(crate) offset: u32,
}

impl Contents {
    pub(crate) fn add(&mut self, digest: &Digest, offset: u32) {
        self.entries
            .extend_from_slice(&digest.hash[..size_of::<Prefix>()]);
        self.entries
            .extend_from_slice(&(digest.size as u32).to_le_bytes());
        self.entries.extend_from_slice(&offset.to_le_bytes());
    }

    pub(crate) fn count(&self) -> usize {
        self.entries.len() / ENTRY
    }

    /// Returns the size in bytes that the table would have with `more` additional records.
    pub(crate) fn len_with(&self, more: usize) -> u64 {
        (GROUP + self.entries.len() + more * ENTRY + FOOTER) as u64
    }

    /// Encodes the table of contents with its footer and checksum.
    pub(crate) fn finish(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.len_with(0) as usize);
        out.extend_from_slice(&Keyspace::SHARED.pack());
        out.extend_from_slice(&[0; 2]);
        out.extend_from_slice(&((self.entries.len() / ENTRY) as u32).to_le_bytes());
        out.extend_from_slice(&[0; 4]);
        out.extend_from_slice(&self.entries);
        let len = out.len() as u32;
        out.extend_from_slice(&MAGIC.to_le_bytes());
        out.extend_from_slice(&len.to_le_bytes());
        let crc = crc32c::crc32c(&out);
        out.extend_from_slice(&crc.to_le_bytes());
        out
    }
}

/// Reads the table at the end of a segment of `len` bytes. Returns `None` if there is no intact
/// table.
pub(crate) fn read(file: &dyn DiskFile, len: u64) -> io::Result<Option<Table>> {
    let Some(end) = len.checked_sub(FOOTER as u64) else {
        return Ok(None);
    };
    if len.is_multiple_of(ALIGN) {
        return Ok(None);
    }
    let footer = read_exact_at(file, FOOTER, end)?;
    let start = end.checked_sub(u32_at(&footer, 4).into());
    let Some(start) = start.filter(|start| *start >= SEGMENT_HEADER) else {
        return Ok(None);
    };
    if u32_at(&footer, 0) != MAGIC {
        return Ok(None);
    }
    let bytes = read_exact_at(file, (len - start) as usize, start)?;
    let (covered, crc) = bytes.split_at(bytes.len() - 4);
    if u32_at(crc, 0) != crc32c::crc32c(covered) {
        return Ok(None);
    }
    let entries = parse(&bytes[..(end - start) as usize])?;
    Ok(entries.map(|entries| Table { start, entries }))
}

/// Parses the entries of all keyspaces. Returns `None` if they do not fill the table exactly.
fn parse(mut groups: &[u8]) -> Result<Option<Vec<ContentsEntry>>, UnknownFormat> {
    let mut entries = Vec::new();
    while !groups.is_empty() {
        let Some((group, rest)) = groups.split_at_checked(GROUP) else {
            return Ok(None);
        };
        Keyspace::unpack_at(group, 0)?;
        let Some((records, rest)) = rest.split_at_checked(u32_at(group, 8) as usize * ENTRY) else {
            return Ok(None);
        };
        entries.extend(records.as_chunks().0.iter().map(listed));
        groups = rest;
    }
    Ok(Some(entries))
}

fn listed(entry: &[u8; ENTRY]) -> ContentsEntry {
    let mut prefix = Prefix::default();
    let (hash, numbers) = entry.split_at(prefix.len());
    prefix.copy_from_slice(hash);
    ContentsEntry {
        prefix,
        size: u32_at(numbers, 0),
        offset: u32_at(numbers, 4),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_stay_as_they_are_and_unknown_keyspaces_are_refused() {
        let mut contents = Contents::default();
        let digest = Digest {
            hash: [0xab; 32],
            size: 5,
            ..Digest::EMPTY
        };
        contents.add(&digest, 9);
        assert_eq!(contents.len_with(1), 16 + 2 * 24 + 12);
        let table = contents.finish();
        let entry = [&[0xab; 16][..], &[5, 0, 0, 0, 9, 0, 0, 0]].concat();
        let group = [1, 1, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0];
        let covered = [&group[..], &entry, b"WrTc", &[40, 0, 0, 0]].concat();
        let crc = crc32c::crc32c(&covered).to_le_bytes();
        assert_eq!(table, [&covered[..], &crc].concat());
        let first = listed(entry.first_chunk().unwrap());
        assert_eq!(parse(&table[..40]), Ok(Some(vec![first])));
        assert_eq!(parse(&table[..39]), Ok(None));
        let mut results = [&table[..40], &table[..40]].concat();
        results[40] = 9;
        assert!(matches!(parse(&results), Err(UnknownFormat::Keyspace(_))));
    }
}
