//! Progress of repair: backlog, transfer rate and last result, for the status
//! report.

use std::{collections::VecDeque, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;
use weir_core::report::RepairReport;

/// Window of the transfer rate, which is the mean over this, or since fetching
/// began.
const WINDOW: Duration = Duration::from_secs(10);
/// Resolution of that window, so that it has few entries.
const STEP: Duration = Duration::from_millis(500);

/// Progress, written by the worker and read for reports.
#[derive(Default)]
pub(super) struct Progress {
    // A blocking mutex: held for a few assignments, never across an await.
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    /// Counts as lacking only the blobs that lists have shown, whose sizes are known.
    report: RepairReport,
    /// Estimate of the lacking blobs in slots that were not listed yet.
    unlisted: u64,
    /// Beginning of the last round that has ended.
    last_round_began: Option<Instant>,
    /// Beginning of the current fetches, and their limit in bytes a second (0 for
    /// none); none between two rounds.
    fetching: Option<(Instant, u64)>,
    /// Bytes fetched since then by time, oldest first, at most `WINDOW / STEP`
    /// entries.
    recent: VecDeque<(Instant, u64)>,
    /// Number and bytes of the blobs seen in lists, to estimate the size of those
    /// that are known by number only.
    observed: (u64, u64),
}

impl Progress {
    pub(super) fn report(&self) -> RepairReport {
        let mut inner = self.inner.lock();
        let now = Instant::now();
        inner.forget(now);
        let age = inner.last_round_began.map_or(Duration::ZERO, |at| now - at);
        let unlisted_bytes = inner.unlisted.saturating_mul(inner.mean_size());
        RepairReport {
            lacking_blobs: inner.report.lacking_blobs + inner.unlisted,
            lacking_bytes: inner.report.lacking_bytes.saturating_add(unlisted_bytes),
            bytes_per_second: inner.rate(now),
            look_age_ms: age.as_millis() as u64,
            ..inner.report.clone()
        }
    }

    pub(super) fn change(&self, change: impl FnOnce(&mut RepairReport)) {
        change(&mut self.inner.lock().report);
    }

    /// Records the end of a round that began then, and its result in the same step.
    pub(super) fn round_ended(&self, began: Instant, change: impl FnOnce(&mut RepairReport)) {
        let mut inner = self.inner.lock();
        inner.last_round_began = Some(began);
        change(&mut inner.report);
    }

    /// Records that fetches run from now on, or still, with this limit.
    pub(super) fn fetching_started(&self, limit: u64) {
        let mut inner = self.inner.lock();
        if inner.fetching.is_none() {
            inner.recent.clear();
        }
        let since = inner.fetching.map_or_else(Instant::now, |(since, _)| since);
        inner.fetching = Some((since, limit));
    }

    /// Records that nothing is fetched until the next round.
    pub(super) fn fetching_stopped(&self) {
        self.inner.lock().fetching = None;
    }

    /// Starts a round with the estimated number of lacking blobs, and that of surplus blobs.
    pub(super) fn set_backlog(&self, lacking: u64, surplus: u64) {
        let mut inner = self.inner.lock();
        inner.unlisted = lacking;
        let mean = inner.mean_size();
        let report = &mut inner.report;
        (report.lacking_blobs, report.lacking_bytes) = (0, 0);
        (report.surplus_blobs, report.surplus_bytes) = (surplus, surplus.saturating_mul(mean));
    }

    /// Replaces a part of the estimate with the sizes of the blobs that lists show to be lacking.
    pub(super) fn listed(&self, estimated: u64, lacking: impl Iterator<Item = u64>) {
        let mut inner = self.inner.lock();
        inner.unlisted = inner.unlisted.saturating_sub(estimated);
        let report = &mut inner.report;
        for size in lacking {
            report.lacking_blobs += 1;
            report.lacking_bytes = report.lacking_bytes.saturating_add(size);
        }
    }

    /// Records the sizes of blobs that were listed.
    pub(super) fn observe_sizes(&self, sizes: impl Iterator<Item = u64>) {
        let mut inner = self.inner.lock();
        for size in sizes {
            inner.observed.0 += 1;
            inner.observed.1 = inner.observed.1.saturating_add(size);
        }
    }

    pub(super) fn fetched(&self, blobs: u64, bytes: u64) {
        let now = Instant::now();
        let mut inner = self.inner.lock();
        inner.forget(now);
        match inner.recent.back_mut() {
            Some((at, sum)) if now - *at < STEP => *sum += bytes,
            _ => inner.recent.push_back((now, bytes)),
        }
        let report = &mut inner.report;
        report.fetched_blobs += blobs;
        report.fetched_bytes += bytes;
        report.lacking_blobs = report.lacking_blobs.saturating_sub(blobs);
        report.lacking_bytes = report.lacking_bytes.saturating_sub(bytes);
    }

    pub(super) fn dropped(&self, blobs: u64, bytes: u64) {
        self.change(|report| {
            report.surplus_blobs = report.surplus_blobs.saturating_sub(blobs);
            report.surplus_bytes = report.surplus_bytes.saturating_sub(bytes);
        });
    }
}

impl Inner {
    /// Mean size of the blobs seen in lists; 0 before the first list.
    fn mean_size(&self) -> u64 {
        let (blobs, bytes) = self.observed;
        bytes / blobs.max(1)
    }

    /// Transfer rate in bytes a second; 0 while nothing is fetched.
    ///
    /// The tempting mean over the last ten seconds, whatever was done in them, made
    /// hours of seconds: one blob after a pause was a tenth of itself a second.
    fn rate(&self, now: Instant) -> u64 {
        let Some((since, limit)) = self.fetching else {
            return 0;
        };
        let bytes: u64 = self.recent.iter().map(|(_, bytes)| bytes).sum();
        let time = (now - since).clamp(STEP, WINDOW);
        let rate = (bytes as f64 / time.as_secs_f64()) as u64;
        match limit {
            0 => rate,
            limit => rate.min(limit),
        }
    }

    fn forget(&mut self, now: Instant) {
        while self
            .recent
            .front()
            .is_some_and(|(at, _)| now - *at > WINDOW)
        {
            self.recent.pop_front();
        }
    }
}
