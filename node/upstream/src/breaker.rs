//! Circuit breaker: after a few failures, requests fail at once, except for an occasional probe.

use std::time::Duration;

use tokio::time::Instant;
use weir_core::Digest;

/// Consecutive failures that open the breaker, and different bad blobs that do.
const THRESHOLD: usize = 3;

/// Pause before the first probe. It doubles with each probe that fails, up to the longest.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);

/// Time for which a bad blob counts, and the pause that bad blobs cause.
const BAD_BLOB_MEMORY: Duration = Duration::from_secs(60);
const BAD_BLOB_PAUSE: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Breaker {
    failures: usize,
    /// Each follows a call that succeeded, so they cannot be counted as consecutive failures.
    bad_blobs: Vec<(Digest, Instant)>,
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
    Success,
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
            (None, _, Outcome::Success) => self.failures = 0,
            (None, _, Outcome::Failure(cause)) => {
                self.failures += 1;
                if self.failures >= THRESHOLD {
                    self.open(cause, FIRST_PAUSE, now);
                }
            }
            // A request from before the breaker opened says nothing about the present.
            (None, _, Outcome::Cancelled) | (Some(_), Admission::Regular, _) => {}
            (Some(_), Admission::Probe, Outcome::Success) => self.open = None,
            (Some(open), Admission::Probe, Outcome::Cancelled) => open.is_probing = false,
            (Some(open), Admission::Probe, Outcome::Failure(cause)) => {
                let pause = LONGEST_PAUSE.min(open.pause * 2);
                self.open(cause, pause, now);
            }
        }
    }

    /// Records a blob that was wrong or never ended. One damaged blob does not open the breaker,
    /// however often clients request it.
    pub(super) fn record_bad_blob(&mut self, blob: Digest, cause: &str, now: Instant) {
        if self.open.is_some() {
            return;
        }
        let bad = &mut self.bad_blobs;
        bad.retain(|(known, at)| *known != blob && now < *at + BAD_BLOB_MEMORY);
        bad.push((blob, now));
        if bad.len() >= THRESHOLD {
            bad.remove(0);
            self.open(cause, BAD_BLOB_PAUSE, now);
        }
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
        Outcome::{Cancelled, Failure, Success},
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
        for outcome in [Failure("a"), Failure("b"), Success].repeat(3) {
            breaker.record(Regular, outcome, now);
            assert_eq!(breaker.cause(), None);
        }
        assert_eq!(opened(now).admit(now), Err("down".into()));
    }

    #[test]
    fn one_probe_at_a_time_decides_whether_it_closes() {
        let start = Instant::now();
        let (mut breaker, now) = (opened(start), start + FIRST_PAUSE);
        breaker.record(Regular, Success, now);
        assert_eq!(breaker.admit(now), Ok(Probe));
        assert!(breaker.admit(now + LONGEST_PAUSE).is_err());
        breaker.record(Probe, Cancelled, now);
        assert_eq!(breaker.admit(now), Ok(Probe));
        breaker.record(Probe, Success, now);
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
    fn different_recent_bad_blobs_open_it_despite_successful_calls() {
        let (mut breaker, start) = (Breaker::default(), Instant::now());
        breaker.record_bad_blob(Digest::of(b"old"), "wrong", start);
        let now = start + BAD_BLOB_MEMORY;
        for blob in [b"a", b"a", b"b", b"a", b"c"] {
            assert_eq!(breaker.admit(now), Ok(Regular));
            breaker.record(Regular, Success, now);
            breaker.record_bad_blob(Digest::of(blob), "wrong", now);
        }
        assert_eq!(breaker.admit(now), Err("wrong".into()));
    }
}
