//! Limits on the pace of work: a share of the time ([`DutyCycle`]), or bytes per second
//! ([`ByteRate`]). Both are pure, and return the pause that the caller has to take.

use std::time::Duration;

use tokio::time::{Instant, sleep};

/// Computes pauses in proportion to the work before them, so that clients get the same share of the
/// time on a slow disk or network as on a fast one.
#[derive(Clone, Copy, Debug)]
pub struct DutyCycle {
    factor: f64,
    min_pause: Duration,
    max_pause: Duration,
}

impl DutyCycle {
    /// Creates a cycle that pauses for `factor` times the duration of the work. Work that took very
    /// long has usually waited for a stalled disk or an unresponsive node, and `max_pause` keeps
    /// that delay from multiplying.
    #[must_use]
    pub const fn new(factor: f64, max_pause: Duration) -> Self {
        Self {
            factor,
            min_pause: Duration::ZERO,
            max_pause,
        }
    }

    #[must_use]
    pub const fn at_least(self, min_pause: Duration) -> Self {
        Self { min_pause, ..self }
    }

    #[must_use]
    pub fn pause(self, worked: Duration) -> Duration {
        let pause = worked.mul_f64(self.factor);
        pause.min(self.max_pause).max(self.min_pause)
    }
}

/// Applies a [`DutyCycle`] to the steps of a long asynchronous computation.
pub struct Pacer {
    cycle: DutyCycle,
    working_since: Instant,
}

impl Pacer {
    /// Minimum duration of work before a pause. Timers are too coarse for shorter periods.
    const MIN_WORK: Duration = Duration::from_millis(1);

    /// Creates a pacer that counts only the work done after `start`.
    #[must_use]
    pub fn new(cycle: DutyCycle, start: Instant) -> Self {
        Self {
            cycle,
            working_since: start,
        }
    }

    /// Ends a step of work, and returns a future that sleeps for the pause that is due.
    pub fn pause(&mut self) -> impl Future<Output = ()> + use<> {
        let worked = self.working_since.elapsed();
        let pause = (worked >= Self::MIN_WORK).then(|| self.cycle.pause(worked));
        if let Some(pause) = pause {
            self.working_since = Instant::now() + pause;
        }
        async move {
            if let Some(pause) = pause {
                sleep(pause).await;
            }
        }
    }
}

/// A token bucket that may be overdrawn. Times are offsets from an origin that the caller chooses.
#[derive(Clone, Copy, Debug, Default)]
pub struct ByteRate {
    /// The time by which all bytes so far are paid for.
    paid_until: Duration,
}

impl ByteRate {
    /// Charges `bytes` at `rate` bytes per second, and returns the time until they are paid for.
    /// Idle time accumulates as credit, up to `burst`. A rate of 0 means no limit.
    pub fn pay(&mut self, now: Duration, bytes: u64, rate: u64, burst: Duration) -> Duration {
        if rate == 0 {
            return Duration::ZERO;
        }
        let cost = Duration::from_secs_f64(bytes as f64 / rate as f64);
        self.paid_until = self.paid_until.max(now.saturating_sub(burst)) + cost;
        self.debt(now)
    }

    /// Returns the time that remains until all bytes so far are paid for.
    #[must_use]
    pub fn debt(self, now: Duration) -> Duration {
        self.paid_until.saturating_sub(now)
    }

    /// Returns the time at which all bytes so far are paid for. It may be in the past.
    #[must_use]
    pub fn paid_until(self) -> Duration {
        self.paid_until
    }

    /// Reduces the debt to `max_debt` if it is larger.
    pub fn limit_debt(&mut self, now: Duration, max_debt: Duration) {
        self.paid_until = self.paid_until.min(now + max_debt);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECONDS: fn(u64) -> Duration = Duration::from_secs;

    #[test]
    fn a_pause_is_proportional_to_the_work_within_its_limits() {
        let cycle = DutyCycle::new(4.0, SECONDS(20)).at_least(SECONDS(1));
        let pauses = [0, 2, 600].map(|worked| cycle.pause(SECONDS(worked)).as_secs());
        assert_eq!(pauses, [1, 8, 20]);
    }

    #[test]
    fn a_byte_rate_saves_idle_time_only_up_to_its_burst() {
        let mut rate = ByteRate::default();
        let mut pay = |bytes, limit| rate.pay(SECONDS(60), bytes, limit, SECONDS(1));
        assert_eq!(
            [pay(10, 10), pay(30, 10), pay(99, 0)],
            [0, 3, 0].map(SECONDS)
        );
    }

    #[test]
    fn limiting_the_debt_never_raises_it() {
        let mut rate = ByteRate::default();
        let now = SECONDS(60);
        rate.pay(now, 100, 1, Duration::ZERO);
        rate.limit_debt(now, SECONDS(200));
        assert_eq!(rate.debt(now), SECONDS(100));
        rate.limit_debt(now, SECONDS(30));
        assert_eq!(rate.paid_until(), SECONDS(90));
    }
}
