//! Progress of repair: backlog, transfer rate and last result, for the status
//! report.

use std::{collections::VecDeque, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;
use weir_core::report::RepairReport;

/// Period over which the transfer rate is averaged. It is shorter if fetching began more recently.
const RATE_WINDOW: Duration = Duration::from_secs(10);
/// Resolution of that period, which bounds the number of samples.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

/// Progress, written by the worker and read for reports.
#[derive(Default)]
pub(super) struct Progress {
    // A blocking mutex: held for a few assignments, never across an await.
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    /// The report, whose missing blobs are only those that lists have shown, with known sizes.
    report: RepairReport,
    /// Estimated number of missing blobs in the slots that have not been listed yet.
    unlisted: u64,
    /// Start time of the last completed round.
    last_round_began: Option<Instant>,
    /// Start time of the current fetches, and their rate limit in bytes per second (0 for no
    /// limit). `None` between rounds.
    fetching: Option<(Instant, u64)>,
    /// Bytes fetched since that start time, by time and oldest first. There are at most `WINDOW /
    /// STEP` entries.
    recent: VecDeque<(Instant, u64)>,
    /// Number and total bytes of the blobs seen in lists. Their mean is the estimated size of blobs
    /// that have only been counted.
    observed: (u64, u64),
}

/// The missing blobs at one moment.
#[derive(Clone, Copy)]
pub(super) struct Backlog {
    unlisted: u64,
    listed_blobs: u64,
    listed_bytes: u64,
}

impl Progress {
    pub(super) fn report(&self) -> RepairReport {
        let mut inner = self.inner.lock();
        let now = Instant::now();
        inner.drop_old_samples(now);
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

    /// Records the start time of a completed round, and applies its result under the same lock.
    pub(super) fn round_ended(&self, began: Instant, change: impl FnOnce(&mut RepairReport)) {
        let mut inner = self.inner.lock();
        inner.last_round_began = Some(began);
        change(&mut inner.report);
    }

    /// Records that fetching has begun or continues, with this rate limit in bytes per second.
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

    /// Resets the backlog at the start of a round to the estimated number of missing blobs and the
    /// number of surplus blobs.
    pub(super) fn set_backlog(&self, missing: u64, surplus: u64) {
        let mut inner = self.inner.lock();
        inner.unlisted = missing;
        let mean = inner.mean_size();
        let report = &mut inner.report;
        (report.lacking_blobs, report.lacking_bytes) = (0, 0);
        (report.surplus_blobs, report.surplus_bytes) = (surplus, surplus.saturating_mul(mean));
    }

    /// Replaces `estimated` blobs of the estimate with the blobs that lists have shown to be
    /// missing, given by their sizes.
    pub(super) fn listed(&self, estimated: u64, missing: impl Iterator<Item = u64>) {
        let mut inner = self.inner.lock();
        inner.unlisted = inner.unlisted.saturating_sub(estimated);
        let report = &mut inner.report;
        for size in missing {
            report.lacking_blobs += 1;
            report.lacking_bytes = report.lacking_bytes.saturating_add(size);
        }
    }

    pub(super) fn backlog(&self) -> Backlog {
        let inner = self.inner.lock();
        Backlog {
            unlisted: inner.unlisted,
            listed_blobs: inner.report.lacking_blobs,
            listed_bytes: inner.report.lacking_bytes,
        }
    }

    /// Returns to an earlier backlog, of whose estimate `fetched` blobs have arrived since.
    pub(super) fn restore_backlog(&self, earlier: Backlog, fetched: u64) {
        let mut inner = self.inner.lock();
        inner.unlisted = earlier.unlisted.saturating_sub(fetched);
        inner.report.lacking_blobs = earlier.listed_blobs;
        inner.report.lacking_bytes = earlier.listed_bytes;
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
        inner.drop_old_samples(now);
        match inner.recent.back_mut() {
            Some((at, sum)) if now - *at < SAMPLE_INTERVAL => *sum += bytes,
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
    /// Returns the mean size of the blobs seen in lists, or 0 before the first list.
    fn mean_size(&self) -> u64 {
        let (blobs, bytes) = self.observed;
        bytes / blobs.max(1)
    }

    /// Returns the transfer rate in bytes per second, or 0 while nothing is being fetched.
    ///
    /// A plain mean over the last ten seconds would include idle time. The first blob after a pause
    /// would then count as a tenth of its size per second, and an estimate of seconds would become
    /// one of hours.
    fn rate(&self, now: Instant) -> u64 {
        let Some((since, limit)) = self.fetching else {
            return 0;
        };
        let bytes: u64 = self.recent.iter().map(|(_, bytes)| bytes).sum();
        let time = (now - since).clamp(SAMPLE_INTERVAL, RATE_WINDOW);
        let rate = (bytes as f64 / time.as_secs_f64()) as u64;
        match limit {
            0 => rate,
            limit => rate.min(limit),
        }
    }

    fn drop_old_samples(&mut self, now: Instant) {
        while self
            .recent
            .front()
            .is_some_and(|(at, _)| now - *at > RATE_WINDOW)
        {
            self.recent.pop_front();
        }
    }
}
