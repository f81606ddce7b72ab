//! Store time: a clock that counts the seconds during which the store has been open.
//!
//! Store time never goes backwards and never jumps, whatever the system clock does. It advances
//! with the monotonic clock while the store is open, and resumes after a restart from the last
//! value that was saved. Time that passed while the node was down, or after the last value was
//! saved, does not count. A lease may therefore last longer than requested, but never shorter.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Instant,
};

/// Maximum store time, about 68 years. The top bit is reserved for flags. See [`crate::rewind`].
pub(crate) const TIME_MAX: u32 = u32::MAX >> 1;

/// The store time at which an empty store starts, about a year. It leaves space to represent the
/// ages of blobs that were last used before this node existed.
pub(crate) const INITIAL_TIME: u32 = 1 << 25;

/// The clock that measures store time.
pub(crate) struct Clock {
    opened: Instant,
    /// The store time at which the store was opened. Tests add to it to advance the clock.
    base: AtomicU32,
}

impl Clock {
    /// Creates a clock that resumes at `base` seconds.
    pub(crate) fn from(base: u32) -> Self {
        Self {
            opened: Instant::now(),
            base: AtomicU32::new(base),
        }
    }

    pub(crate) fn now(&self) -> u32 {
        let open = u32::try_from(self.opened.elapsed().as_secs()).unwrap_or(TIME_MAX);
        self.base
            .load(Ordering::Relaxed)
            .saturating_add(open)
            .min(TIME_MAX)
    }

    /// Sets the clock of a store that is not in use back by `seconds`.
    pub(crate) fn rewind(&self, seconds: u32) {
        self.base.fetch_sub(seconds, Ordering::Relaxed);
    }

    #[cfg(test)]
    pub(crate) fn advance(&self, seconds: u32) {
        self.base.fetch_add(seconds, Ordering::Relaxed);
    }
}

/// Returns the expiry time of a lease granted at `now`. One second is added because `now` is
/// rounded down.
pub(crate) fn lease_end(now: u32, lease_seconds: u32) -> u32 {
    now.saturating_add(lease_seconds)
        .saturating_add(1)
        .min(TIME_MAX)
}
