//! Scans a segment to find its records without an index.
//!
//! A damaged record affects only itself: the scan continues at the next intact header. The bytes of
//! a blob may look like a record, so once the scan has lost track of the record boundaries, it
//! accepts a record only if its bytes hash to its digest and the table of contents lists it. If
//! there is no table, it accepts only CAS blobs, because their digest proves their content, whereas
//! anybody can forge an action result.
//!
//! An intact record that this version does not know ends the scan with an error.

use std::{cell::LazyCell, collections::HashSet, io};

use weir_core::{Digest, disk::DiskFile, types::key::BlobKind};

use super::{
    ALIGN, Extent, Location, contents,
    record::{HEADER_MAX, Header, MAGIC},
    segment::GROUP_BYTES,
    u32_at,
};
use crate::{error::UnknownFormat, lease_state::LeaseState};

/// The number of bytes read at a time. It is more than the longest record.
const WINDOW: usize = 2 << 20;

/// The number of bytes skipped after a failed read, which is the smallest disk block.
const UNREADABLE_STEP: u64 = 4 << 10;

/// A record or a damaged range, reported in order of offset.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ScanItem {
    Record {
        extent: Extent,
        digest: Digest,
        time: u32,
        lease_state: LeaseState,
        /// `true` if the record may really be part of another blob's content, with timestamps
        /// forged by a client.
        is_untrusted: bool,
    },
    /// The bytes at `offset` are not an intact record. `digest` is set if the record's header is
    /// intact.
    Damaged { offset: u64, digest: Option<Digest> },
}

/// How thoroughly a scan verifies each record.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verify {
    Checksums,
    /// Verify the digest in addition to the checksums.
    Digests,
}

/// What a scan found at the end of a segment.
pub(crate) struct Scanned {
    /// The offset at which the last intact record ends.
    pub(crate) end: u64,
    /// The items after the last intact record, which are either a torn write or damage.
    pub(crate) tail: Vec<ScanItem>,
    /// `true` if some of the tail could not be read, so that it may hold records.
    pub(crate) unreadable: bool,
    /// `true` if the segment ends with a table of contents, so it cannot have a torn write.
    pub(crate) sealed: bool,
}

impl Scanned {
    /// Returns `true` if damage at `offset` may have been caused by a power cut during the last
    /// group commit. That commit was not acknowledged, and its pages reach the disk in any order.
    ///
    /// Recovery keeps the intact records behind such a gap, and never seals their segment. So the
    /// gap is still there when newer segments exist.
    pub(crate) fn may_be_torn(&self, offset: u64) -> bool {
        !self.sealed && self.end.saturating_sub(offset) <= GROUP_BYTES
    }
}

/// Calls `visit` for each record and damaged range, from `start` up to the last intact record.
pub(crate) fn scan(
    file: &dyn DiskFile,
    segment: u32,
    start: u64,
    verify: Verify,
    mut visit: impl FnMut(ScanItem),
) -> io::Result<Scanned> {
    let len = file.len()?;
    let table = match contents::read(file, len) {
        Err(error) if UnknownFormat::of(&error).is_some() => return Err(error),
        // If the table is unreadable, scan its bytes like the rest of the segment.
        table => table.ok().flatten(),
    };
    let records_end = table.as_ref().map(|table| table.start);
    let mut window = Window {
        file,
        len: records_end.unwrap_or(len),
        start: 0,
        bytes: Vec::new(),
    };
    let listed = LazyCell::new(|| {
        let entries = table.iter().flat_map(|table| &table.entries);
        let offsets = entries.map(|entry| u64::from(entry.offset) * ALIGN);
        offsets.collect::<HashSet<u64>>()
    });
    let sealed = table.is_some();
    let mut is_in_sync = true;
    let mut end = start;
    let mut at = start;
    let mut unreadable = false;
    // Damaged records are reported only when an intact one follows.
    let mut damaged: Vec<ScanItem> = Vec::new();
    while at < window.len {
        let header = match window.get(at, HEADER_MAX) {
            Ok(bytes) if bytes.len() >= 4 && u32_at(bytes, 0) == MAGIC => Header::parse(bytes)
                .or_else(|unknown| if is_in_sync { Err(unknown) } else { Ok(None) })?,
            Ok(_) => None,
            Err(_) => {
                unreadable = true;
                note_gap(&mut damaged, &mut is_in_sync, at);
                at = (at / UNREADABLE_STEP + 1) * UNREADABLE_STEP;
                continue;
            }
        };
        let header = header.filter(|header| match (is_in_sync, sealed) {
            (true, _) => true,
            (false, true) => listed.contains(&at),
            (false, false) => header.digest.space.kind == BlobKind::Cas,
        });
        let Some(header) = header else {
            note_gap(&mut damaged, &mut is_in_sync, at);
            at += ALIGN;
            continue;
        };
        let extent = header.extent(Location::at(segment, at));
        let body = header.body();
        let body = window.get(at + body.start as u64, body.len());
        unreadable |= body.is_err();
        let intact = body.is_ok_and(|body| {
            header.matches(body)
                && ((is_in_sync && verify == Verify::Checksums) || header.is_proven_by(body))
        });
        if intact {
            damaged.drain(..).for_each(&mut visit);
            visit(ScanItem::Record {
                extent,
                digest: header.digest,
                time: header.time,
                lease_state: header.lease_state,
                is_untrusted: !is_in_sync && !sealed,
            });
            at += extent.stored_len();
            end = at;
            unreadable = false;
        } else if is_in_sync {
            damaged.push(ScanItem::Damaged {
                offset: at,
                digest: Some(header.digest),
            });
            // The record's length can be trusted, because the header's own checksum covers it.
            at += extent.stored_len();
        } else {
            // The record boundaries are lost, so this may not be a record at all.
            at += ALIGN;
        }
    }
    Ok(Scanned {
        end,
        tail: damaged,
        unreadable,
        sealed,
    })
}

/// Returns `true` if the file contains only zeros from `start` on, which is space that was
/// allocated but never written.
pub(crate) fn is_unwritten(file: &dyn DiskFile, start: u64) -> io::Result<bool> {
    let mut at = start;
    let mut bytes = vec![0; WINDOW];
    loop {
        let read = file.read_at(&mut bytes, at)?;
        if bytes[..read].iter().any(|byte| *byte != 0) {
            return Ok(false);
        }
        if read < bytes.len() {
            return Ok(true);
        }
        at += read as u64;
    }
}

fn note_gap(damaged: &mut Vec<ScanItem>, is_in_sync: &mut bool, offset: u64) {
    if *is_in_sync {
        damaged.push(ScanItem::Damaged {
            offset,
            digest: None,
        });
        *is_in_sync = false;
    }
}

/// A read buffer that holds one range of the file.
struct Window<'a> {
    file: &'a dyn DiskFile,
    len: u64,
    start: u64,
    bytes: Vec<u8>,
}

impl Window<'_> {
    /// Returns `len` bytes at offset `at`, or fewer at the end of the file.
    fn get(&mut self, at: u64, len: usize) -> io::Result<&[u8]> {
        let end = at.saturating_add(len as u64).min(self.len).max(at);
        if at < self.start || end > self.start + self.bytes.len() as u64 {
            // An unreadable block must not hide the data before it, so fall back to reading only
            // the requested range.
            self.fill(at, WINDOW)
                .or_else(|_| self.fill(at, (end - at) as usize))?;
        }
        let from = (at - self.start) as usize;
        let to = ((end - self.start) as usize).min(self.bytes.len());
        Ok(self.bytes.get(from..to).unwrap_or_default())
    }

    fn fill(&mut self, at: u64, len: usize) -> io::Result<()> {
        self.start = at;
        self.bytes.resize(len, 0);
        let read = self.file.read_at(&mut self.bytes, at);
        self.bytes.truncate(*read.as_ref().unwrap_or(&0));
        read.map(drop)
    }
}
