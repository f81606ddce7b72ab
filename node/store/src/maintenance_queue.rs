//! Requests to the [maintenance thread](crate::maintenance) from the parts below it.

use std::{collections::BTreeSet, time::Duration};

use parking_lot::{Condvar, Mutex};
use tokio::sync::oneshot;
use weir_core::Error;

use crate::{error::closed, headroom::Resource};

/// Interval between two checks of an idle store: a volume that vanished, or has
/// space again, goes unnoticed for no longer.
const CHECK_EVERY: Duration = Duration::from_secs(5);

/// Requests to the maintenance thread.
#[derive(Default)]
pub(crate) struct MaintenanceQueue {
    // A blocking mutex: held to leave and take requests, never across an await.
    requests: Mutex<Requests>,
    changed: Condvar,
}

#[derive(Default)]
struct Requests {
    stopped: bool,
    due: bool,
    segments_begun: u64,
    /// Segments that blobs were dropped from.
    dropped: BTreeSet<u32>,
    /// Writes that wait for space; as many as may be submitted or uploaded at once.
    waiting: Vec<SpaceRequest>,
    /// Segments to rewrite; one for each erasure under way.
    rewrites: Vec<RewriteRequest>,
}

/// A segment to rewrite, and the channel for the result.
type RewriteRequest = (u32, oneshot::Sender<Result<(), Error>>);

/// The blobs that may be evicted for a write that waits for free space.
#[derive(Clone, Copy, Debug)]
pub(crate) enum EvictionScope {
    /// Any that are neither in use nor kept: for uploads.
    Any,
    /// Those of them that were used before this store time: for a replica used then.
    UsedBefore(u32),
    /// Those of instances that are over their share: for uploads of one of these.
    OverShare,
    /// Any whose eviction frees this resource. The amount is a number of blobs.
    Resource(Resource),
}

/// A write that waits for free space.
pub(crate) struct SpaceRequest {
    pub(crate) bytes: u64,
    pub(crate) scope: EvictionScope,
    pub(crate) answer: oneshot::Sender<Result<(), Error>>,
}

impl MaintenanceQueue {
    /// Waits until `bytes` were free, if they can be.
    pub(crate) async fn free_space(&self, bytes: u64, scope: EvictionScope) -> Result<(), Error> {
        let (answer, answered) = oneshot::channel();
        {
            let mut requests = self.requests.lock();
            if requests.stopped {
                return Err(closed());
            }
            requests.waiting.push(SpaceRequest {
                bytes,
                scope,
                answer,
            });
            self.changed.notify_one();
        }
        answered.await.map_err(|_| closed())?
    }

    /// Has a sealed segment rewritten; blocks until it is gone. On this thread that cannot race
    /// with an eviction or a checkpoint.
    pub(crate) fn rewrite_segment(&self, number: u32) -> Result<(), Error> {
        let (response, answered) = oneshot::channel();
        {
            let mut requests = self.requests.lock();
            if requests.stopped {
                return Err(closed());
            }
            requests.rewrites.push((number, response));
            requests.due = true;
            self.changed.notify_one();
        }
        answered.blocking_recv().map_err(|_| closed())?
    }

    /// Reports a new segment.
    pub(crate) fn segment_began(&self) {
        let mut requests = self.requests.lock();
        requests.segments_begun += 1;
        requests.due = true;
        self.changed.notify_one();
    }

    /// Requests another round of maintenance, for example after a new file.
    pub(crate) fn wake(&self) {
        self.requests.lock().due = true;
        self.changed.notify_one();
    }

    /// Reports segments that blobs were dropped from.
    pub(crate) fn dropped(&self, segments: &[u32]) {
        if segments.is_empty() {
            return;
        }
        let mut requests = self.requests.lock();
        requests.dropped.extend(segments);
        requests.due = true;
        self.changed.notify_one();
    }

    pub(crate) fn stop(&self) {
        let mut requests = self.requests.lock();
        requests.stopped = true;
        requests.waiting.clear();
        requests.rewrites.clear();
        self.changed.notify_one();
    }

    /// Waits for work, at most [`CHECK_EVERY`]; `None` at the end.
    pub(crate) fn take(&self) -> Option<Vec<SpaceRequest>> {
        let mut requests = self.requests.lock();
        loop {
            if requests.stopped {
                return None;
            }
            if requests.due || !requests.waiting.is_empty() {
                requests.due = false;
                return Some(std::mem::take(&mut requests.waiting));
            }
            let waited = self.changed.wait_for(&mut requests, CHECK_EVERY);
            requests.due |= waited.timed_out();
        }
    }

    pub(crate) fn take_rewrites(&self) -> Vec<RewriteRequest> {
        std::mem::take(&mut self.requests.lock().rewrites)
    }

    /// Takes the segments that blobs were dropped from.
    pub(crate) fn take_dropped(&self) -> BTreeSet<u32> {
        std::mem::take(&mut self.requests.lock().dropped)
    }

    /// Returns segments from [`Self::take_dropped`] for a later round, without requesting one.
    pub(crate) fn defer_dropped(&self, segments: Vec<u32>) {
        self.requests.lock().dropped.extend(segments);
    }

    /// Resets the count of new segments and returns `true` if it has reached `least`.
    pub(crate) fn take_segments_begun(&self, least: u64) -> bool {
        let mut requests = self.requests.lock();
        let is_reached = requests.segments_begun >= least;
        if is_reached {
            requests.segments_begun = 0;
        }
        is_reached
    }
}
