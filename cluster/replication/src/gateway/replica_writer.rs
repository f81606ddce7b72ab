//! The replica writer, which sends one copy of an upload to one node.
//!
//! ```text
//!   Tee ─ bytes ─► queue ─► writer ─► upload on owner 1
//!        ├───────► queue ─► writer ─► upload on owner 2
//!        └───────► queue ─► writer ─► (owner 3 down) fallback replica
//!                             │
//!                          Replicas: progress of each copy
//! ```
//!
//! A writer tries its owner first, and then fallback replicas. It can switch to another node for as
//! long as everything it has sent is still buffered. The buffers hold its queue and the first
//! [`REPLAY_BYTES`] of the blob, and are shared with the other writers rather than copied.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, mpsc};
use weir_core::{
    Digest, Epoch, Error, NodeId,
    blob::{CheckedFrame, Put, REPLAY_BYTES, Upload},
};
use weir_metadata::placement::{quorum_size::QuorumSize, view::View};

use super::{
    EpochRetry, GatewayState,
    candidates::{first_writers, next_writer},
    quorum::{Awaited, Quorum, QuorumStatus},
    quorum_error::is_cluster_full,
};

/// How a replica is counted towards a quorum.
pub(super) enum Ack {
    Yes,
    /// The node does not have the blob, but is ready to accept it.
    No,
    /// The node's response is pending.
    Pending,
}

/// The progress of all replicas of one upload. The writers update it, and the tee reads it.
pub(super) struct Replicas {
    gateway: Arc<GatewayState>,
    digest: Digest,
    // A blocking mutex: held for short synchronous sections, never across an await.
    state: Mutex<ReplicasState>,
    changed: Notify,
}

pub(super) struct ReplicasState {
    pub(super) view: Arc<View>,
    pub(super) copies: Vec<Replica>,
    tried: Vec<NodeId>,
    /// Errors of the nodes that failed.
    pub(super) causes: Vec<(NodeId, Error)>,
    /// The error from an owner that found that the bytes do not match the digest.
    pub(super) rejection: Option<Error>,
}

/// The progress of one copy of an upload.
#[derive(Clone, Copy)]
pub(super) struct Replica {
    pub(super) node: NodeId,
    pub(super) phase: Phase,
    /// Number of bytes passed to the writer that its node has not accepted yet.
    pub(super) queued: usize,
}

impl Replica {
    /// Returns `true` while the copy is neither durable nor lost.
    pub(super) fn is_in_progress(&self) -> bool {
        matches!(self.phase, Phase::Starting | Phase::Open)
    }
}

/// The stage that one copy of an upload has reached.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Phase {
    /// The upload was requested, and the node has not responded yet.
    Starting,
    /// The node is accepting bytes.
    Open,
    /// The node has stored the blob durably.
    Durable,
    /// The copy has failed, and no other node can take it over.
    Lost,
}

/// A message from the tee to a replica writer.
pub(super) enum Item {
    Buffer(CheckedFrame),
    Commit,
}

impl Replicas {
    /// Plans one copy on each owner, substituting a fallback replica for each dead owner.
    pub(super) fn new(gateway: Arc<GatewayState>, view: Arc<View>, digest: Digest) -> Self {
        let is_dead = |node| gateway.liveness.is_dead(node);
        let writers = first_writers(&view, digest, is_dead);
        let copies = writers.iter().map(|node| Replica {
            node: *node,
            phase: Phase::Starting,
            queued: 0,
        });
        Self {
            gateway,
            digest,
            state: Mutex::new(ReplicasState {
                copies: copies.collect(),
                view,
                tried: writers,
                causes: Vec::new(),
                rejection: None,
            }),
            changed: Notify::new(),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, ReplicasState> {
        self.state.lock()
    }

    /// Updates the progress of one copy, and wakes the tee.
    pub(super) fn update(&self, index: usize, change: impl FnOnce(&mut Replica)) {
        change(&mut self.lock().copies[index]);
        self.changed.notify_waiters();
    }

    /// Calls `check` after each change until it returns `Some`, and returns that value.
    pub(super) async fn wait_for<T>(
        &self,
        mut check: impl FnMut(&ReplicasState) -> Option<T>,
    ) -> T {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            // Register for notifications before checking, so that no change is missed.
            changed.as_mut().enable();
            if let Some(found) = check(&self.lock()) {
                return found;
            }
            changed.await;
        }
    }

    /// Records that a copy's node has failed, and chooses the next node for it. With `give_up`, the
    /// copy is marked as lost instead.
    pub(super) fn fail_over(&self, index: usize, error: Error, give_up: bool) -> Option<NodeId> {
        let next = {
            let mut state = self.lock();
            let state = &mut *state;
            let node = state.copies[index].node;
            if !error.is_about_the_node() {
                state.rejection.get_or_insert(error.clone());
            }
            state.causes.push((node, error));
            let alive: Vec<_> = (0..)
                .zip(&state.copies)
                .filter(|(number, other)| *number != index && other.phase != Phase::Lost)
                .map(|(_, other)| other.node)
                .collect();
            let is_dead = |node| self.gateway.liveness.is_dead(node);
            let next = (!give_up && !is_cluster_full(&state.causes))
                .then(|| next_writer(&state.view, self.digest, &state.tried, &alive, is_dead))
                .flatten();
            let replica = &mut state.copies[index];
            match next {
                Some(node) => {
                    state.tried.push(node);
                    replica.node = node;
                    replica.phase = Phase::Starting;
                }
                None => replica.phase = Phase::Lost,
            }
            next
        };
        self.changed.notify_waiters();
        next
    }

    /// Reports every unfinished copy to repair.
    pub(super) fn note_unfinished(&self) {
        let state = self.lock();
        for replica in state
            .copies
            .iter()
            .filter(|replica| replica.is_in_progress())
        {
            self.gateway.note_missing(replica.node, self.digest);
        }
    }

    /// Switches to `newer` if its epoch is later than that of the current view.
    fn update_view(&self, newer: Arc<View>) {
        let mut state = self.lock();
        if newer.epoch() > state.view.epoch() {
            state.view = newer;
        }
    }
}

impl ReplicasState {
    /// Returns the quorum status that results from counting each copy as `ack` specifies. Lost
    /// copies are ignored.
    pub(super) fn status(
        &self,
        size: QuorumSize,
        is_dead: impl Fn(NodeId) -> bool,
        ack: impl Fn(&Replica) -> Ack,
    ) -> QuorumStatus {
        let mut quorum = Quorum::new(size);
        let mut awaited = Vec::with_capacity(self.copies.len());
        for replica in self
            .copies
            .iter()
            .filter(|replica| replica.phase != Phase::Lost)
        {
            let zone = self.view.zone_number(replica.node);
            match ack(replica) {
                Ack::Yes => quorum.ack(zone),
                Ack::No => quorum.lacks(zone),
                Ack::Pending => awaited.push(Awaited {
                    zone,
                    dead: is_dead(replica.node),
                }),
            }
        }
        quorum.status(awaited.into_iter())
    }

    /// Returns the number of durable copies.
    pub(super) fn durable(&self) -> usize {
        let durable = |replica: &&Replica| replica.phase == Phase::Durable;
        self.copies.iter().filter(durable).count()
    }
}

/// The task that writes one replica of an upload.
pub(super) struct ReplicaWriter {
    pub(super) gateway: Arc<GatewayState>,
    pub(super) replicas: Arc<Replicas>,
    pub(super) index: usize,
    pub(super) digest: Digest,
    pub(super) node: NodeId,
    pub(super) epoch: Epoch,
    /// Messages from the tee, which bounds this queue by checking `queued` before it sends.
    pub(super) queue: mpsc::UnboundedReceiver<Item>,
    pub(super) replay: ReplayBuffer,
}

/// The buffers already sent to a node, retained so that they can be resent to another node.
#[derive(Default)]
pub(super) struct ReplayBuffer {
    /// All sent buffers, or none once their total size exceeds [`REPLAY_BYTES`].
    buffers: Vec<CheckedFrame>,
    bytes: usize,
    committed: bool,
}

impl ReplayBuffer {
    fn keep(&mut self, buffer: CheckedFrame) {
        self.bytes += buffer.plain().len();
        if self.is_complete() {
            self.buffers.push(buffer);
        } else {
            self.buffers = Vec::new();
        }
    }

    fn is_complete(&self) -> bool {
        self.bytes <= REPLAY_BYTES
    }
}

/// The reason why an attempt on one node ended without a durable copy.
enum Stop {
    /// The upload was dropped, which closed the tee's queue.
    Aborted,
    Failed(Error),
}

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

impl ReplicaWriter {
    /// Writes the copy until it is durable, lost or aborted.
    pub(super) async fn run(mut self) {
        let mut retry = EpochRetry::default();
        loop {
            let error = match self.attempt().await {
                Ok(()) => {
                    self.replicas
                        .update(self.index, |replica| replica.phase = Phase::Durable);
                    return;
                }
                Err(Stop::Aborted) => return,
                Err(Stop::Failed(error)) => error,
            };
            if let Error::StaleEpoch { ours, .. } = error
                && self.replay.is_complete()
                && let Some(newer) = retry.next_view(&self.gateway.view, ours).await
            {
                self.epoch = newer.epoch();
                let still_owner = newer.owns(self.node, self.digest);
                self.replicas.update_view(newer);
                if still_owner {
                    continue;
                }
            }
            tracing::debug!(node = %self.node, digest = ?self.digest, %error, "replica write failed");
            if error.is_about_the_node() {
                self.gateway.latencies.failed(self.node);
                self.gateway.note_missing(self.node, self.digest);
            }
            let give_up = !error.is_about_the_node() || !self.replay.is_complete();
            match self.replicas.fail_over(self.index, error, give_up) {
                Some(next) => self.node = next,
                None => return,
            }
        }
    }

    /// Writes the copy to the current node.
    async fn attempt(&mut self) -> Result<(), Stop> {
        let store = self.gateway.store(self.node, self.epoch);
        let begun = self.gateway.call_node(self.node, store.put(self.digest));
        let Put::Upload(mut upload) = begun.await? else {
            return Ok(());
        };
        self.replicas
            .update(self.index, |replica| replica.phase = Phase::Open);
        for buffer in &self.replay.buffers {
            self.send(&mut *upload, buffer.clone()).await?;
        }
        while !self.replay.committed {
            match self.queue.recv().await {
                Some(Item::Buffer(buffer)) => {
                    self.replay.keep(buffer.clone());
                    self.write(&mut *upload, buffer).await?;
                }
                Some(Item::Commit) => self.replay.committed = true,
                None => return Err(Stop::Aborted),
            }
        }
        let commit = upload.commit();
        Ok(self.gateway.call_node(self.node, commit).await?)
    }

    async fn send(&self, upload: &mut dyn Upload, buffer: CheckedFrame) -> Result<(), Error> {
        self.gateway
            .call_node(self.node, upload.write_frame(buffer))
            .await
    }

    /// Sends a buffer from the queue to the node, and deducts it from the queued bytes.
    async fn write(&self, upload: &mut dyn Upload, buffer: CheckedFrame) -> Result<(), Error> {
        let len = buffer.plain().len();
        let written = self.send(upload, buffer).await;
        self.replicas.update(self.index, |replica| {
            replica.queued = replica.queued.saturating_sub(len)
        });
        written
    }
}
