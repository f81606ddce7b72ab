//! The permit that allows a store to evict. A store knows only the retention marks that have
//! reached it, so its node decides whether it has them all.
//!
//! A permit expires by itself, so that a node that was frozen does not evict before it notices.

use std::time::{Duration, Instant};

use tokio::{sync::watch, time::timeout};
use weir_core::Error;

/// How long after a permit expires writes still wait for the next one. This is enough for an
/// election. Later writes are rejected immediately.
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The store's permission to evict. It holds the expiry time, or `None` if it never expires.
pub(crate) struct EvictionPermit(watch::Sender<Option<Instant>>);

impl EvictionPermit {
    pub(crate) fn new(is_granted: bool) -> Self {
        Self(watch::Sender::new((!is_granted).then(Instant::now)))
    }

    /// Sets the permit to expire after `duration`. A zero duration leaves the expiry time of an
    /// already expired permit unchanged.
    pub(crate) fn set(&self, duration: Duration) {
        if !duration.is_zero() || self.holds() {
            self.0.send_replace(Some(Instant::now() + duration));
        }
    }

    pub(crate) fn holds(&self) -> bool {
        holds(&self.0.borrow())
    }

    pub(crate) fn check(&self) -> Result<(), Error> {
        match self.holds() {
            true => Ok(()),
            false => Err(Error::Exhausted(
                "the node has not caught up with the retention marks".into(),
            )),
        }
    }

    /// Like [`Self::check`], but if the permit expired recently, first waits for it to be renewed.
    pub(crate) async fn wait(&self) -> Result<(), Error> {
        let mut ends = self.0.subscribe();
        let lapse = ends.borrow().map_or(Duration::ZERO, |end| end.elapsed());
        if !self.holds() {
            let _ = timeout(WAIT_TIMEOUT.saturating_sub(lapse), ends.wait_for(holds)).await;
        }
        self.check()
    }
}

fn holds(end: &Option<Instant>) -> bool {
    end.is_none_or(|end| Instant::now() < end)
}
