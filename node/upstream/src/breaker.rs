//! Circuit breaker: after a few failures, requests fail at once, except for an occasional probe.

use std::time::Duration;

use tokio::time::Instant;

/// Consecutive failures that open the breaker.
const THRESHOLD: usize = 3;

/// Pause before the first probe. It doubles with each probe that fails, up to the longest.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);

/// Interruptions that are further apart belong to different outages.
const OUTAGE_GAP: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Breaker {
    failures: usize,
    /// The first and the last interrupted attempt since a response.
    interrupted: Option<(Instant, Instant)>,
    open: Option<Open>,
}

struct Open {
    cause: String,
    since: Instant,
    pause: Duration,
    is_probing: bool,
}

/// Permission for one request, to be returned to [`Breaker::record`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Admission {
    Regular,
    Probe,
}

#[derive(Clone, Copy)]
pub(super) enum Outcome<'a> {
    /// Of any kind.
    Response,
    Failure(&'a str),
    Cancelled,
}

impl Breaker {
    /// The failure that keeps it open; none if it is closed.
    pub(super) fn cause(&self) -> Option<&str> {
        self.open.as_ref().map(|open| &*open.cause)
    }

    /// The same, but none if a probe is due.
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
            // A request from before the breaker opened does not extend its pause.
            (None, _, Outcome::Cancelled) | (Some(_), Admission::Regular, _) => {}
            (Some(open), Admission::Probe, Outcome::Cancelled) => open.is_probing = false,
            (Some(open), Admission::Probe, Outcome::Failure(cause)) => {
                let pause = LONGEST_PAUSE.min(open.pause * 2);
                self.open(cause, pause, now);
            }
        }
    }

    /// Notes an attempt that was interrupted, and returns the beginning of its outage.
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
        assert!(breaker.admit(now + LONGEST_PAUSE).is_err());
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
