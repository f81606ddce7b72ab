//! Applies the pauses that [`super::budget`] computes.

use std::{sync::Arc, time::Duration};

use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use weir_core::{
    Error,
    blob::{Frame, FrameStream},
};
use weir_metadata::placement::view::View;

use super::budget::Budget;
use crate::peer::Foreground;

/// Throttle that all fetches and offers of this node share.
pub(super) struct Throttle {
    started: Instant,
    foreground: Foreground,
    view: watch::Receiver<Arc<View>>,
    // A blocking mutex: held for some arithmetic, never across an await.
    budget: Mutex<Budget>,
}

impl Throttle {
    pub(super) fn new(foreground: Foreground, view: watch::Receiver<Arc<View>>) -> Self {
        Self {
            started: Instant::now(),
            foreground,
            view,
            budget: Mutex::default(),
        }
    }

    /// Returns the rate limit in bytes per second, or 0 for no limit. It comes from the latest view
    /// instead of the round's, because a round may take days.
    pub(super) fn rate(&self) -> u64 {
        self.view.borrow().state().settings.repair_bytes_per_second
    }

    /// Pauses after work on `bytes` bytes, to stay within the rate limit and to yield to clients.
    pub(super) async fn pause(&self, bytes: u64, took: Duration) {
        let rate = self.rate();
        let pause = {
            let mut budget = self.budget.lock();
            let now = self.started.elapsed();
            let busy = budget.is_busy(now, self.foreground.requests());
            let took = took.mul_f64(budget.load());
            budget.pause(now, rate, bytes, took, busy)
        };
        if !pause.is_zero() {
            sleep(pause).await;
        }
    }

    /// Throttles a stream by pausing after each buffer has been consumed, which is when the next
    /// one is requested. `since` is the end of the last pause, and is updated after each.
    pub(super) fn pace<'a>(
        &'a self,
        source: FrameStream,
        since: &'a mut Instant,
    ) -> BoxStream<'a, Result<Frame, Error>> {
        let start = (source, since, None);
        let paced = stream::unfold(start, move |(mut source, since, consumed)| async move {
            if let Some(bytes) = consumed {
                self.pause(bytes, since.elapsed()).await;
                *since = Instant::now();
            }
            let buffer = source.next().await?;
            let size = buffer.as_ref().ok().map(|buffer| buffer.plain_len() as u64);
            Some((buffer, (source, since, size)))
        });
        paced.boxed()
    }
}
