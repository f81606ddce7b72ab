//! The permit to evict. A store knows only the marks that have reached it, so its node decides
//! whether they are all.
//!
//! A permit expires by itself: a node that was frozen must not evict before it notices.

use std::time::{Duration, Instant};

use tokio::{sync::watch, time::timeout};
use weir_core::Error;

/// Time after the end of a permit for which writes wait for the next: enough for an election. Later
/// ones are rejected at once.
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The end of the permit; none for never.
pub(crate) struct EvictionPermit(watch::Sender<Option<Instant>>);

impl EvictionPermit {
    pub(crate) fn new(is_granted: bool) -> Self {
        Self(watch::Sender::new((!is_granted).then(Instant::now)))
    }

    /// Makes the permit last this long from now. One that has ended stays so if that is zero.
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

    /// As [`Self::check`], but waits for a permit that has ended recently.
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
