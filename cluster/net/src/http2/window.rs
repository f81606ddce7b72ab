//! Sizing of a connection's stream windows: large enough for the link's latency, and no larger than
//! memory allows.
//!
//! A stream transfers one window per round trip, and a full window occupies memory if the reader
//! stalls. Each connection therefore starts with a small window, grows it to a few times the
//! bandwidth-delay product of its fastest stream, and charges the increase to a [`WindowBudget`].
//!
//! HTTP/2 has one window size for all streams of a connection, so the charge is the increase times
//! the number of open streams. More streams, on this or other connections, shrink the window again.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

/// Maximum stream window, which allows 1.3 GB/s at a round-trip time of 25 ms.
pub const WIDEST_WINDOW: u32 = 32 << 20;

/// Target window size, as a multiple of the data transferred in one round trip. It exceeds 1
/// because `h2` releases a window in steps of a third, and because a window-limited stream must
/// request more than it has.
const ROUND_TRIPS_PER_WINDOW: f64 = 4.0;

/// Maximum factor by which a window grows in one step. Buffered bytes are read faster than any link
/// delivers them, which would overstate the demand.
const MAX_GROWTH_FACTOR: f64 = 8.0;

/// A memory budget that connections share for windows above the minimum size. Clones share the
/// budget.
#[derive(Clone, Debug)]
pub struct WindowBudget(Arc<Budget>);

#[derive(Debug)]
struct Budget {
    bytes: u64,
    free: AtomicU64,
    /// Total number of streams on connections that want a larger window.
    streams: AtomicU64,
}

impl WindowBudget {
    #[must_use]
    pub fn new(bytes: u64) -> Self {
        Self(Arc::new(Budget {
            bytes,
            free: AtomicU64::new(bytes),
            streams: AtomicU64::new(0),
        }))
    }

    /// Replaces a charge of `old` bytes with one of `new` bytes, even if that exceeds the budget.
    /// Returns the number of free bytes afterwards.
    pub(super) fn replace(&self, old: u64, new: u64) -> u64 {
        let change = old.wrapping_sub(new);
        let free = match change {
            0 => self.0.free.load(Relaxed),
            _ => self.0.free.fetch_add(change, Relaxed).wrapping_add(change),
        };
        // The counter has wrapped around if the budget is overdrawn.
        if free > self.0.bytes { 0 } else { free }
    }

    #[cfg(test)]
    pub(super) fn used_bytes(&self) -> u64 {
        self.0.bytes - self.0.free.load(Relaxed)
    }
}

/// Returns the window that a stream needs, given that it read half of `window` in `elapsed`.
pub(super) fn demand(window: u32, elapsed: Duration, round_trip: Duration) -> u32 {
    let growth = ROUND_TRIPS_PER_WINDOW / 2.0 * round_trip.div_duration_f64(elapsed);
    ((f64::from(window) * growth.min(MAX_GROWTH_FACTOR)) as u32).min(WIDEST_WINDOW)
}

/// The part of a [`WindowBudget`] that one connection holds; returned when dropped.
pub(super) struct Reservation {
    budget: Arc<Budget>,
    /// The minimum window, which is not charged to the budget.
    min_window: u32,
    bytes: u64,
    streams: u64,
}

impl Reservation {
    pub(super) fn new(budget: &WindowBudget, min_window: u32) -> Self {
        Self {
            budget: Arc::clone(&budget.0),
            min_window,
            bytes: 0,
            streams: 0,
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Reserves memory for `streams` open streams, and returns their window size: `wanted`, or less
    /// if that exceeds a fair share or the free memory. The result is the minimum window times a
    /// power of two, so that it rarely changes.
    pub(super) fn grant(&mut self, wanted: u32, streams: usize) -> u32 {
        // Reserve for at least one stream, since a new stream gets the window before it can be
        // reduced.
        let streams = streams.max(1) as u64;
        let extra = u64::from(wanted.saturating_sub(self.min_window));
        let all_streams = self.count(if extra > 0 { streams } else { 0 });
        let fair = self.rounded(extra.min(self.budget.bytes / all_streams.max(1)));
        let missing = (u64::from(fair - self.min_window) * streams).saturating_sub(self.bytes);
        let take = |free: u64| free.saturating_sub(missing);
        let free = self.budget.free.update(Relaxed, Relaxed, take);
        self.bytes += missing.min(free);
        fair.min(self.rounded(self.bytes / streams))
    }

    /// Returns the memory above `bytes` to the budget.
    pub(super) fn shrink_to(&mut self, bytes: u64) {
        let returned = self.bytes.saturating_sub(bytes);
        self.bytes -= returned;
        self.budget.free.fetch_add(returned, Relaxed);
    }

    /// Updates this connection's stream count in the budget, and returns the total for all
    /// connections.
    fn count(&mut self, streams: u64) -> u64 {
        let change = streams.wrapping_sub(self.streams);
        self.streams = streams;
        (self.budget.streams.fetch_add(change, Relaxed)).wrapping_add(change)
    }

    /// Returns the largest permitted window size that exceeds the minimum by at most `extra` bytes.
    fn rounded(&self, extra: u64) -> u32 {
        let extra = extra.min(WIDEST_WINDOW.into()) as u32;
        self.min_window << (1 + extra / self.min_window).ilog2()
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.count(0);
        self.shrink_to(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIN_WINDOW: u32 = 256 << 10;

    #[test]
    fn demand_follows_the_bandwidth_delay_product() {
        let demand =
            |window, ms| demand(window, Duration::from_millis(ms), Duration::from_millis(25));
        assert_eq!(
            demand(MIN_WINDOW, 25),
            2 * MIN_WINDOW,
            "limited by its window"
        );
        assert_eq!(
            demand(MIN_WINDOW, 200),
            MIN_WINDOW / 4,
            "limited by its link"
        );
        assert_eq!(demand(MIN_WINDOW, 0), 8 * MIN_WINDOW);
        assert_eq!(demand(WIDEST_WINDOW, 1), WIDEST_WINDOW);
    }

    #[test]
    fn one_stream_gets_a_wide_window_and_a_thousand_get_narrow_ones() {
        let budget = WindowBudget::new(256 << 20);
        let mut first = Reservation::new(&budget, MIN_WINDOW);
        assert_eq!(first.grant(WIDEST_WINDOW, 1), WIDEST_WINDOW);
        let mut others = [(); 4].map(|()| Reservation::new(&budget, MIN_WINDOW));
        for other in &mut others {
            let window = other.grant(WIDEST_WINDOW, 250);
            assert!(u64::from(window - MIN_WINDOW) * 250 <= other.bytes());
        }
        assert_eq!(budget.used_bytes(), 256 << 20);
        assert_eq!(first.grant(WIDEST_WINDOW, 1), 2 * MIN_WINDOW);
        drop(others);
        assert_eq!(first.grant(WIDEST_WINDOW, 1), WIDEST_WINDOW);
        drop(first);
        assert_eq!(budget.used_bytes(), 0);
    }
}
