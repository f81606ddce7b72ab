//! Predicts whether a read will find its bytes in the page cache.
//!
//! Copying cached bytes on the async thread saves two thread switches. But asking the page cache is
//! not free of I/O: on a miss the kernel starts the read, and blocks while the device's queue is
//! full. So after a miss only blocking threads ask, until they have had no miss for a while.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Instant,
};

/// Time after a miss during which async threads do not read from files, in milliseconds.
const COLD_MILLIS: u64 = 1_000;

/// Remembers the last miss of the page cache.
pub(crate) struct PageCache {
    origin: Instant,
    /// The end of the cold period in milliseconds since `origin`, or 0 if it has ended.
    cold_until: AtomicU64,
}

impl PageCache {
    pub(crate) fn new() -> Self {
        Self {
            origin: Instant::now(),
            cold_until: AtomicU64::new(0),
        }
    }

    /// Calls `read_cached`, which returns `None` on a miss, unless there was a recent miss.
    pub(super) fn read_if_warm<T>(&self, read_cached: impl FnOnce() -> Option<T>) -> Option<T> {
        let cold_until = self.cold_until.load(Relaxed);
        if cold_until != 0 {
            if self.now() < cold_until {
                return None;
            }
            let ended = self
                .cold_until
                .compare_exchange(cold_until, 0, Relaxed, Relaxed);
            ended.ok()?;
        }
        let read = read_cached();
        if read.is_none() {
            self.note_miss();
        }
        read
    }

    pub(super) fn note_miss(&self) {
        self.cold_until.store(self.now() + COLD_MILLIS, Relaxed);
    }

    fn now(&self) -> u64 {
        self.origin.elapsed().as_millis() as u64
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_miss_suspends_reads_on_async_threads_for_a_while() {
        // The elapsed time stays zero while the origin is in the future.
        let mut cache = PageCache::new();
        cache.origin += Duration::from_secs(3_600);
        assert_eq!(cache.read_if_warm(|| Some(1)), Some(1));
        assert_eq!(cache.read_if_warm(|| None::<u8>), None);
        assert_eq!(cache.read_if_warm(|| Some(2)), None);
        cache.origin = Instant::now() - Duration::from_millis(COLD_MILLIS);
        assert_eq!(cache.read_if_warm(|| Some(3)), Some(3));
    }
}
