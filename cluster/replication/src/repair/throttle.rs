//! Applies the rests that [`super::budget`] computes.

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
use weir_state::placement::view::View;

use super::budget::Budget;
use crate::peer::Foreground;

/// Throttle that all fetches and offers of this node share.
pub(super) struct Throttle {
    begun: Instant,
    foreground: Foreground,
    view: watch::Receiver<Arc<View>>,
    // A blocking mutex: held for some arithmetic, never across an await.
    budget: Mutex<Budget>,
}

impl Throttle {
    pub(super) fn new(foreground: Foreground, view: watch::Receiver<Arc<View>>) -> Self {
        Self {
            begun: Instant::now(),
            foreground,
            view,
            budget: Mutex::default(),
        }
    }

    /// Bytes a second, 0 for no limit. Not of the view of a round: that may take days.
    pub(super) fn rate(&self) -> u64 {
        self.view.borrow().state().settings.repair_bytes_per_second
    }

    /// Rests after work on so many bytes, to keep to the rate at most.
    pub(super) async fn rest(&self, bytes: u64, took: Duration) {
        let rate = self.rate();
        let pause = {
            let mut budget = self.budget.lock();
            let now = self.begun.elapsed();
            let busy = budget.is_busy(now, self.foreground.requests());
            budget.pause(now, rate, bytes, took, busy)
        };
        if !pause.is_zero() {
            sleep(pause).await;
        }
    }

    /// Slows a stream down: rests once each buffer has been consumed, which is when the next is
    /// requested. `since` is the end of the last rest, and is kept up to date.
    pub(super) fn pace<'a>(
        &'a self,
        source: FrameStream,
        since: &'a mut Instant,
    ) -> BoxStream<'a, Result<Frame, Error>> {
        let start = (source, since, None);
        let paced = stream::unfold(start, move |(mut source, since, consumed)| async move {
            if let Some(bytes) = consumed {
                self.rest(bytes, since.elapsed()).await;
                *since = Instant::now();
            }
            let buffer = source.next().await?;
            let size = buffer.as_ref().ok().map(|buffer| buffer.plain_len() as u64);
            Some((buffer, (source, since, size)))
        });
        paced.boxed()
    }
}
