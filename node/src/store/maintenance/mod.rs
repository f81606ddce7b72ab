//! Maintenance thread: frees space for waiting writes, removes empty segments, rewrites
//! those with purged blobs, writes checkpoints, and checks now and then that the volume is still there.

mod evictor;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use parking_lot::{Condvar, Mutex};
use tokio::sync::oneshot;
use weir_cluster::Error;

use self::evictor::Evictor;
use super::{core::Core, eviction, index::checkpoint, segments::queue};

/// Segments after which a checkpoint is written, so that opening scans at most
/// about so many.
const CHECKPOINT_SEGMENTS: u64 = 8;

/// A checkpoint is written after this many times its own size was appended:
/// at most a fifth of what is written are checkpoints.
const CHECKPOINT_SHARE: u64 = 4;

/// Bytes of renewed leases after which a checkpoint is written, or its own size
/// if that is more.
const LEASE_BYTES: u64 = 16 << 20;

/// Interval between two checks of an idle store: a volume that vanished, or has
/// space again, goes unnoticed for no longer.
const CHECK_EVERY: Duration = Duration::from_secs(5);

/// Requests to the maintenance thread.
#[derive(Default)]
pub(super) struct Maintenance {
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
    rewrites: Vec<(u32, oneshot::Sender<Result<(), Error>>)>,
}

/// Blobs that may go for a write that waits for space.
#[derive(Clone, Copy, Debug)]
pub(super) enum Room {
    /// Any that are neither in use nor kept: for uploads.
    Any,
    /// Those of them that were used before this store time: for a replica used then.
    UsedBefore(u32),
    /// Those of instances that are over their share: for uploads of one of these.
    OfShares,
}

struct SpaceRequest {
    bytes: u64,
    room: Room,
    answer: oneshot::Sender<Result<(), Error>>,
}

impl Maintenance {
    /// Waits until `bytes` were free, if they can be.
    pub(super) async fn free_space(&self, bytes: u64, room: Room) -> Result<(), Error> {
        let (answer, answered) = oneshot::channel();
        {
            let mut requests = self.requests.lock();
            if requests.stopped {
                return Err(queue::stopped());
            }
            requests.waiting.push(SpaceRequest {
                bytes,
                room,
                answer,
            });
            self.changed.notify_one();
        }
        answered.await.map_err(|_| queue::stopped())?
    }

    /// Has a sealed segment rewritten; blocks until it is gone. On this thread that cannot race
    /// with an eviction or a checkpoint.
    pub(super) fn rewrite_segment(&self, number: u32) -> Result<(), Error> {
        let (answer, answered) = oneshot::channel();
        {
            let mut requests = self.requests.lock();
            if requests.stopped {
                return Err(queue::stopped());
            }
            requests.rewrites.push((number, answer));
            requests.due = true;
            self.changed.notify_one();
        }
        answered.blocking_recv().map_err(|_| queue::stopped())?
    }

    /// Reports a new segment.
    pub(super) fn segment_began(&self) {
        let mut requests = self.requests.lock();
        requests.segments_begun += 1;
        requests.due = true;
        self.changed.notify_one();
    }

    /// Reports a new file.
    pub(super) fn file_added(&self) {
        self.requests.lock().due = true;
        self.changed.notify_one();
    }

    /// Reports segments that blobs were dropped from.
    pub(super) fn dropped(&self, segments: &[u32]) {
        if segments.is_empty() {
            return;
        }
        let mut requests = self.requests.lock();
        requests.dropped.extend(segments);
        requests.due = true;
        self.changed.notify_one();
    }

    pub(super) fn stop(&self) {
        let mut requests = self.requests.lock();
        requests.stopped = true;
        requests.waiting.clear();
        requests.rewrites.clear();
        self.changed.notify_one();
    }

    /// Waits for work, at most [`CHECK_EVERY`]; `None` at the end.
    fn take(&self) -> Option<Vec<SpaceRequest>> {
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

    fn checkpoint_due(&self, core: &Core) -> bool {
        let size = checkpoint::size(&core.index);
        let leases = size.max(LEASE_BYTES);
        if core.leases.checkpoint_due(core.clock.now(), leases) {
            self.requests.lock().segments_begun = 0;
            return true;
        }
        let every = CHECKPOINT_SEGMENTS.max(size * CHECKPOINT_SHARE / core.config.segment_bytes);
        let mut requests = self.requests.lock();
        let due = requests.segments_begun >= every;
        if due {
            requests.segments_begun = 0;
        }
        due
    }
}

/// Runs until it is stopped.
pub(super) fn run(core: &Arc<Core>) {
    let mut evictor = Evictor::new(core);
    let mut written_at = 0;
    while let Some(waiting) = core.maintenance.take() {
        // This fences a volume that has gone; the steps below notice it.
        let _ = core.volume.check_root();
        core.refresh_limit();
        // Sorts new candidates in, also while nothing has to be evicted.
        drop(core.candidates.order(core));
        remove_emptied(core);
        for SpaceRequest {
            bytes,
            room,
            answer,
        } in waiting
        {
            // The writer may have gone.
            let _ = answer.send(match room {
                Room::Any => evictor.free_for_upload(bytes),
                Room::UsedBefore(last_use) => evictor.free_for_replica(bytes, last_use),
                Room::OfShares => evictor.free_of_shares(bytes),
            });
        }
        let rewrites = std::mem::take(&mut core.maintenance.requests.lock().rewrites);
        for (number, answer) in rewrites {
            let _ = answer.send(eviction::rewrite_segment(core, number));
        }
        if evictor.free_ahead() {
            core.maintenance.requests.lock().due = true;
        }
        if core.volume.fenced().is_none() {
            // At most one write a second.
            let now = core.clock.now();
            if std::mem::replace(&mut written_at, now) < now {
                core.write_queued_leases();
            }
            if core.maintenance.checkpoint_due(core) {
                write_checkpoint(core);
            }
        }
    }
}

fn remove_emptied(core: &Arc<Core>) {
    let dropped = std::mem::take(&mut core.maintenance.requests.lock().dropped);
    if dropped.is_empty() {
        return;
    }
    // A failure has fenced the volume and was logged there.
    if let Ok(growing) = eviction::remove_emptied(core, &dropped) {
        core.maintenance.requests.lock().dropped.extend(growing);
    }
}

/// Writes a checkpoint of all that is durable now.
pub(super) fn write_checkpoint(core: &Core) {
    let _only = core.checkpointing.lock();
    let (answer, answered) = oneshot::channel();
    core.queue.push(queue::Job::DurablePosition { answer });
    // Without a durable position there is no checkpoint; the reason was logged
    // where it arose.
    let Ok(Ok(position)) = answered.blocking_recv() else {
        return;
    };
    if let Err(error) = checkpoint::write(core, position) {
        tracing::warn!(%error, "no checkpoint was written");
    }
}
