//! Scan of a segment: finds its records without an index.
//!
//! A damaged record costs itself only: the scan goes on at the next intact
//! header. The bytes of a blob may look like a record, so after a loss of step
//! a record counts only if its bytes hash to its digest, and the table of contents
//! lists it. Where there is no table, only blobs of the CAS count: their bytes prove them,
//! while anybody can make up an action result.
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

/// Bytes read at a time; more than the longest record.
const WINDOW: usize = 2 << 20;

/// Bytes skipped after a failed read: the smallest block of a disk.
const UNREADABLE_STEP: u64 = 4 << 10;

/// A record or a damaged range, reported in order of offset.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ScanItem {
    Record {
        extent: Extent,
        digest: Digest,
        time: u32,
        lease_state: LeaseState,
        /// `true` if it may be a part of another blob, with times that a client made up.
        is_doubtful: bool,
    },
    /// The bytes from `offset` on are no intact record; with the digest if its
    /// header is intact.
    Damaged { offset: u64, digest: Option<Digest> },
}

/// Depth of the check.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verify {
    Checksums,
    /// The digest as well.
    Digests,
}

/// End of a scan.
pub(crate) struct Scanned {
    /// End of the last intact record.
    pub(crate) end: u64,
    /// Findings after it: a write that was cut off, or damage.
    pub(crate) tail: Vec<ScanItem>,
    /// `true` if some of the tail could not be read, so that it may hold records.
    pub(crate) unreadable: bool,
    /// `true` if the table of a sealed segment follows, so that nothing was cut
    /// off.
    pub(crate) sealed: bool,
}

impl Scanned {
    /// `true` if damage at `offset` may come from a power cut during the last group
    /// commit, which was not acknowledged: its pages reach the disk in any order.
    /// Only for the newest segment.
    pub(crate) fn may_be_cut(&self, offset: u64) -> bool {
        !self.sealed && self.end.saturating_sub(offset) <= GROUP_BYTES
    }
}

/// Visits the records from `start` up to the last intact one.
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
        // An unreadable table is scanned with the rest.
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
    let mut in_step = true;
    let mut end = start;
    let mut at = start;
    let mut unreadable = false;
    // Damaged records are reported only when an intact one follows.
    let mut damaged: Vec<ScanItem> = Vec::new();
    while at < window.len {
        let header = match window.get(at, HEADER_MAX) {
            Ok(bytes) if bytes.len() >= 4 && u32_at(bytes, 0) == MAGIC => Header::parse(bytes)
                .or_else(|unknown| match in_step {
                    true => Err(unknown),
                    false => Ok(None),
                })?,
            Ok(_) => None,
            Err(_) => {
                unreadable = true;
                note_gap(&mut damaged, &mut in_step, at);
                at = (at / UNREADABLE_STEP + 1) * UNREADABLE_STEP;
                continue;
            }
        };
        let header = header.filter(|header| match (in_step, sealed) {
            (true, _) => true,
            (false, true) => listed.contains(&at),
            (false, false) => header.digest.space.kind == BlobKind::Cas,
        });
        let Some(header) = header else {
            note_gap(&mut damaged, &mut in_step, at);
            at += ALIGN;
            continue;
        };
        let (extent, body) = (header.extent(Location::at(segment, at)), header.body());
        let body = window.get(at + body.start as u64, body.len());
        unreadable |= body.is_err();
        let intact = body.is_ok_and(|body| {
            header.matches(body)
                && ((in_step && verify == Verify::Checksums) || header.is_proven_by(body))
        });
        if intact {
            damaged.drain(..).for_each(&mut visit);
            visit(ScanItem::Record {
                extent,
                digest: header.digest,
                time: header.time,
                lease_state: header.lease_state,
                is_doubtful: !in_step && !sealed,
            });
            at += extent.stored_len();
            end = at;
            unreadable = false;
        } else if in_step {
            damaged.push(ScanItem::Damaged {
                offset: at,
                digest: Some(header.digest),
            });
            // Its length is covered by the header's own checksum.
            at += extent.stored_len();
        } else {
            // Out of step it may be no record at all.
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

/// `true` if a file holds nothing but zeros from `start` on: space that was
/// reserved and never written.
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

fn note_gap(damaged: &mut Vec<ScanItem>, in_step: &mut bool, offset: u64) {
    if *in_step {
        damaged.push(ScanItem::Damaged {
            offset,
            digest: None,
        });
        *in_step = false;
    }
}

/// Buffer with a part of the file.
struct Window<'a> {
    file: &'a dyn DiskFile,
    len: u64,
    start: u64,
    bytes: Vec<u8>,
}

impl Window<'_> {
    /// `len` bytes at `at`; fewer only at the end of the file.
    fn get(&mut self, at: u64, len: usize) -> io::Result<&[u8]> {
        let end = at.saturating_add(len as u64).min(self.len).max(at);
        if at < self.start || end > self.start + self.bytes.len() as u64 {
            // A block that cannot be read must not cost what lies before it: then
            // just what is wanted is read.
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
