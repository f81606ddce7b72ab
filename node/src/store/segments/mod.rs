//! Segments: append-only files that small blobs share.
//!
//! A segment has a number, never given twice, and grows at its end only while it is
//! the active one, the newest. It begins with 16 bytes: magic u32, version u32, its
//! number u32, CRC-32C of those u32. Records follow, and when it is sealed, its
//! table of [`contents`].

pub(super) mod appender;
pub(super) mod contents;
mod open_files;
pub(super) mod queue;
pub(super) mod read;
pub(super) mod record;
pub(super) mod scan;
pub(super) mod upload;

use std::{
    collections::BTreeMap,
    io,
    ops::Bound::{Excluded, Unbounded},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{
            AtomicBool, AtomicU32, AtomicU64,
            Ordering::{Acquire, Relaxed, Release},
        },
    },
};

use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use weir_cluster::journal::disk::{Disk, DiskFile};

use self::{
    open_files::{CachedFile, OpenSegments},
    record::u32_at,
};
use super::{files::sync_folder, volume::sync_failed};

/// The folder of segments.
pub(super) const DIR: &str = "segments";

/// Offset of the first record.
pub(super) const SEGMENT_HEADER: u64 = 16;

const MAGIC: u32 = u32::from_le_bytes(*b"WrSg");
/// 2: records have last use and lease. 3: a table of contents at the end. 4: keys name
/// their keyspace.
const VERSION: u32 = 4;

/// One segment. [`Segments::file`] opens its file.
pub(super) struct Segment {
    pub(super) number: u32,
    cached: CachedFile,
    /// Bytes reserved for its file.
    pub(super) allocated: u64,
    /// End of its durable records; of a sealed one the end of its file.
    end: AtomicU64,
    /// `true` for the one that grows.
    active: AtomicBool,
}

/// All segments by number.
pub(super) struct Segments {
    // A blocking lock: held for map operations only, never across an await.
    held: RwLock<BTreeMap<u32, Arc<Segment>>>,
    next: AtomicU32,
    open: OpenSegments,
}

impl Segment {
    pub(super) fn new(number: u32, allocated: u64, end: u64) -> Self {
        Self {
            number,
            cached: CachedFile::default(),
            allocated,
            end: AtomicU64::new(end),
            active: AtomicBool::new(false),
        }
    }

    /// Creates the file of a segment, durably and with `allocated` bytes reserved.
    pub(super) fn create(
        disk: &dyn Disk,
        number: u32,
        allocated: u64,
    ) -> io::Result<(Self, Arc<dyn DiskFile>)> {
        let path = path(number);
        let file = disk.create(&path)?;
        let prepared = file
            .allocate(allocated)
            .and_then(|()| file.write_at(&header(number), 0))
            .and_then(|()| file.sync().map_err(sync_failed))
            .and_then(|()| sync_folder(disk, Path::new(DIR)));
        if let Err(error) = prepared {
            // Best effort: an empty segment is also swept at the next start.
            let _ = disk.remove(&path);
            return Err(error);
        }
        let segment = Self::new(number, allocated, SEGMENT_HEADER);
        segment.set_active(true);
        Ok((segment, file))
    }

    pub(super) fn end(&self) -> u64 {
        self.end.load(Acquire)
    }

    pub(super) fn is_active(&self) -> bool {
        self.active.load(Acquire)
    }

    pub(super) fn set_active(&self, active: bool) {
        self.active.store(active, Release);
    }

    pub(super) fn set_end(&self, end: u64) {
        self.end.store(end, Release);
    }
}

impl Segments {
    /// At most `open_max` of them keep their file open.
    pub(super) fn new(open_max: usize) -> Self {
        Self {
            held: RwLock::default(),
            next: AtomicU32::new(1),
            open: OpenSegments::new(open_max),
        }
    }

    /// The file of a segment. It is not found if the segment was removed meanwhile. Blocks.
    pub(super) fn file(
        &self,
        disk: &dyn Disk,
        segment: &Arc<Segment>,
    ) -> io::Result<Arc<dyn DiskFile>> {
        self.open.file(disk, segment)
    }

    pub(super) fn get(&self, number: u32) -> Option<Arc<Segment>> {
        self.read().get(&number).cloned()
    }

    /// All of them, oldest first.
    pub(super) fn all(&self) -> Vec<Arc<Segment>> {
        self.read().values().cloned().collect()
    }

    /// The next segment after that number.
    pub(super) fn after(&self, number: u32) -> Option<Arc<Segment>> {
        let held = self.read();
        let mut later = held.range((Excluded(number), Unbounded));
        later.next().map(|(_, segment)| segment.clone())
    }

    pub(super) fn insert(&self, segment: Arc<Segment>, file: Arc<dyn DiskFile>) {
        self.open.keep(&segment, file);
        self.skip_to(segment.number.saturating_add(1));
        self.write().insert(segment.number, segment);
    }

    pub(super) fn remove(&self, number: u32) {
        self.write().remove(&number);
    }

    /// Makes sure that no number below `next` is given again.
    pub(super) fn skip_to(&self, next: u32) {
        self.next.fetch_max(next, Relaxed);
    }

    /// Number of the next segment.
    pub(super) fn next(&self) -> u32 {
        self.next.load(Relaxed)
    }

    fn read(&self) -> RwLockReadGuard<'_, BTreeMap<u32, Arc<Segment>>> {
        self.held.read()
    }

    fn write(&self) -> RwLockWriteGuard<'_, BTreeMap<u32, Arc<Segment>>> {
        self.held.write()
    }
}

/// Path of a segment.
pub(super) fn path(number: u32) -> PathBuf {
    Path::new(DIR).join(format!("{number:08x}"))
}

/// Parses the name of a segment's file.
pub(super) fn number_of(name: &str) -> Option<u32> {
    let number = u32::from_str_radix(name, 16).ok()?;
    (format!("{number:08x}") == name).then_some(number)
}

/// Format version in the header of a segment; `None` if these bytes are no intact
/// header.
pub(super) fn version_of(bytes: &[u8]) -> Option<u32> {
    let intact = bytes.len() >= SEGMENT_HEADER as usize
        && u32_at(bytes, 0) == MAGIC
        && u32_at(bytes, 12) == crc32c::crc32c(&bytes[..12]);
    intact.then(|| u32_at(bytes, 4))
}

/// Format version that this program writes and reads.
pub(super) const fn version() -> u32 {
    VERSION
}

fn header(number: u32) -> [u8; SEGMENT_HEADER as usize] {
    let mut header = [0; SEGMENT_HEADER as usize];
    header[..4].copy_from_slice(&MAGIC.to_le_bytes());
    header[4..8].copy_from_slice(&VERSION.to_le_bytes());
    header[8..12].copy_from_slice(&number.to_le_bytes());
    let crc = crc32c::crc32c(&header[..12]);
    header[12..].copy_from_slice(&crc.to_le_bytes());
    header
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_headers_come_back() {
        for number in [0, 1, 255, u32::MAX] {
            let path = path(number);
            let name = path.file_name().unwrap().to_str().unwrap();
            assert_eq!(number_of(name), Some(number));
            assert_eq!(version_of(&header(number)), Some(VERSION));
        }
        assert_eq!(header(7)[..12], *b"WrSg\x04\0\0\0\x07\0\0\0");
        for name in ["", "1", "0000000g", "+0000001", "000000001", "0000000A"] {
            assert_eq!(number_of(name), None, "{name}");
        }
        let mut damaged = header(1);
        damaged[9] ^= 1;
        assert_eq!(version_of(&damaged), None);
    }
}
