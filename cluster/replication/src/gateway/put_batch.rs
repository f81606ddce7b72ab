//! Cluster-wide `put_batch`, which sends small blobs in one message per owner and returns a result
//! for each blob.
//!
//! - Stragglers: they finish after the response, including any fallback replicas for them.
//! - On failure: blobs that a node did not store are sent to their next candidates, again in one
//!   message per node.
//! - On cancellation: the batch continues, and stored blobs are not removed.
//!
//! The bytes in flight to one node are limited ([`IN_FLIGHT_BYTES`]). A slow node therefore costs
//! copies, which repair restores, but never memory or time. Above the limit, a message waits for as
//! long as its caller does, since the caller holds the bytes anyway.

use std::{collections::BTreeMap, mem, sync::Arc, time::Duration};

use tokio::{
    sync::{OwnedSemaphorePermit, oneshot, watch},
    time::{sleep, timeout},
};
use tracing::Instrument;
use weir_core::{
    Digest, Error, NodeId,
    blob::{Lease, Verified, batch_outcome},
    memory,
    task::spawn,
};
use weir_metadata::placement::view::View;

use super::{
    Calls, EpochRetry, GatewayState, MESSAGE_BYTES,
    candidates::{first_writers, next_writer},
    compression,
    liveness::Liveness,
    quorum::{Awaited, Quorum, QuorumStatus},
    quorum_error::{is_cluster_full, is_write_rejected, write_error},
};
use crate::peer::deadline::STEP_DEADLINE;

/// Bytes counted for each blob in addition to its contents, for its digest, framing and
/// bookkeeping.
const BLOB_OVERHEAD: u64 = 64;

/// Maximum number of bytes in flight to one node, over all batches. That is half a second on a
/// gigabit link.
pub(super) const IN_FLIGHT_BYTES: usize = 64 << 20;
/// How long a message waits for space within `IN_FLIGHT_BYTES` if no caller is waiting for it.
const IN_FLIGHT_TIMEOUT: Duration = Duration::from_millis(200);

/// Returns [`IN_FLIGHT_BYTES`] scaled to the memory limit, but at least the size of one message.
pub(super) fn in_flight_bytes() -> usize {
    memory::scaled(IN_FLIGHT_BYTES).max(MESSAGE_BYTES as usize)
}

pub(super) async fn put_batch(
    gateway: &Arc<GatewayState>,
    mut blobs: Vec<Verified>,
    lease: Lease,
) -> Vec<Result<(), Error>> {
    let view = gateway.ready_view().await;
    let count = blobs.len();
    if compression::is_on(gateway, &view) {
        blobs = match compression::compress_blobs(gateway, blobs).await {
            Ok(blobs) => blobs,
            Err(error) => return vec![Err(error); count],
        };
    }
    if view.is_alone() {
        return gateway.local.put_leased(blobs, lease).await;
    }
    let (decided, response) = oneshot::channel();
    let (_waiting, caller) = watch::channel(());
    let write = |blob| Write::new(&view, blob, &gateway.liveness);
    let writes = blobs.iter().map(write).collect();
    let batch = Batch {
        gateway: Arc::clone(gateway),
        view,
        blobs,
        lease,
        writes,
        undecided: 0,
        calls: Calls::new(),
        caller,
    };
    spawn(batch.run(decided).in_current_span());
    let lost = |_| {
        vec![
            Err(Error::Internal(
                "a batch write ended without a result".into()
            ));
            count
        ]
    };
    response.await.unwrap_or_else(lost)
}

/// The indices of the blobs to send to each node.
type Plan = BTreeMap<NodeId, Vec<u32>>;

/// A node's response to one batch message.
struct NodeResponse {
    node: NodeId,
    blobs: Vec<u32>,
    outcome: Result<Vec<Result<(), Error>>, Error>,
}

/// The state of the write of one blob in a batch.
struct Write {
    quorum: Quorum,
    tried: Vec<NodeId>,
    /// The tried nodes that have stored the blob or may still do so.
    alive: Vec<NodeId>,
    open: Vec<NodeId>,
    causes: Vec<(NodeId, Error)>,
    rejection: Option<Error>,
    decided: Option<Result<(), Error>>,
}

/// A batch write in progress.
struct Batch {
    gateway: Arc<GatewayState>,
    view: Arc<View>,
    blobs: Vec<Verified>,
    lease: Lease,
    writes: Vec<Write>,
    undecided: usize,
    calls: Calls<NodeResponse>,
    /// Closed when the caller has received its response or was cancelled.
    caller: watch::Receiver<()>,
}

impl Write {
    fn new(view: &View, blob: &Verified, liveness: &Liveness) -> Self {
        let writers = first_writers(view, blob.digest(), |node| liveness.is_dead(node));
        Self {
            quorum: Quorum::new(view.quorum_size(blob.digest())),
            tried: writers.clone(),
            alive: writers.clone(),
            open: writers,
            causes: Vec::new(),
            rejection: None,
            decided: blob.digest().is_empty_blob().then_some(Ok(())),
        }
    }

    /// Decides the write if no further response can change its outcome. Returns `true` if this call
    /// decided it.
    fn decide(&mut self, view: &View, liveness: &Liveness) -> bool {
        if self.decided.is_some() {
            return false;
        }
        let awaited = self.open.iter().map(|node| Awaited {
            zone: view.zone_number(*node),
            dead: liveness.is_dead(*node),
        });
        let need = self.quorum.size().acks();
        let got = self.quorum.acks();
        let open = self.open.len();
        let rejected = |holders| is_write_rejected(need, holders, &self.causes);
        self.decided = match self.quorum.status(awaited) {
            QuorumStatus::Open => None,
            QuorumStatus::Reached => Some(Ok(())),
            // The remaining responses decide between rejected and indeterminate.
            QuorumStatus::Lost if rejected(got) && !rejected(got + open) => None,
            QuorumStatus::Lost => Some(Err(self
                .rejection
                .take()
                .unwrap_or_else(|| write_error(need, got, open, self.causes.clone())))),
        };
        self.decided.is_some()
    }
}

impl Batch {
    /// Sends the batch, reports the results as soon as every blob is decided, and returns when no
    /// message is in flight.
    async fn run(mut self, decided: oneshot::Sender<Vec<Result<(), Error>>>) {
        let mut plan = Plan::new();
        for (index, write) in (0..).zip(&mut self.writes) {
            // The write of a blob without owners fails immediately.
            if write.decided.is_none() && !write.decide(&self.view, &self.gateway.liveness) {
                self.undecided += 1;
                for node in &write.open {
                    plan.entry(*node).or_default().push(index);
                }
            }
        }
        self.send(plan);
        let mut decided = Some(decided);
        let mut retry = EpochRetry::default();
        loop {
            if self.undecided == 0
                && let Some(decided) = decided.take()
            {
                let verdicts = self.writes.iter_mut().map(|write| {
                    let open = || Err(Error::Internal("a write was left undecided".into()));
                    write.decided.replace(Ok(())).unwrap_or_else(open)
                });
                // The caller may have been cancelled.
                let _ = decided.send(verdicts.collect());
            }
            let Some(response) = self.calls.next().await else {
                return;
            };
            let mut retry_same_node = false;
            if let Err(Error::StaleEpoch { ours, .. }) = response.outcome {
                if self.view.epoch() < ours {
                    let newer = retry.next_view(&self.gateway.view, ours);
                    if let Some(newer) = self.calls.run_during(newer).await {
                        self.view = newer;
                    }
                }
                retry_same_node = self.view.epoch() >= ours;
            }
            let again = self.take(response, retry_same_node);
            self.send(again);
        }
    }

    /// Processes a node's response, and returns the follow-up messages. With `retry_same_node`, a
    /// blob is resent to the same node if that is still an owner in the newer view.
    fn take(&mut self, response: NodeResponse, retry_same_node: bool) -> Plan {
        let NodeResponse { node, blobs, .. } = response;
        let mut plan = Plan::new();
        let results: Vec<_> = match response.outcome {
            Ok(results) => results,
            Err(error) => {
                if !retry_same_node {
                    tracing::debug!(%node, blobs = blobs.len(), %error, "batch write failed");
                    self.gateway.latencies.failed(node);
                }
                vec![Err(error); blobs.len()]
            }
        };
        for (index, result) in blobs.into_iter().zip(results) {
            let digest = self.blobs[index as usize].digest();
            let write = &mut self.writes[index as usize];
            write.open.retain(|open| *open != node);
            match result {
                Ok(()) => write.quorum.ack(self.view.zone_number(node)),
                Err(_) if retry_same_node && self.view.owns(node, digest) => {
                    write.open.push(node);
                    plan.entry(node).or_default().push(index);
                    continue;
                }
                Err(error) => {
                    write.alive.retain(|alive| *alive != node);
                    write.causes.push((node, error.clone()));
                    if error.is_about_the_node() {
                        self.gateway.note_missing(node, digest);
                        let is_dead = |node| self.gateway.liveness.is_dead(node);
                        let tried = &write.tried;
                        let alive = &write.alive;
                        let next = next_writer(&self.view, digest, tried, alive, is_dead);
                        if let Some(next) = next
                            && !is_cluster_full(&write.causes)
                        {
                            write.tried.push(next);
                            write.alive.push(next);
                            write.open.push(next);
                            plan.entry(next).or_default().push(index);
                        }
                    } else {
                        write.rejection.get_or_insert(error);
                    }
                }
            }
            self.undecided -= usize::from(write.decide(&self.view, &self.gateway.liveness));
        }
        plan
    }

    /// Sends each node its blobs, in messages of bounded size.
    fn send(&mut self, plan: Plan) {
        for (node, blobs) in plan {
            let mut message = Vec::new();
            let mut bytes = 0;
            for index in blobs {
                let size = cost(self.blobs[index as usize].digest());
                if bytes + size > MESSAGE_BYTES && !message.is_empty() {
                    self.send_message(node, mem::take(&mut message));
                    bytes = 0;
                }
                bytes += size;
                message.push(index);
            }
            self.send_message(node, message);
        }
    }

    fn send_message(&mut self, node: NodeId, blobs: Vec<u32>) {
        let bodies: Vec<_> = blobs
            .iter()
            .map(|index| self.blobs[*index as usize].clone())
            .collect();
        let gateway = Arc::clone(&self.gateway);
        let epoch = self.view.epoch();
        let store = gateway.store(node, epoch);
        let span = tracing::debug_span!("write_copies", owner = %node, blobs = blobs.len());
        let caller = self.caller.clone();
        let lease = self.lease;
        let message = async move {
            let stored = async {
                let _reserved = reserve(&gateway, node, &bodies, caller).await?;
                batch_outcome(store.put_leased(bodies, lease).await)
            };
            let outcome = gateway.call_node(node, stored).await;
            NodeResponse {
                node,
                blobs,
                outcome,
            }
        };
        self.calls.push(message.instrument(span));
    }
}

/// Returns the number of bytes that a blob occupies in a message.
fn cost(digest: Digest) -> u64 {
    digest.size + BLOB_OVERHEAD
}

/// Reserves space for a message within the limit of bytes in flight to `node`.
async fn reserve(
    gateway: &GatewayState,
    node: NodeId,
    blobs: &[Verified],
    mut caller: watch::Receiver<()>,
) -> Result<OwnedSemaphorePermit, Error> {
    let bytes: u64 = blobs.iter().map(|blob| cost(blob.digest())).sum();
    // A message with one large blob may exceed the whole limit.
    let bytes = bytes.min(in_flight_bytes() as u64) as u32;
    let waiting = gateway.batch_budget(node).acquire_many_owned(bytes);
    let given_up = async {
        sleep(IN_FLIGHT_TIMEOUT).await;
        let _ = timeout(STEP_DEADLINE, caller.changed()).await;
    };
    tokio::select! {
        biased;
        Ok(permit) = waiting => Ok(permit),
        () = given_up => Err(Error::Unreachable {
            node,
            cause: format!("{} bytes are already queued for it", in_flight_bytes()),
        }),
    }
}
