//! A circuit breaker: after a few failures, requests fail immediately, except for an occasional
//! probe.

use std::time::Duration;

use tokio::time::Instant;

/// The number of consecutive failures that opens the breaker.
const THRESHOLD: usize = 3;

/// The delay before the first probe. It doubles with each failed probe, up to `MAX_PAUSE`.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(30);

/// Interruptions that are further apart than this belong to different outages.
const OUTAGE_GAP: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Breaker {
    failures: usize,
    /// The times of the first and the latest interrupted attempt since the last response.
    interrupted: Option<(Instant, Instant)>,
    open: Option<Open>,
}

struct Open {
    cause: String,
    since: Instant,
    pause: Duration,
    is_probing: bool,
}

/// Permission for one request. Pass it to [`Breaker::record`] with the outcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Admission {
    Regular,
    Probe,
}

#[derive(Clone, Copy)]
pub(super) enum Outcome<'a> {
    /// The server responded, whether with success or an error.
    Response,
    Failure(&'a str),
    Cancelled,
}

impl Breaker {
    /// Returns the failure that opened the breaker, or `None` if it is closed.
    pub(super) fn cause(&self) -> Option<&str> {
        self.open.as_ref().map(|open| &*open.cause)
    }

    /// Returns the reason for rejecting a request at `now`, or `None` if the breaker is closed or a
    /// probe is due.
    pub(super) fn rejection(&self, now: Instant) -> Option<&str> {
        let open = self.open.as_ref()?;
        (open.is_probing || now < open.since + open.pause).then_some(&open.cause)
    }

    pub(super) fn admit(&mut self, now: Instant) -> Result<Admission, String> {
        if let Some(cause) = self.rejection(now) {
            return Err(cause.into());
        }
        let Some(open) = &mut self.open else {
            return Ok(Admission::Regular);
        };
        open.is_probing = true;
        Ok(Admission::Probe)
    }

    pub(super) fn record(&mut self, admission: Admission, outcome: Outcome<'_>, now: Instant) {
        match (&mut self.open, admission, outcome) {
            (_, _, Outcome::Response) => *self = Self::default(),
            (None, _, Outcome::Failure(cause)) => {
                self.failures += 1;
                if self.failures >= THRESHOLD {
                    self.open(cause, FIRST_PAUSE, now);
                }
            }
            // A request that started before the breaker opened does not extend the delay.
            (None, _, Outcome::Cancelled) | (Some(_), Admission::Regular, _) => {}
            (Some(open), Admission::Probe, Outcome::Cancelled) => open.is_probing = false,
            (Some(open), Admission::Probe, Outcome::Failure(cause)) => {
                let pause = MAX_PAUSE.min(open.pause * 2);
                self.open(cause, pause, now);
            }
        }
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

    fn open(&mut self, cause: &str, pause: Duration, since: Instant) {
        self.failures = 0;
        self.open = Some(Open {
            cause: cause.into(),
            since,
            pause,
            is_probing: false,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::{
        Admission::{Probe, Regular},
        Outcome::{Cancelled, Failure, Response},
        *,
    };

    fn opened(now: Instant) -> Breaker {
        let mut breaker = Breaker::default();
        for _ in 0..THRESHOLD {
            assert_eq!(breaker.admit(now), Ok(Regular));
            breaker.record(Regular, Failure("down"), now);
        }
        breaker
    }

    #[test]
    fn only_consecutive_failures_open_it() {
        let (mut breaker, now) = (Breaker::default(), Instant::now());
        for outcome in [Failure("a"), Failure("b"), Response].repeat(3) {
            breaker.record(Regular, outcome, now);
            assert_eq!(breaker.cause(), None);
        }
        assert_eq!(opened(now).admit(now), Err("down".into()));
    }

    #[test]
    fn one_probe_at_a_time_decides_whether_it_closes() {
        let start = Instant::now();
        let (mut breaker, now) = (opened(start), start + FIRST_PAUSE);
        assert_eq!(breaker.admit(now), Ok(Probe));
        assert!(breaker.admit(now + MAX_PAUSE).is_err());
        breaker.record(Probe, Cancelled, now);
        assert_eq!(breaker.admit(now), Ok(Probe));
        breaker.record(Probe, Response, now);
        assert_eq!(breaker.admit(now), Ok(Regular));
    }

    #[test]
    fn pauses_double_up_to_a_limit() {
        let mut now = Instant::now();
        let mut breaker = opened(now);
        for seconds in [1, 2, 4, 8, 16, 30, 30] {
            now += Duration::from_secs(seconds);
            assert!(breaker.admit(now - Duration::from_millis(1)).is_err());
            assert_eq!(breaker.admit(now), Ok(Probe));
            breaker.record(Probe, Failure("down"), now);
        }
    }

    #[test]
    fn any_response_closes_it() {
        let now = Instant::now();
        let mut breaker = opened(now);
        breaker.record(Regular, Response, now);
        assert_eq!(breaker.admit(now), Ok(Regular));
    }

    #[test]
    fn an_outage_lasts_until_a_response_or_a_gap() {
        let (mut breaker, start) = (Breaker::default(), Instant::now());
        let later = |gaps: f64| start + OUTAGE_GAP.mul_f64(gaps);
        let mut begins = |gaps| breaker.note_interruption(later(gaps));
        assert_eq!(
            [0.0, 0.9, 1.8, 3.0].map(&mut begins),
            [0.0, 0.0, 0.0, 3.0].map(later)
        );
        breaker.record(Regular, Response, later(3.1));
        assert_eq!(breaker.note_interruption(later(3.2)), later(3.2));
    }
}
