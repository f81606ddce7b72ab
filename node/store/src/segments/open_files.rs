//! Bounded cache of the open files of segments.
//!
//! A store may have more segments than the process may open files. A hit takes no lock. When the
//! cache is full, the clock algorithm closes a file that was not read lately.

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

/// The place of a segment's file in the cache.
#[derive(Default)]
pub(super) struct CachedFile {
    file: ArcSwapOption<Arc<dyn DiskFile>>,
    /// `true` if it was read since the clock passed it.
    is_used: AtomicBool,
}

/// The segments whose files are open.
pub(super) struct OpenSegments {
    /// Next to be closed first. A blocking mutex: never held during a call to the disk.
    clock: Mutex<VecDeque<Weak<Segment>>>,
    most: usize,
}

impl CachedFile {
    /// Calls `read` with the file, if it is open.
    pub(super) fn with<T>(&self, read: impl FnOnce(&Arc<dyn DiskFile>) -> T) -> Option<T> {
        // Even a store of the same value would take it out of the other cores' caches.
        if !self.is_used.load(Relaxed) {
            self.is_used.store(true, Relaxed);
        }
        self.file.load().as_deref().map(read)
    }
}

impl OpenSegments {
    pub(super) fn new(most: usize) -> Self {
        Self {
            clock: Mutex::default(),
            most,
        }
    }

    /// The file of a segment, opened if necessary. Blocks.
    pub(super) fn file(
        &self,
        disk: &dyn Disk,
        segment: &Arc<Segment>,
    ) -> io::Result<Arc<dyn DiskFile>> {
        if let Some(file) = segment.cached.with(Arc::clone) {
            return Ok(file);
        }
        let file = disk.open(&path(segment.number))?;
        self.keep(segment, file.clone());
        Ok(file)
    }

    /// Keeps the file of a segment open, at the cost of another one if the cache is full.
    pub(super) fn keep(&self, segment: &Arc<Segment>, file: Arc<dyn DiskFile>) {
        let mut clock = self.clock.lock();
        if segment.cached.file.load().is_some() {
            return;
        }
        // Bounded, since readers may set the flags again meanwhile.
        let mut second_chances = clock.len();
        let mut closed = None;
        while clock.len() >= self.most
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
