//! Applies the rests that [`super::budget`] computes.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::budget::Budget;
use crate::{peer::Foreground, placement::view::View};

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
}
