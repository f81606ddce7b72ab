//! Cluster-wide `put`, which streams one blob to all its owners.
//!
//! Nothing is spooled: the tee passes each buffer to one writer per owner
//! ([`super::replica_writer`]). It waits while less than a quorum of owners keeps up. While a
//! quorum does keep up, it drops any owner that falls more than [`BEHIND_LIMIT`] behind.
//!
//! - Stragglers: they finish after the response, for up to [`FINISHING_DEADLINE`] and within a
//!   total budget of [`FINISHING_BYTES`]. Other copies are left to repair.
//! - On failure: an owner that cannot start, or that fails while everything sent so far is still
//!   buffered, is replaced by a fallback replica. Otherwise its copy is lost, and the upload fails
//!   if a quorum is no longer possible.
//! - On cancellation: dropping the upload aborts every writer, and the owners discard their staged
//!   data.
//!
//! [`FINISHING_BYTES`]: super::FINISHING_BYTES

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use tokio::{
    sync::mpsc,
    task::AbortHandle,
    time::{Instant, timeout},
};
use tracing::Instrument;
use weir_core::{
    Digest, Error,
    blob::{CheckedFrame, Put, REPLAY_BYTES, Upload},
    task::spawn,
    types::error::Mismatch,
};
use weir_metadata::placement::quorum_size::QuorumSize;

use super::{
    GatewayState, compression,
    framing::Framing,
    quorum::QuorumStatus,
    quorum_error::write_error,
    replica_writer::{
        Ack, Item, Phase, ReplayBuffer, Replica, ReplicaWriter, Replicas, ReplicasState,
    },
};

/// Maximum number of bytes queued for an owner that still counts as keeping up.
const KEEPING_UP_BYTES: usize = 2 << 20;
/// Maximum number of bytes queued for an owner while a quorum keeps up. The writers share their
/// buffers, so this also bounds the upload's memory.
const BEHIND_LIMIT: usize = 4 << 20;
/// Total time that an upload waits for owners that are more than `BEHIND_LIMIT` behind. Without it,
/// an fsync on one of three equally fast disks would cost a copy.
const BEHIND_TIMEOUT: Duration = Duration::from_millis(250);
/// How long to wait for the owners to report that they already have the blob, before accepting its
/// bytes.
const PRESENT_TIMEOUT: Duration = Duration::from_millis(500);
/// Deadline for owners that finish their copy after the upload has been acknowledged.
const FINISHING_DEADLINE: Duration = Duration::from_secs(60);

pub(super) async fn put(gateway: &Arc<GatewayState>, digest: Digest) -> Result<Put, Error> {
    let view = gateway.ready_view().await;
    if digest.is_empty_blob() || view.is_alone() {
        return gateway.local.put(digest).await;
    }
    let quorum_size = view.quorum_size(digest);
    let replicas = Replicas::new(Arc::clone(gateway), Arc::clone(&view), digest);
    let tee = Tee::start(gateway, Arc::new(replicas), digest, quorum_size);
    // The check is decided when a quorum has the blob, or when the pending owners can no longer
    // form one. After a timeout the upload proceeds, since uploading a present blob is harmless.
    let decided = tee
        .replicas
        .wait_for(|replicas| match tee.status(replicas) {
            QuorumStatus::Reached => Some(Ok(true)),
            QuorumStatus::Lost => Some(Err(tee.failure(replicas))),
            QuorumStatus::Open => {
                let present = tee.status_by(replicas, |replica| match replica.phase {
                    Phase::Durable => Ack::Yes,
                    Phase::Open => Ack::No,
                    Phase::Starting | Phase::Lost => Ack::Pending,
                });
                (present == QuorumStatus::Lost).then_some(Ok(false))
            }
        });
    match timeout(PRESENT_TIMEOUT, decided).await {
        Ok(Ok(true)) => {
            let is_missing = |replica: &&Replica| replica.phase == Phase::Open;
            for replica in tee.replicas.lock().copies.iter().filter(is_missing) {
                gateway.note_missing(replica.node, digest);
            }
            Ok(Put::Present)
        }
        Ok(Err(error)) => Err(error),
        Ok(Ok(false)) | Err(_) => Ok(Put::Upload(Box::new(tee))),
    }
}

/// An upload that sends each buffer to all owners.
struct Tee {
    gateway: Arc<GatewayState>,
    replicas: Arc<Replicas>,
    digest: Digest,
    quorum_size: QuorumSize,
    received: u64,
    framing: Framing,
    /// The queue of each writer, or `None` once its copy is lost or needs no more bytes.
    queues: Vec<Option<mpsc::UnboundedSender<Item>>>,
    tasks: Vec<tokio::task::JoinHandle<()>>,
    behind_timeout: Duration,
}

impl Tee {
    fn start(
        gateway: &Arc<GatewayState>,
        replicas: Arc<Replicas>,
        digest: Digest,
        quorum_size: QuorumSize,
    ) -> Self {
        let (nodes, epoch, is_compressing) = {
            let state = replicas.lock();
            let nodes: Vec<_> = state.copies.iter().map(|replica| replica.node).collect();
            (
                nodes,
                state.view.epoch(),
                compression::is_on(gateway, &state.view),
            )
        };
        let mut queues = Vec::with_capacity(nodes.len());
        let mut tasks = Vec::with_capacity(nodes.len());
        for (index, node) in nodes.into_iter().enumerate() {
            let (sender, queue) = mpsc::unbounded_channel();
            let writer = ReplicaWriter {
                gateway: Arc::clone(gateway),
                replicas: Arc::clone(&replicas),
                index,
                digest,
                node,
                epoch,
                queue,
                replay: ReplayBuffer::default(),
            };
            queues.push(Some(sender));
            let span = tracing::debug_span!("write_copy", owner = %node);
            tasks.push(spawn(writer.run().instrument(span)));
        }
        Self {
            gateway: Arc::clone(gateway),
            replicas,
            digest,
            quorum_size,
            received: 0,
            framing: Framing::new(digest.size, is_compressing),
            queues,
            tasks,
            behind_timeout: BEHIND_TIMEOUT,
        }
    }

    /// Returns whether the write has reached its quorum, can still reach it, or has failed.
    fn status(&self, replicas: &ReplicasState) -> QuorumStatus {
        self.status_by(replicas, |replica| match replica.phase {
            Phase::Durable => Ack::Yes,
            _ => Ack::Pending,
        })
    }

    /// Returns the quorum status that results from counting each replica as `ack` specifies.
    fn status_by(&self, replicas: &ReplicasState, ack: impl Fn(&Replica) -> Ack) -> QuorumStatus {
        let is_dead = |node| self.gateway.liveness.is_dead(node);
        replicas.status(self.quorum_size, is_dead, ack)
    }

    fn failure(&self, replicas: &ReplicasState) -> Error {
        if let Some(rejection) = &replicas.rejection {
            return rejection.clone();
        }
        let need = self.quorum_size.acks();
        let got = replicas.durable();
        // No owner can store the blob unless all its bytes have been sent.
        let is_sent = self.received == self.digest.size;
        let awaited = replicas
            .copies
            .iter()
            .filter(|copy| is_sent && copy.is_in_progress());
        write_error(need, got, awaited.count(), replicas.causes.clone())
    }

    /// Waits until a quorum of owners keeps up, which applies backpressure to the client.
    async fn wait_for_space(&self) -> Result<(), Error> {
        self.replicas
            .wait_for(|replicas| {
                let status = self.status_by(replicas, |replica| match replica.phase {
                    Phase::Durable => Ack::Yes,
                    _ if replica.queued <= KEEPING_UP_BYTES => Ack::Yes,
                    _ => Ack::Pending,
                });
                match status {
                    QuorumStatus::Reached => Some(Ok(())),
                    QuorumStatus::Lost => Some(Err(self.failure(replicas))),
                    QuorumStatus::Open => None,
                }
            })
            .await
    }

    /// Drops the owners that are too far behind, after briefly waiting for them to catch up.
    async fn drop_stragglers(&mut self) -> Result<(), Error> {
        let behind = |replicas: &ReplicasState| -> Vec<usize> {
            (0..)
                .zip(&replicas.copies)
                .filter(|(_, replica)| replica.is_in_progress() && replica.queued > BEHIND_LIMIT)
                .map(|(index, _)| index)
                .collect()
        };
        if behind(&self.replicas.lock()).is_empty() {
            return Ok(());
        }
        let since = Instant::now();
        let caught_up = self
            .replicas
            .wait_for(|replicas| behind(replicas).is_empty().then_some(()));
        let in_time = timeout(self.behind_timeout, caught_up).await.is_ok();
        self.behind_timeout = self.behind_timeout.saturating_sub(since.elapsed());
        if in_time {
            return Ok(());
        }
        // If another owner has failed meanwhile, the quorum needs a straggler.
        self.wait_for_space().await?;
        let stragglers = behind(&self.replicas.lock());
        for index in stragglers {
            self.queues[index] = None;
            self.tasks[index].abort();
            let node = self.replicas.lock().copies[index].node;
            let cause = format!("fell more than {BEHIND_LIMIT} bytes behind");
            tracing::debug!(%node, digest = ?self.digest, "dropping a replica that fell behind");
            self.gateway.latencies.failed(node);
            self.gateway.note_missing(node, self.digest);
            self.replicas
                .fail_over(index, Error::Unreachable { node, cause }, true);
        }
        Ok(())
    }

    fn send(&mut self, buffer: &CheckedFrame) {
        let mut replicas = self.replicas.lock();
        for (index, queue) in self.queues.iter_mut().enumerate() {
            let Some(sender) = queue else { continue };
            // Count the bytes first, because the writer may consume them before `send` returns.
            replicas.copies[index].queued += buffer.plain().len();
            if sender.send(Item::Buffer(buffer.clone())).is_err() {
                replicas.copies[index].queued = 0;
                *queue = None;
            }
        }
    }

    fn mismatch(&self, mismatch: Mismatch) -> Error {
        Error::Mismatch {
            digest: self.digest,
            mismatch,
        }
    }

    /// Lets the unfinished owners continue in the background, if the memory budget allows.
    /// Abandoned copies are reported to repair.
    fn finish_in_background(&mut self) {
        let tasks: Vec<_> = self
            .tasks
            .drain(..)
            .filter(|task| !task.is_finished())
            .collect();
        if tasks.is_empty() {
            return;
        }
        let aborts: Vec<AbortHandle> = tasks.iter().map(|task| task.abort_handle()).collect();
        let replicas = Arc::clone(&self.replicas);
        let leave_to_repair = move || {
            aborts.iter().for_each(AbortHandle::abort);
            replicas.note_unfinished();
        };
        let held = self.digest.size.min((BEHIND_LIMIT + REPLAY_BYTES) as u64) as u32;
        let Ok(permit) = Arc::clone(&self.gateway.finishing).try_acquire_many_owned(held) else {
            tracing::debug!(digest = ?self.digest, "too many unfinished uploads; leaving copies to repair");
            leave_to_repair();
            return;
        };
        spawn(async move {
            let _permit = permit;
            if timeout(FINISHING_DEADLINE, join_all(tasks)).await.is_err() {
                leave_to_repair();
            }
        });
    }
}

#[async_trait]
impl Upload for Tee {
    async fn write(&mut self, buffer: Bytes) -> Result<(), Error> {
        let received = self.received + buffer.len() as u64;
        if received > self.digest.size {
            return Err(self.mismatch(Mismatch::TooLong));
        }
        if buffer.is_empty() {
            return Ok(());
        }
        self.gateway.foreground.bump();
        let parts = self.framing.add(buffer).into_iter();
        let pieces = parts.map(|part| compression::compress_part(&self.gateway, part));
        for piece in try_join_all(pieces).await? {
            self.wait_for_space().await?;
            self.drop_stragglers().await?;
            self.send(&piece);
        }
        self.received = received;
        Ok(())
    }

    async fn commit(mut self: Box<Self>) -> Result<(), Error> {
        let got = self.received;
        if got < self.digest.size {
            return Err(self.mismatch(Mismatch::TooShort { got }));
        }
        for queue in self.queues.iter_mut().filter_map(Option::take) {
            // A writer that has exited has already recorded the reason.
            let _ = queue.send(Item::Commit);
        }
        let outcome = self
            .replicas
            .wait_for(|replicas| match self.status(replicas) {
                QuorumStatus::Reached => Some(Ok(())),
                QuorumStatus::Lost => Some(Err(self.failure(replicas))),
                QuorumStatus::Open => None,
            })
            .await;
        if outcome.is_ok() {
            self.finish_in_background();
        }
        outcome
    }
}

impl Drop for Tee {
    /// Aborts the writers that [`Tee::finish_in_background`] has not moved to the background.
    fn drop(&mut self) {
        self.tasks.iter().for_each(tokio::task::JoinHandle::abort);
    }
}
