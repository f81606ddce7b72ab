//! Bounded cache of the open files of segments.
//!
//! A store may have more segments than the process has file descriptors. A cache hit takes no lock.
//! When the cache is full, the clock algorithm closes a file that was not read recently.

use std::{
    collections::VecDeque,
    io,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use weir_core::disk::{Disk, DiskFile};

use super::{Segment, path};

/// A segment's slot in the cache of open files.
#[derive(Default)]
pub(super) struct CachedFile {
    file: ArcSwapOption<Arc<dyn DiskFile>>,
    /// `true` if the file was read since the clock hand last passed it.
    is_used: AtomicBool,
}

/// The segments whose files are open.
pub(super) struct OpenSegments {
    /// The segments with an open file, starting with the next one to close. The blocking mutex is
    /// never held during disk I/O.
    clock: Mutex<VecDeque<Weak<Segment>>>,
    max_open: usize,
}

impl CachedFile {
    /// Calls `read` with the file, if it is open.
    pub(super) fn with<T>(&self, read: impl FnOnce(&Arc<dyn DiskFile>) -> T) -> Option<T> {
        // Even storing the same value would invalidate the flag in the other cores' caches.
        if !self.is_used.load(Relaxed) {
            self.is_used.store(true, Relaxed);
        }
        self.file.load().as_deref().map(read)
    }
}

impl OpenSegments {
    pub(super) fn new(max_open: usize) -> Self {
        Self {
            clock: Mutex::default(),
            max_open,
        }
    }

    /// Returns the file of a segment, opening it if necessary. Blocks.
    pub(super) fn file(
        &self,
        disk: &dyn Disk,
        segment: &Arc<Segment>,
    ) -> io::Result<Arc<dyn DiskFile>> {
        if let Some(file) = segment.cached.with(Arc::clone) {
            return Ok(file);
        }
        let file = disk.open(&path(segment.number))?;
        self.insert(segment, file.clone());
        Ok(file)
    }

    /// Caches the open file of a segment, closing another file if the cache is full.
    pub(super) fn insert(&self, segment: &Arc<Segment>, file: Arc<dyn DiskFile>) {
        let mut clock = self.clock.lock();
        if segment.cached.file.load().is_some() {
            return;
        }
        // Bounded, since readers may set the flags again meanwhile.
        let mut second_chances = clock.len();
        let mut closed = None;
        while clock.len() >= self.max_open
            && let Some(next) = clock.pop_front()
        {
            // The file of a removed segment was closed with it.
            let Some(other) = next.upgrade() else { break };
            if second_chances > 0 && other.cached.is_used.swap(false, Relaxed) {
                second_chances -= 1;
                clock.push_back(next);
            } else {
                closed = other.cached.file.swap(None);
            }
        }
        segment.cached.file.store(Some(Arc::new(file)));
        clock.push_back(Arc::downgrade(segment));
        drop(clock);
        drop(closed);
    }
}
