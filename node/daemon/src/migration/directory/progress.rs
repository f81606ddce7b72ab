//! Logs the progress of a migration.

use std::time::{Duration, Instant};

use tracing::info;

const INTERVAL: Duration = Duration::from_secs(5);

/// Logs the progress of one phase: one line at its start, and then one every few seconds.
pub(super) struct Progress {
    phase: &'static str,
    done: u64,
    total: Option<u64>,
    started: Instant,
    logged: Instant,
}

impl Progress {
    pub(super) fn new(phase: &'static str, total: Option<u64>) -> Self {
        info!(total, "{phase}");
        let started = Instant::now();
        Self {
            phase,
            done: 0,
            total,
            started,
            logged: started,
        }
    }

    pub(super) fn advance(&mut self, amount: u64) {
        self.done += amount;
        if self.logged.elapsed() < INTERVAL {
            return;
        }
        self.logged = Instant::now();
        let phase = self.phase;
        let done = self.done;
        let total = self.total;
        let share = total.map(|total| done.max(1) as f64 / total.max(done).max(1) as f64);
        let percent = share.map(|share| (share * 100.0) as u64);
        let seconds = self.started.elapsed().as_secs_f64();
        let seconds_left = share.map(|share| (seconds / share - seconds) as u64);
        info!(done, total, percent, seconds_left, "{phase}");
    }
}
