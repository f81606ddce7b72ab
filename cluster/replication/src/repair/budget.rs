//! Throttle of repair: computes the pause after each piece of work, from a byte rate and from the
//! client load.
//!
//! These functions are pure: the time is a parameter. The longer pause of two rules applies:
//!
//! - Over any period longer than `BURST`, the rate does not exceed the configured one.
//! - While clients are being served, each piece of work is followed by a pause of `TRANQUILITY`
//!   times its duration. That leaves the disk and the network to the clients for most of the time,
//!   whatever their speed. Under a light load, only a part of the duration counts.

use std::time::Duration;

use weir_core::throttle::{ByteRate, DutyCycle};

/// Length of the pause after a piece of work while clients are being served, as a multiple of the
/// work's duration.
pub(crate) const TRANQUILITY: u32 = 2;
const WHILE_BUSY: DutyCycle = DutyCycle::new(TRANQUILITY as f64, Duration::from_secs(5));
/// Time after a client request during which the node counts as busy.
pub const BUSY_FOR: Duration = Duration::from_secs(1);
/// Number of client requests per second from which repair takes its full pause.
const FULL_LOAD: f64 = 50.0;
/// Maximum idle time that is credited against the rate limit.
const BURST: Duration = Duration::from_secs(1);

/// Token bucket that may be overdrawn, and a detector of client load.
#[derive(Default, Debug)]
pub struct Budget {
    bytes: ByteRate,
    requests: u64,
    /// Time until which the node counts as busy with clients.
    busy_until: Duration,
    /// Client requests per second, as a moving average that was updated at `measured_at`.
    request_rate: f64,
    measured_at: Duration,
}

impl Budget {
    /// Returns `true` while clients are being served. `requests` is the total number of their
    /// requests so far.
    pub fn is_busy(&mut self, now: Duration, requests: u64) -> bool {
        let seconds = now.saturating_sub(self.measured_at).as_secs_f64();
        let added = requests.saturating_sub(self.requests) as f64;
        self.request_rate = (self.request_rate + added) / (1.0 + seconds);
        self.measured_at = now;
        if requests != self.requests {
            self.requests = requests;
            self.busy_until = now + BUSY_FOR;
        }
        now < self.busy_until
    }

    /// Returns the client load at the last call of [`Self::is_busy`], from 0 to 1.
    pub(super) fn load(&self) -> f64 {
        (self.request_rate / FULL_LOAD).min(1.0)
    }

    /// Returns the pause after work on `bytes` bytes that took `took`. A rate of 0 means no limit.
    pub fn pause(
        &mut self,
        now: Duration,
        rate: u64,
        bytes: u64,
        took: Duration,
        busy: bool,
    ) -> Duration {
        let for_clients = WHILE_BUSY.pause(if busy { took } else { Duration::ZERO });
        for_clients.max(self.bytes.pay(now, bytes, rate, BURST))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: fn(u64) -> Duration = Duration::from_millis;

    #[test]
    fn the_rate_holds_over_time() {
        let mut budget = Budget::default();
        let mut now = MS(10_000);
        let mut bytes = 0;
        let begun = now;
        for size in (1..400).map(|n| n * 1_000) {
            bytes += size;
            now += budget.pause(now, 10 << 20, size, MS(1), false);
        }
        let least = Duration::from_secs_f64(bytes as f64 / f64::from(10 << 20)) - BURST;
        assert!(
            now - begun + MS(1) >= least,
            "{:?} for {bytes}",
            now - begun
        );
        assert!(now - begun <= least + MS(100), "{:?}", now - begun);
    }

    #[test]
    fn the_load_follows_the_rate_of_requests() {
        let mut budget = Budget::default();
        let mut now = MS(0);
        let mut requests = 0;
        for (per_second, percent) in [(2, 4.0), (1_000, 100.0), (20, 40.0), (0, 0.0)] {
            for _ in 0..40 {
                (now, requests) = (now + MS(500), requests + per_second / 2);
                budget.is_busy(now, requests);
            }
            assert_eq!((budget.load() * 100.0).round(), percent);
        }
    }

    #[test]
    fn without_a_rate_only_clients_slow_it_down() {
        let mut budget = Budget::default();
        assert!(!budget.is_busy(MS(10), 0));
        assert_eq!(budget.pause(MS(10), 0, 1 << 30, MS(5), false), MS(0));
        assert!(budget.is_busy(MS(20), 1));
        assert_eq!(budget.pause(MS(20), 0, 1, MS(5), true), MS(5) * TRANQUILITY);
        assert!(budget.is_busy(MS(1_019), 1));
        assert!(!budget.is_busy(MS(1_020), 1));
        let stalled = budget.pause(MS(20), 0, 1, MS(60_000), true);
        assert_eq!(stalled, MS(5_000));
    }
}
