//! The permit that allows a store to evict. A store knows only the retention marks that have
//! reached it, so its node decides whether it has them all.
//!
//! A permit expires by itself, so that a node that was frozen does not evict before it notices.

use std::time::{Duration, Instant};

use tokio::{sync::watch, time::timeout};
use weir_core::Error;

/// How long after a permit is lost writes still wait for the next one. This is enough for an
/// election. Later writes are rejected immediately.
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The store's permission to evict.
pub(crate) struct EvictionPermit(watch::Sender<Term>);

#[derive(Clone, Copy)]
struct Term {
    /// The expiry time, or `None` if the permit never expires.
    end: Option<Instant>,
    /// The time at which the node last granted or denied the permit.
    decided: Option<Instant>,
}

impl Term {
    fn holds(&self, now: Instant) -> bool {
        self.end.is_none_or(|end| now < end)
    }

    /// Returns `true` if the node has not decided for so long that it was frozen, or is still
    /// catching up. That time is no sign that the next permit is far off.
    fn is_undecided(&self, now: Instant) -> bool {
        self.decided.is_some_and(|at| now >= at + WAIT_TIMEOUT)
    }

    fn set(&mut self, duration: Duration, now: Instant) {
        if !duration.is_zero() || self.holds(now) || self.is_undecided(now) {
            self.end = Some(now + duration);
        }
        self.decided = Some(now);
    }

    /// Returns how long a write waits for the next permit.
    fn wait_timeout(&self, now: Instant) -> Duration {
        let lost = self.end.filter(|_| !self.is_undecided(now)).unwrap_or(now);
        WAIT_TIMEOUT.saturating_sub(now.saturating_duration_since(lost))
    }
}

impl EvictionPermit {
    pub(crate) fn new(is_granted: bool) -> Self {
        let end = (!is_granted).then(Instant::now);
        Self(watch::Sender::new(Term { end, decided: None }))
    }

    /// Sets the permit to expire after `duration`. A zero duration denies it.
    pub(crate) fn set(&self, duration: Duration) {
        self.0
            .send_modify(|term| term.set(duration, Instant::now()));
    }

    pub(crate) fn holds(&self) -> bool {
        self.0.borrow().holds(Instant::now())
    }

    pub(crate) fn check(&self) -> Result<(), Error> {
        if self.holds() {
            Ok(())
        } else {
            Err(Error::Exhausted(
                "the node has not caught up with the retention marks".into(),
            ))
        }
    }

    /// Like [`Self::check`], but if the permit was lost recently, first waits for it to be renewed.
    pub(crate) async fn wait(&self) -> Result<(), Error> {
        let mut terms = self.0.subscribe();
        let limit = terms.borrow().wait_timeout(Instant::now());
        if !self.holds() {
            let _ = timeout(limit, terms.wait_for(|term| term.holds(Instant::now()))).await;
        }
        self.check()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn granted(now: Instant) -> Term {
        let end = Some(now + 3 * SECOND);
        let decided = Some(now);
        Term { end, decided }
    }

    #[test]
    fn writes_stop_waiting_when_the_permit_is_denied_for_longer_than_an_election() {
        let start = Instant::now();
        let mut term = granted(start);
        let waits = (1..=12).map(|seconds| {
            let now = start + seconds * SECOND;
            term.set(Duration::ZERO, now);
            term.wait_timeout(now).as_secs()
        });
        assert_eq!(Vec::from_iter(waits), [10, 9, 8, 7, 6, 5, 4, 3, 2, 1, 0, 0]);
    }

    #[test]
    fn writes_wait_for_a_node_that_was_frozen_both_before_and_after_it_notices() {
        let start = Instant::now();
        let mut term = granted(start);
        let thaw = start + 3_600 * SECOND;
        assert!(!term.holds(thaw));
        assert_eq!(term.wait_timeout(thaw), WAIT_TIMEOUT);
        term.set(Duration::ZERO, thaw);
        assert!(!term.holds(thaw));
        assert_eq!(term.wait_timeout(thaw + SECOND), WAIT_TIMEOUT - SECOND);
    }
}
