//! Tracks whether clients are reading from sources, so that background work can yield to them.
//!
//! A client that pulls a closure stores most of it as a side effect. A copy that ran at the same
//! time would compete for the link, and would fetch blobs in an order that the client does not need.

use std::{sync::Arc, time::Duration};

use futures::{FutureExt, future::BoxFuture};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout_at},
};

/// Time without a read after which clients count as finished.
const QUIET_PERIOD: Duration = Duration::from_millis(500);

/// Maximum time that background work yields to clients, since a busy node is never idle.
const MAX_DELAY: Duration = Duration::from_secs(15);

/// Counter of the client reads that are waiting for a source or streaming from one.
#[derive(Default)]
pub(crate) struct Activity(Arc<watch::Sender<usize>>);

/// Guard that counts one client read as in progress until it is dropped.
pub(super) struct ActiveRead(Arc<watch::Sender<usize>>);

impl Activity {
    pub(super) fn begin(&self) -> ActiveRead {
        self.0.send_modify(|reads| *reads += 1);
        ActiveRead(Arc::clone(&self.0))
    }

    /// Returns a future that completes when no client has read for a moment, or [`MAX_DELAY`] after
    /// this call at the latest.
    pub(crate) fn quiet(&self) -> BoxFuture<'static, ()> {
        let mut reads = self.0.subscribe();
        let quiet = async move {
            // Poll instead of subscribing: thousands of jobs may be waiting, and must not all wake
            // up for each read.
            loop {
                let was_idle = *reads.borrow_and_update() == 0;
                sleep(QUIET_PERIOD).await;
                if was_idle && !reads.has_changed().unwrap_or(false) {
                    return;
                }
            }
        };
        let bounded = timeout_at(Instant::now() + MAX_DELAY, quiet);
        bounded.map(drop).boxed()
    }
}

impl Drop for ActiveRead {
    fn drop(&mut self) {
        self.0.send_modify(|reads| *reads -= 1);
    }
}
