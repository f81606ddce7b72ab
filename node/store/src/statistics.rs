//! Write and eviction statistics of a store, in total and for the last hour.

use parking_lot::Mutex;
use weir_core::report::VolumeReport;

const MINUTES: usize = 60;
const HOURS: usize = 24;
/// Minimum number of seconds over which the write rate is averaged to forecast when the store is
/// full.
const MIN_SECONDS: u64 = 60;

/// Counters of written and evicted bytes. Times are store time.
pub(crate) struct Statistics {
    // A blocking mutex, held only for a few additions.
    counters: Mutex<Counters>,
}

struct Counters {
    opened: u32,
    written: Hour,
    evicted: Hour,
    evicted_day: Day,
    evicted_bytes: u64,
    evicted_blobs: u64,
    compacted_bytes: u64,
    evicted_idle: Option<u32>,
}

/// Byte counts for each minute of the last hour.
type Hour = Window<60, MINUTES>;
/// Byte counts for each hour of the last day.
type Day = Window<3_600, HOURS>;

/// A sliding window of byte counts, with `STEPS` buckets of `SECONDS` seconds each.
struct Window<const SECONDS: u32, const STEPS: usize> {
    steps: [u64; STEPS],
    newest: u32,
}

impl Statistics {
    /// Creates empty counters for a store that was opened at the store time `opened`.
    pub(crate) fn from(opened: u32) -> Self {
        Self {
            counters: Mutex::new(Counters {
                opened,
                written: Hour::default(),
                evicted: Hour::default(),
                evicted_day: Day::default(),
                evicted_bytes: 0,
                evicted_blobs: 0,
                compacted_bytes: 0,
                evicted_idle: None,
            }),
        }
    }

    pub(crate) fn add_written(&self, now: u32, bytes: u64) {
        self.counters.lock().written.add(now, bytes);
    }

    pub(crate) fn add_compacted(&self, bytes: u64) {
        self.counters.lock().compacted_bytes += bytes;
    }

    /// Counts an evicted blob that was last used `idle` seconds ago, if that is known.
    pub(crate) fn evicted(&self, now: u32, bytes: u64, idle: Option<u32>) {
        let mut counters = self.counters.lock();
        counters.evicted.add(now, bytes);
        counters.evicted_day.add(now, bytes);
        counters.evicted_bytes += bytes;
        counters.evicted_blobs += 1;
        counters.evicted_idle = idle.or(counters.evicted_idle);
    }

    /// Returns the usage report of a store that uses `used` bytes and evicts above `high_water`.
    pub(crate) fn usage(&self, now: u32, used: u64, high_water: u64) -> VolumeReport {
        let mut counters = self.counters.lock();
        let written = counters.written.sum(now);
        let evicted = counters.evicted.sum(now);
        let evicted_day = counters.evicted_day.sum(now);
        let seconds = u64::from(now.saturating_sub(counters.opened));
        let seconds = seconds.clamp(MIN_SECONDS, 60 * MINUTES as u64);
        let full_in = match high_water.saturating_sub(used) {
            _ if evicted > 0 => Some(0),
            0 => Some(0),
            reservation => {
                (u128::from(reservation) * u128::from(seconds)).checked_div(written.into())
            }
        };
        VolumeReport {
            used_bytes: used,
            high_water_bytes: high_water,
            written_bytes_hour: written,
            evicted_bytes_hour: evicted,
            evicted_bytes_day: evicted_day,
            evicted_bytes: counters.evicted_bytes,
            evicted_blobs: counters.evicted_blobs,
            compacted_bytes: counters.compacted_bytes,
            evicted_idle_seconds: counters.evicted_idle.map(Into::into),
            full_in_seconds: full_in.map(|seconds| seconds.try_into().unwrap_or(u64::MAX)),
            ..VolumeReport::default()
        }
    }
}

impl<const SECONDS: u32, const STEPS: usize> Default for Window<SECONDS, STEPS> {
    fn default() -> Self {
        Self {
            steps: [0; STEPS],
            newest: 0,
        }
    }
}

impl<const SECONDS: u32, const STEPS: usize> Window<SECONDS, STEPS> {
    fn add(&mut self, now: u32, bytes: u64) {
        let step = self.advance(now);
        self.steps[step] += bytes;
    }

    fn sum(&mut self, now: u32) -> u64 {
        self.advance(now);
        self.steps.iter().sum()
    }

    /// Clears the buckets that have left the window, and returns the index of the current bucket.
    fn advance(&mut self, now: u32) -> usize {
        let step = now / SECONDS;
        let over = step.saturating_sub(self.newest).min(STEPS as u32);
        for past in 0..over {
            self.steps[(step - past) as usize % STEPS] = 0;
        }
        self.newest = self.newest.max(step);
        step as usize % STEPS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OPENED: u32 = 1 << 25;

    #[test]
    fn an_hour_is_an_hour_and_the_forecast_follows_it() {
        let statistics = Statistics::from(OPENED);
        let at = |seconds| statistics.usage(OPENED + seconds, 1_000, 10_000);
        assert_eq!(at(10).full_in_seconds, None, "nothing comes");
        statistics.add_written(OPENED, 400);
        statistics.add_written(OPENED + 599, 200);
        let usage = at(600);
        assert_eq!(usage.written_bytes_hour, 600);
        assert_eq!(usage.full_in_seconds, Some(9_000));
        // The window drops one minute at a time.
        assert_eq!(at(3_500).written_bytes_hour, 600);
        assert_eq!(at(3_700).written_bytes_hour, 200);
        assert_eq!(at(4_300).written_bytes_hour, 0);
        assert_eq!(at(90_000).full_in_seconds, None);
    }

    #[test]
    fn a_store_that_evicts_is_full() {
        let statistics = Statistics::from(OPENED);
        statistics.add_written(OPENED, 500);
        statistics.evicted(OPENED + 1, 300, Some(86_400));
        let usage = statistics.usage(OPENED + 2, 9_000, 10_000);
        assert_eq!(usage.full_in_seconds, Some(0));
        assert_eq!((usage.evicted_bytes, usage.evicted_blobs), (300, 1));
        assert_eq!(usage.evicted_idle_seconds, Some(86_400));
        let later = statistics.usage(OPENED + 7_200, 9_000, 10_000);
        assert_eq!(
            (later.evicted_bytes_hour, later.evicted_bytes_day),
            (0, 300)
        );
        assert_eq!(
            statistics.usage(OPENED, 10_000, 10_000).full_in_seconds,
            Some(0)
        );
    }
}
