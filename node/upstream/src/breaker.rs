//! A circuit breaker: after a few failures, requests fail immediately, until a probe in the
//! background gets a response.

use std::time::Duration;

use tokio::time::Instant;

/// The number of consecutive failures that opens the breaker.
const THRESHOLD: u32 = 3;

/// The delay before the first probe. It doubles, up to `MAX_PAUSE`, while a server responds to
/// probes but fails requests.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(30);

/// Interruptions that are further apart than this belong to different outages.
const OUTAGE_GAP: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Breaker {
    /// The requests that have failed since the last response to one, while the breaker was closed.
    failures: u32,
    /// The times of the first and the latest interrupted attempt since the last response.
    interrupted: Option<(Instant, Instant)>,
    cause: Option<String>,
}

impl Breaker {
    /// Returns the failure that opened the breaker, or `None` if it is closed.
    pub(super) fn cause(&self) -> Option<&str> {
        self.cause.as_deref()
    }

    /// Returns the time for which a breaker that has just opened is not probed.
    pub(super) fn pause(&self) -> Duration {
        MAX_PAUSE.min(FIRST_PAUSE * 2_u32.saturating_pow(self.failures.saturating_sub(THRESHOLD)))
    }

    /// Records that the server has responded to a request, whether with success or an error.
    pub(super) fn note_response(&mut self) {
        *self = Self::default();
    }

    /// Records a failed request. One that started before the breaker opened changes nothing.
    pub(super) fn note_failure(&mut self, cause: &str) {
        if self.cause.is_none() {
            self.failures = self.failures.saturating_add(1);
            self.cause = (self.failures >= THRESHOLD).then(|| cause.into());
        }
    }

    /// Closes the breaker. A probe proves less than a request, so one failure opens it again.
    pub(super) fn note_probe_response(&mut self) {
        self.cause = None;
    }

    /// Records an interrupted attempt, and returns the time at which the current outage began.
    pub(super) fn note_interruption(&mut self, now: Instant) -> Instant {
        let ongoing = self
            .interrupted
            .filter(|(_, last)| now < *last + OUTAGE_GAP);
        let first = ongoing.map_or(now, |(first, _)| first);
        self.interrupted = Some((first, now));
        first
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_consecutive_failures_open_it_and_any_response_closes_it() {
        let mut breaker = Breaker::default();
        for (failures, cause) in [(2, None), (2, None), (3, Some("down")), (0, None)] {
            breaker.note_response();
            (0..failures).for_each(|_| breaker.note_failure("down"));
            assert_eq!(breaker.cause(), cause);
        }
    }

    #[test]
    fn pauses_double_up_to_a_limit_while_only_probes_succeed() {
        let mut breaker = Breaker::default();
        (0..10).for_each(|_| breaker.note_failure("down"));
        for seconds in [1, 2, 4, 8, 16].into_iter().chain([30; 40]) {
            assert_eq!(
                (breaker.cause(), breaker.pause().as_secs()),
                (Some("down"), seconds)
            );
            breaker.note_probe_response();
            assert_eq!(breaker.cause(), None);
            breaker.note_failure("down");
        }
    }

    #[test]
    fn an_outage_lasts_until_a_response_or_a_gap() {
        let mut breaker = Breaker::default();
        let start = Instant::now();
        let later = |gaps: f64| start + OUTAGE_GAP.mul_f64(gaps);
        let mut begins = |gaps| breaker.note_interruption(later(gaps));
        assert_eq!(
            [0.0, 0.9, 1.8, 3.0].map(&mut begins),
            [0.0, 0.0, 0.0, 3.0].map(later)
        );
        breaker.note_response();
        assert_eq!(breaker.note_interruption(later(3.2)), later(3.2));
    }
}
