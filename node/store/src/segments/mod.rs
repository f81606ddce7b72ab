//! Segments: append-only files that small blobs share.
//!
//! A segment has a number, never given twice, and grows at its end only while it is
//! the active one, the newest. [`crate::layout::segment`] describes its format.

mod open_files;
pub(crate) mod queue;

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
use weir_core::disk::{Disk, DiskFile};

use self::open_files::{CachedFile, OpenSegments};
use crate::{
    files::sync_directory,
    index::{Index, SmallEntry},
    layout::{
        contents,
        segment::{SEGMENT_HEADER, header},
    },
    volume::sync_failed,
};

/// The directory of segments.
pub(crate) const DIR: &str = "segments";

/// One segment. [`Segments::file`] opens its file.
pub(crate) struct Segment {
    pub(crate) number: u32,
    cached: CachedFile,
    /// Bytes reserved for its file.
    pub(crate) allocated: u64,
    /// End of its durable records; of a sealed one the end of its file.
    end: AtomicU64,
    /// `true` for the one that grows.
    active: AtomicBool,
}

/// All segments by number.
pub(crate) struct Segments {
    disk: Arc<dyn Disk>,
    // A blocking lock: held for map operations only, never across an await.
    held: RwLock<BTreeMap<u32, Arc<Segment>>>,
    next: AtomicU32,
    open: OpenSegments,
}

impl Segment {
    pub(crate) fn new(number: u32, allocated: u64, end: u64) -> Self {
        Self {
            number,
            cached: CachedFile::default(),
            allocated,
            end: AtomicU64::new(end),
            active: AtomicBool::new(false),
        }
    }

    /// Creates the file of a segment, durably and with `allocated` bytes reserved.
    pub(crate) fn create(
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
            .and_then(|()| sync_directory(disk, Path::new(DIR)));
        if let Err(error) = prepared {
            // Best effort: an empty segment is also swept at the next start.
            let _ = disk.remove(&path);
            return Err(error);
        }
        let segment = Self::new(number, allocated, SEGMENT_HEADER);
        segment.set_active(true);
        Ok((segment, file))
    }

    /// Fills `bytes` from the page cache; `false` if that would have to wait for the disk.
    pub(crate) fn read_cached(&self, bytes: &mut [u8], offset: u64) -> bool {
        let is_cached = self.cached.with(|file| file.read_cached(bytes, offset));
        is_cached.unwrap_or(false)
    }

    pub(crate) fn end(&self) -> u64 {
        self.end.load(Acquire)
    }

    pub(crate) fn is_active(&self) -> bool {
        self.active.load(Acquire)
    }

    pub(crate) fn set_active(&self, active: bool) {
        self.active.store(active, Release);
    }

    pub(crate) fn set_end(&self, end: u64) {
        self.end.store(end, Release);
    }
}

impl Segments {
    /// At most `open_max` of them keep their file open.
    pub(crate) fn new(disk: Arc<dyn Disk>, open_max: usize) -> Self {
        Self {
            disk,
            held: RwLock::default(),
            next: AtomicU32::new(1),
            open: OpenSegments::new(open_max),
        }
    }

    /// The file of a segment. It is not found if the segment was removed meanwhile. Blocks.
    pub(crate) fn file(&self, segment: &Arc<Segment>) -> io::Result<Arc<dyn DiskFile>> {
        self.open.file(&*self.disk, segment)
    }

    /// Blobs in a sealed segment, in order of offset.
    pub(crate) fn blobs_in(&self, index: &Index, segment: &Arc<Segment>) -> Vec<SmallEntry> {
        let number = segment.number;
        let file = self.file(segment);
        let table = file.and_then(|file| contents::read(&*file, segment.end()));
        let listed = table.ok().flatten().map(|table| table.entries);
        let found = listed
            .iter()
            .flatten()
            .map(|entry| index.small_at(number, entry));
        let mut blobs: Vec<SmallEntry> = found.flatten().collect();
        // Counted last: blobs may go meanwhile, and none comes.
        if (blobs.len() as u64) < index.counts().blobs_in(number) {
            blobs = index.search_segment(number);
            blobs.sort_unstable_by_key(|blob| blob.extent.location);
        }
        blobs
    }

    pub(crate) fn get(&self, number: u32) -> Option<Arc<Segment>> {
        self.read().get(&number).cloned()
    }

    /// All of them, oldest first.
    pub(crate) fn all(&self) -> Vec<Arc<Segment>> {
        self.read().values().cloned().collect()
    }

    /// The next segment after that number.
    pub(crate) fn after(&self, number: u32) -> Option<Arc<Segment>> {
        let held = self.read();
        let mut later = held.range((Excluded(number), Unbounded));
        later.next().map(|(_, segment)| segment.clone())
    }

    pub(crate) fn insert(&self, segment: Arc<Segment>, file: Arc<dyn DiskFile>) {
        self.open.keep(&segment, file);
        self.skip_to(segment.number.saturating_add(1));
        self.write().insert(segment.number, segment);
    }

    pub(crate) fn remove(&self, number: u32) {
        self.write().remove(&number);
    }

    /// Makes sure that no number below `next` is given again.
    pub(crate) fn skip_to(&self, next: u32) {
        self.next.fetch_max(next, Relaxed);
    }

    /// Number of the next segment.
    pub(crate) fn next(&self) -> u32 {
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
pub(crate) fn path(number: u32) -> PathBuf {
    Path::new(DIR).join(format!("{number:08x}"))
}

/// Parses the name of a segment's file.
pub(crate) fn number_of(name: &str) -> Option<u32> {
    let number = u32::from_str_radix(name, 16).ok()?;
    (format!("{number:08x}") == name).then_some(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_names_round_trip() {
        for number in [0, 1, 255, u32::MAX] {
            let path = path(number);
            let name = path.file_name().unwrap().to_str().unwrap();
            assert_eq!(number_of(name), Some(number));
        }
        for name in ["", "1", "0000000g", "+0000001", "000000001", "0000000A"] {
            assert_eq!(number_of(name), None, "{name}");
        }
    }
}
