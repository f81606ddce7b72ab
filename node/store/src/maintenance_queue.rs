//! Requests to the [maintenance thread](crate::maintenance) from the parts below it.

use std::{collections::BTreeSet, time::Duration};

use parking_lot::{Condvar, Mutex};
use tokio::sync::oneshot;
use weir_core::Error;

use crate::{error::closed, headroom::Resource};

/// The interval between maintenance rounds in an idle store. It bounds the time to notice that the
/// volume has vanished or has free space again.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The queue of requests to the maintenance thread.
#[derive(Default)]
pub(crate) struct MaintenanceQueue {
    // A blocking mutex, held only to add or take requests and never across an await.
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
    /// The writes that are waiting for space. Their number is bounded by the limits on concurrent
    /// uploads.
    waiting: Vec<SpaceRequest>,
    /// The segments to rewrite, at most one for each erasure in progress.
    rewrites: Vec<RewriteRequest>,
}

/// A segment to rewrite, and the channel for the result.
type RewriteRequest = (u32, oneshot::Sender<Result<(), Error>>);

/// The blobs that may be evicted for a write that waits for free space.
#[derive(Clone, Copy, Debug)]
pub(crate) enum EvictionScope {
    /// Any blob that is neither leased nor retained. Used for uploads.
    Any,
    /// Unprotected blobs that were last used before this store time. Used for a replica with that
    /// last use.
    UsedBefore(u32),
    /// Blobs of instances that are over their share. Used for uploads of such an instance.
    OverShare,
    /// Any blob whose eviction frees this resource. The requested amount is a number of blobs, not
    /// bytes.
    Resource(Resource),
}

/// A write that waits for free space.
pub(crate) struct SpaceRequest {
    pub(crate) bytes: u64,
    pub(crate) scope: EvictionScope,
    pub(crate) response: oneshot::Sender<Result<(), Error>>,
}

impl MaintenanceQueue {
    /// Requests an eviction that frees `bytes`, and waits for the result. Another write may take
    /// the freed space first.
    pub(crate) async fn free_space(&self, bytes: u64, scope: EvictionScope) -> Result<(), Error> {
        let (response, receiver) = oneshot::channel();
        {
            let mut requests = self.requests.lock();
            if requests.stopped {
                return Err(closed());
            }
            requests.waiting.push(SpaceRequest {
                bytes,
                scope,
                response,
            });
            self.changed.notify_one();
        }
        receiver.await.map_err(|_| closed())?
    }

    /// Rewrites a sealed segment on the maintenance thread, where it cannot race with an eviction.
    /// Blocks until the old segment is deleted.
    pub(crate) fn rewrite_segment(&self, number: u32) -> Result<(), Error> {
        let (response, receiver) = oneshot::channel();
        {
            let mut requests = self.requests.lock();
            if requests.stopped {
                return Err(closed());
            }
            requests.rewrites.push((number, response));
            requests.due = true;
            self.changed.notify_one();
        }
        receiver.blocking_recv().map_err(|_| closed())?
    }

    /// Notifies the maintenance thread that a new segment was created.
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

    /// Notifies the maintenance thread that blobs were dropped from these segments.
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

    /// Waits up to [`CHECK_INTERVAL`] for work, and returns the waiting space requests. Returns `None`
    /// once the queue is stopped.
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
            let waited = self.changed.wait_for(&mut requests, CHECK_INTERVAL);
            requests.due |= waited.timed_out();
        }
    }

    pub(crate) fn take_rewrites(&self) -> Vec<RewriteRequest> {
        std::mem::take(&mut self.requests.lock().rewrites)
    }

    /// Returns and clears the set of segments that blobs were dropped from.
    pub(crate) fn take_dropped(&self) -> BTreeSet<u32> {
        std::mem::take(&mut self.requests.lock().dropped)
    }

    /// Puts back segments from [`Self::take_dropped`] for a later round, without triggering one.
    pub(crate) fn defer_dropped(&self, segments: Vec<u32>) {
        self.requests.lock().dropped.extend(segments);
    }

    /// Returns `true` and resets the count if at least `min_count` segments were created since the last
    /// reset.
    pub(crate) fn take_segments_begun(&self, min_count: u64) -> bool {
        let mut requests = self.requests.lock();
        let is_reached = requests.segments_begun >= min_count;
        if is_reached {
            requests.segments_begun = 0;
        }
        is_reached
    }
}
