//! Detection of a disk that hangs instead of failing.
//!
//! Every call that changes the disk is registered while it runs ([`WatchedDisk`]). The volume
//! is stalled when the oldest of them has been pending for [`SILENT_SECONDS`] and no sync has
//! completed in that time. The age alone would not do: on a busy disk one call may wait that
//! long while others finish. Nor do completed writes count, since the page cache accepts them
//! from a device that is gone. The stall ends as soon as the condition no longer holds.
//!
//! Seconds are counted by a watchdog thread and not read from a clock, so that a process that
//! was suspended does not blame its disk.

mod watched_disk;

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::{Duration, Instant},
};

use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

pub(crate) use self::watched_disk::WatchedDisk;

/// The number of seconds without a completed sync after which a pending call stalls the volume.
/// This is a third of a gateway's timeout for one step of an upload, so that a fallback replica can
/// still take the upload.
pub(crate) const SILENT_SECONDS: u64 = 10;

/// The number of seconds after which a pending call stalls the volume even though other calls
/// complete.
pub(crate) const STUCK_SECONDS: u64 = 60;

/// Detects a disk that hangs instead of failing. See the [module](self).
#[derive(Default)]
pub(crate) struct StallDetector {
    // A blocking mutex: never held during a call to the disk.
    state: Mutex<State>,
    stop: Condvar,
    /// Whether the volume is stalled. It is changed only while `state` is locked.
    is_stalled: AtomicBool,
    began: Notify,
}

#[derive(Default)]
struct State {
    /// The calls that have not returned, oldest first. There is at most one per thread.
    pending: BTreeMap<u64, Call>,
    calls: u64,
    /// The number of seconds that the watchdog has counted.
    second: u64,
    last_sync_second: u64,
    is_stopped: bool,
}

struct Call {
    second: u64,
    began: Instant,
}

impl StallDetector {
    pub(crate) fn is_stalled(&self) -> bool {
        self.is_stalled.load(Relaxed)
    }

    /// Returns once the volume is stalled.
    pub(crate) async fn stalled(&self) {
        let began = self.began.notified();
        if !self.is_stalled() {
            began.await;
        }
    }

    /// Returns the age of the oldest call that has not returned, or zero if there is none.
    pub(crate) fn oldest(&self) -> Duration {
        let state = self.state.lock();
        let oldest = state.pending.values().next();
        oldest.map_or(Duration::ZERO, |call| call.began.elapsed())
    }

    /// Runs a disk operation, and registers it as pending until it returns.
    fn write<T>(&self, call: impl FnOnce() -> T) -> T {
        self.watch(false, call)
    }

    /// Like [`Self::write`], but for the sync of a file, whose completion shows that the disk
    /// works.
    fn sync<T>(&self, call: impl FnOnce() -> T) -> T {
        self.watch(true, call)
    }

    fn watch<T>(&self, is_sync: bool, call: impl FnOnce() -> T) -> T {
        let mut state = self.state.lock();
        state.calls += 1;
        let number = state.calls;
        let second = state.second;
        let began = Instant::now();
        state.pending.insert(number, Call { second, began });
        drop(state);
        let outcome = call();
        let mut state = self.state.lock();
        state.pending.remove(&number);
        if is_sync {
            state.last_sync_second = state.second;
        }
        if self.is_stalled() && !state.is_stalled() {
            self.is_stalled.store(false, Relaxed);
            tracing::info!("the disk responds again; the volume accepts writes");
        }
        outcome
    }

    /// Runs the watchdog until it is stopped.
    pub(crate) fn run(&self) {
        let mut state = self.state.lock();
        while !state.is_stopped {
            self.stop.wait_for(&mut state, Duration::from_secs(1));
            self.count(&mut state, 1);
        }
    }

    pub(crate) fn stop(&self) {
        self.state.lock().is_stopped = true;
        self.stop.notify_one();
    }

    #[cfg(test)]
    pub(crate) fn advance(&self, seconds: u64) {
        self.count(&mut self.state.lock(), seconds);
    }

    fn count(&self, state: &mut State, seconds: u64) {
        state.second += seconds;
        if state.is_stalled() && !self.is_stalled.swap(true, Relaxed) {
            tracing::warn!("the disk does not respond; writes are rejected until it does");
            self.began.notify_waiters();
        }
    }
}

impl State {
    fn is_stalled(&self) -> bool {
        self.pending.values().next().is_some_and(|oldest| {
            let silent = self.second - oldest.second.max(self.last_sync_second);
            silent > SILENT_SECONDS || self.second - oldest.second > STUCK_SECONDS
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_disk_is_not_stalled_and_neither_is_the_first_write_after_it() {
        let detector = StallDetector::default();
        detector.advance(1_000);
        detector.write(|| {
            detector.advance(SILENT_SECONDS);
            assert!(!detector.is_stalled());
        });
        assert_eq!(detector.oldest(), Duration::ZERO);
    }

    #[test]
    fn a_slow_call_does_not_stall_a_disk_that_completes_syncs_until_it_is_stuck() {
        let detector = StallDetector::default();
        detector.sync(|| {
            for _ in 0..STUCK_SECONDS / SILENT_SECONDS {
                detector.sync(|| detector.advance(SILENT_SECONDS));
                assert!(!detector.is_stalled());
            }
            detector.sync(|| detector.advance(1));
            assert!(detector.is_stalled());
        });
        assert!(!detector.is_stalled());
    }

    #[test]
    fn writes_to_the_page_cache_do_not_hide_a_sync_that_hangs() {
        let detector = StallDetector::default();
        detector.sync(|| {
            for _ in 0..=SILENT_SECONDS {
                detector.write(|| detector.advance(1));
            }
            assert!(detector.is_stalled());
        });
        assert!(!detector.is_stalled());
    }
}
