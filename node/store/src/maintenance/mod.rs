//! Maintenance thread: frees space for waiting writes, removes empty segments, rewrites those with
//! purged blobs, starts checkpoints, and periodically checks that the volume is still mounted.

mod evictor;
#[cfg(test)]
mod tests;

use std::{
    sync::Arc,
    thread::{self, JoinHandle},
};

use weir_core::background::Task;

pub(crate) use self::evictor::Evictor;
use crate::{
    checkpoint::Checkpointer,
    clock::Clock,
    eviction::{candidates::CandidateList, removal::Remover},
    index::Index,
    leases::Leases,
    maintenance_queue::{EvictionScope, MaintenanceQueue},
    read::decoded::DecodedCache,
    segments::queue::Queue,
    uptime::Uptime,
    volume::Volume,
};

/// Minimum number of new segments between two checkpoints. Opening the store scans only the
/// segments written since the last one.
const CHECKPOINT_SEGMENTS: u64 = 8;

/// A checkpoint is written only after this many times its own size has been appended, so
/// checkpoints are at most a fifth of all writes.
const CHECKPOINT_SHARE: u64 = 4;

/// The growth of the lease journal, in bytes, that triggers a checkpoint. If a quarter of the
/// checkpoint is larger, that is the threshold instead. Opening the store replays the journal.
const LEASE_BYTES: u64 = 16 << 20;

/// State of the maintenance thread.
pub(crate) struct Maintenance {
    pub(crate) segment_bytes: u64,
    pub(crate) requests: Arc<MaintenanceQueue>,
    pub(crate) volume: Arc<Volume>,
    pub(crate) clock: Arc<Clock>,
    pub(crate) index: Arc<Index>,
    pub(crate) queue: Arc<Queue>,
    pub(crate) leases: Arc<Leases>,
    pub(crate) checkpointer: Arc<Checkpointer>,
    pub(crate) candidates: Arc<CandidateList>,
    pub(crate) remover: Arc<Remover>,
    pub(crate) uptime: Arc<Uptime>,
    pub(crate) decoded: Arc<DecodedCache>,
    pub(crate) evictor: Evictor,
}

impl Maintenance {
    /// Runs the maintenance loop until the request queue is stopped.
    pub(crate) fn run(mut self) {
        let task = Task::new("eviction");
        let mut written_at = 0;
        let mut checkpoint: Option<JoinHandle<()>> = None;
        while let Some(waiting) = self.requests.take() {
            let run = task.begin();
            // This fences the volume if its directory is gone, which the steps below then notice.
            let _ = self.volume.check_root();
            self.volume.refresh_limit(self.index.checkpoint_len());
            // Insert new candidates into the order, even while nothing has to be evicted.
            drop(self.candidates.order());
            self.remove_emptied();
            self.decoded.trim();
            for request in waiting {
                let bytes = request.bytes;
                let evictor = &mut self.evictor;
                // The writer may have been cancelled.
                let _ = request.response.send(match request.scope {
                    EvictionScope::Any => evictor.free_for_upload(bytes),
                    EvictionScope::UsedBefore(last_use) => {
                        evictor.free_for_replica(bytes, last_use)
                    }
                    EvictionScope::OverShare => evictor.free_from_shares(bytes),
                    EvictionScope::Resource(resource) => evictor.free_resource(resource, bytes),
                });
            }
            for (number, reply) in self.requests.take_rewrites() {
                let _ = reply.send(self.remover.rewrite_segment(number));
            }
            if self.evictor.free_ahead() | self.evictor.free_resources_ahead() {
                self.requests.wake();
            }
            if self.volume.fenced().is_none() {
                // At most one write per second.
                let now = self.clock.now();
                if std::mem::replace(&mut written_at, now) < now {
                    self.leases.write_queued();
                }
                let is_writing = checkpoint.as_ref().is_some_and(|task| !task.is_finished());
                if !is_writing && self.is_checkpoint_due() {
                    checkpoint = self.start_checkpoint();
                }
            }
            run.end(self.volume.fenced());
        }
        // The checkpoint gives up, because the store is closed. A panic was reported already.
        let _ = checkpoint.map(JoinHandle::join);
    }

    /// Writes a checkpoint on a new thread, because uploads may be waiting for this one.
    fn start_checkpoint(&self) -> Option<JoinHandle<()>> {
        let checkpointer = self.checkpointer.clone();
        let queue = self.queue.clone();
        let remover = self.remover.clone();
        let volume = self.volume.clone();
        let uptime = self.uptime.clone();
        let write = move || {
            let write = || checkpointer.write_current(&queue, &remover.emptying);
            if let Err(error) = uptime.with_checkpoint(write)
                && !volume.is_closed()
            {
                tracing::warn!(%error, "cannot write a checkpoint of the index");
            }
        };
        let started = thread::Builder::new()
            .name("store-index".into())
            .spawn(write);
        started
            .inspect_err(|error| tracing::warn!(%error, "cannot start a checkpoint of the index"))
            .ok()
    }

    fn remove_emptied(&self) {
        let mut dropped = self.requests.take_dropped();
        dropped.extend(self.index.take_superseded());
        if dropped.is_empty() {
            return;
        }
        // A failure has fenced the volume and was logged there.
        if let Ok(active) = self.remover.remove_emptied(&dropped) {
            dropped
                .iter()
                .for_each(|number| self.candidates.reconsider(*number));
            self.requests.defer_dropped(active);
        }
    }

    fn is_checkpoint_due(&self) -> bool {
        let len = self.index.checkpoint_len();
        let is_urgent = self
            .leases
            .checkpoint_due(self.clock.now(), LEASE_BYTES.max(len / 4))
            || self.checkpointer.is_due_for_damage();
        let segments = if is_urgent {
            0
        } else {
            CHECKPOINT_SEGMENTS.max(len * CHECKPOINT_SHARE / self.segment_bytes)
        };
        self.requests.take_segments_begun(segments)
    }
}
