//! Segments: append-only files in which small blobs are stored together.
//!
//! Each segment has a number that is never reused. Only the newest segment, the active one, is
//! appended to. [`crate::layout::segment`] describes the format.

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

/// An append-only file of small blobs. [`Segments::file`] opens its file.
pub(crate) struct Segment {
    pub(crate) number: u32,
    cached: CachedFile,
    /// The number of bytes allocated for the segment's file.
    pub(crate) allocated: u64,
    /// The offset at which the durable records end. For a sealed segment, this is the length of the
    /// file.
    end: AtomicU64,
    /// `true` for the segment that is being appended to.
    active: AtomicBool,
}

/// All segments of the store, keyed by number.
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

    /// Creates the file of a segment durably, with `allocated` bytes preallocated.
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

    /// Fills `bytes` from the page cache. Returns `false` if that would require waiting for the
    /// disk.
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
    /// Creates an empty set of segments, of which at most `open_max` keep their file open.
    pub(crate) fn new(disk: Arc<dyn Disk>, open_max: usize) -> Self {
        Self {
            disk,
            held: RwLock::default(),
            next: AtomicU32::new(1),
            open: OpenSegments::new(open_max),
        }
    }

    /// Returns the file of a segment, opening it if necessary. Fails with `NotFound` if the segment
    /// was removed in the meantime. Blocks.
    pub(crate) fn file(&self, segment: &Arc<Segment>) -> io::Result<Arc<dyn DiskFile>> {
        self.open.file(&*self.disk, segment)
    }

    /// Returns the blobs in a sealed segment, in offset order.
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
        // Read the count last: blobs can be removed from a sealed segment in the meantime, but not
        // added.
        if (blobs.len() as u64) < index.counts().blobs_in(number) {
            blobs = index.search_segment(number);
            blobs.sort_unstable_by_key(|blob| blob.extent.location);
        }
        blobs
    }

    pub(crate) fn get(&self, number: u32) -> Option<Arc<Segment>> {
        self.read().get(&number).cloned()
    }

    /// Returns all segments, oldest first.
    pub(crate) fn all(&self) -> Vec<Arc<Segment>> {
        self.read().values().cloned().collect()
    }

    /// Returns the first segment with a number greater than `number`.
    pub(crate) fn after(&self, number: u32) -> Option<Arc<Segment>> {
        let held = self.read();
        let mut later = held.range((Excluded(number), Unbounded));
        later.next().map(|(_, segment)| segment.clone())
    }

    /// Returns the last segment whose number is at most `number`.
    pub(crate) fn at_or_before(&self, number: u32) -> Option<Arc<Segment>> {
        let held = self.read();
        let last = held.range(..=number).next_back();
        last.map(|(_, segment)| segment.clone())
    }

    pub(crate) fn insert(&self, segment: Arc<Segment>, file: Arc<dyn DiskFile>) {
        self.open.insert(&segment, file);
        self.skip_to(segment.number.saturating_add(1));
        self.write().insert(segment.number, segment);
    }

    pub(crate) fn remove(&self, number: u32) {
        self.write().remove(&number);
    }

    /// Ensures that no segment number below `next` is assigned again.
    pub(crate) fn skip_to(&self, next: u32) {
        self.next.fetch_max(next, Relaxed);
    }

    /// Returns the number that the next segment will get.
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

/// Returns the path of a segment's file.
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
