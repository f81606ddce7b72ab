//! Cluster-wide `get_batch` and `get_frames_batch`, which read whole small blobs, each from the
//! nearest node that has it.
//!
//! All blobs are first looked up in the local store. The remaining ones are grouped by their
//! nearest owner, with one message for each node. Blobs that a node does not return are regrouped
//! and requested from the next owner, and after the last owner from all other possible holders
//! concurrently. A blob that does not exist therefore costs one round trip per owner plus one,
//! regardless of the cluster's size.
//!
//! - Stragglers: dropped once every digest is decided.
//! - On failure, or without progress (see `hedging`): the next candidates are queried.
//! - On cancellation: all calls are dropped.

use std::{collections::BTreeMap, mem, pin::pin, sync::Arc, time::Duration};

use futures::future::OptionFuture;
use tokio::{
    sync::{Notify, mpsc},
    task::JoinSet,
    time::{Instant, sleep_until},
};
use tracing::Instrument;
use weir_core::{Digest, Epoch, Error, NodeId};
use weir_metadata::placement::view::{Holders, View};

use super::{
    GatewayState, MESSAGE_BYTES,
    candidates::absence,
    epoch_retry::{EpochRetry, newer_epoch},
    hedging::STALL_TIMEOUT,
    read_form::WholeBlob,
};

/// Maximum number of digests in one message, which bounds the per-item overhead of the response.
const MESSAGE_DIGESTS: usize = 10_000;

/// Time without progress after which the next candidates are also queried.
const HEDGE: Duration = Duration::from_millis(500);
/// Hedge delay for the local store after it has recently been slower than the other nodes, which
/// suggests a hung disk.
const SLOW_OWN_HEDGE: Duration = Duration::from_millis(50);

/// Delay before missing blobs are requested from the next nodes, so that they are batched into one
/// message per node. Without it, each response could trigger a message to every node.
const GATHER: Duration = Duration::from_millis(5);

pub(super) async fn get_batch<B: WholeBlob>(
    gateway: &Arc<GatewayState>,
    digests: &[Digest],
) -> Vec<Result<B, Error>> {
    let mut view = gateway.ready_view().await;
    let mut retry = EpochRetry::default();
    loop {
        let (responses, newer) = read_with(gateway, &view, digests).await;
        let Some(epoch) = newer else {
            return responses;
        };
        match retry.next_view(&gateway.view, epoch).await {
            Some(newer) => view = newer,
            None => return responses,
        }
    }
}

/// Reads the blobs using one view. Also returns a newer epoch, if that is why a miss is uncertain.
async fn read_with<B: WholeBlob>(
    gateway: &Arc<GatewayState>,
    view: &View,
    digests: &[Digest],
) -> (Vec<Result<B, Error>>, Option<Epoch>) {
    if view.is_alone() {
        return (B::get_batch(&*gateway.local, digests).await, None);
    }
    let own = async { Ok(B::get_batch(&*gateway.local, digests).await) };
    let own = pin!(gateway.call_node(gateway.me, own));
    let has_hung = gateway.latencies.distance(view, gateway.me).recently_failed;
    let delay = if has_hung {
        SLOW_OWN_HEDGE
    } else {
        STALL_TIMEOUT
    };
    let hedge = Notify::new();
    let own = tokio::select! {
        biased;
        own = gateway.hedging.watch(delay, own, || hedge.notify_one()) => own,
        Some(responses) = hedge_local_read(gateway, view, digests, &hedge) => return (responses, None),
    };
    let mut responses = own.unwrap_or_else(|error| vec![Err(error); digests.len()]);
    let newer = read_from_peers(gateway, view, digests, &mut responses).await;
    (responses, newer)
}

/// Waits for `hedge`, and then reads all blobs from other nodes. Returns `None` unless all were
/// found.
async fn hedge_local_read<B: WholeBlob>(
    gateway: &Arc<GatewayState>,
    view: &View,
    digests: &[Digest],
    hedge: &Notify,
) -> Option<Vec<Result<B, Error>>> {
    hedge.notified().await;
    let node = gateway.me;
    let cause = "its disk does not respond".to_owned();
    let mut responses = vec![Err(Error::Unreachable { node, cause }); digests.len()];
    read_from_peers(gateway, view, digests, &mut responses).await;
    if !responses.iter().all(Result::is_ok) {
        return None;
    }
    gateway.latencies.failed(gateway.me);
    Some(responses)
}

/// Queries other nodes for the blobs that could not be read locally, and updates their results.
/// Returns [`Batch::newer_epoch`].
async fn read_from_peers<B: WholeBlob>(
    gateway: &Arc<GatewayState>,
    view: &View,
    digests: &[Digest],
    responses: &mut [Result<B, Error>],
) -> Option<Epoch> {
    if responses.iter().all(Result::is_ok) {
        return None;
    }
    let (hedges, due_hedges) = mpsc::unbounded_channel();
    let mut batch = Batch {
        hedges,
        gateway,
        view,
        digests,
        reads: Vec::with_capacity(digests.len()),
        undecided: 0,
        messages: BTreeMap::new(),
        next_round: Vec::new(),
        next_round_at: None,
        sent: 0,
        newer_epoch: None,
        tasks: JoinSet::new(),
    };
    let mut wanted = Vec::new();
    for (index, response) in (0..).zip(responses.iter()) {
        let mut read = Read::new();
        match response {
            Ok(bytes) => read.decided = Some(Ok(bytes.clone())),
            Err(error) => {
                read.queried.push(gateway.me);
                read.note(gateway.me, error.clone());
                batch.undecided += 1;
                wanted.push(index);
            }
        }
        batch.reads.push(read);
    }
    batch.query_next(wanted);
    batch.run(due_hedges).await;
    for (response, read) in responses.iter_mut().zip(batch.reads) {
        let left = || Err(Error::Internal("a read was left undecided".into()));
        *response = read.decided.unwrap_or_else(left);
    }
    batch.newer_epoch
}

/// The state of the read of one blob in a batch.
struct Read<B> {
    queried: Vec<NodeId>,
    /// Number of messages in flight that may still return the blob.
    open: usize,
    missing_on: Vec<NodeId>,
    failed: Vec<(NodeId, Error)>,
    /// All nodes that may hold the blob, computed once the owners are exhausted.
    holders: Option<Holders>,
    decided: Option<Result<B, Error>>,
}

impl<B> Read<B> {
    fn new() -> Self {
        Self {
            queried: Vec::new(),
            open: 0,
            missing_on: Vec::new(),
            failed: Vec::new(),
            holders: None,
            decided: None,
        }
    }

    fn note(&mut self, node: NodeId, error: Error) {
        if matches!(error, Error::NotFound(_) | Error::Corrupt(_)) {
            self.missing_on.push(node);
        }
        if !matches!(error, Error::NotFound(_)) {
            self.failed.push((node, error));
        }
    }
}

struct NodeResponse<B> {
    message: usize,
    node: NodeId,
    outcome: Result<Vec<Result<B, Error>>, Error>,
}

struct Batch<'a, B> {
    gateway: &'a Arc<GatewayState>,
    view: &'a View,
    digests: &'a [Digest],
    reads: Vec<Read<B>>,
    undecided: usize,
    /// The indices of the digests in each message in flight, by its number.
    messages: BTreeMap<usize, Vec<u32>>,
    /// Takes the numbers of the messages to hedge, each at most once.
    hedges: mpsc::UnboundedSender<usize>,
    /// Indices of the digests that will be requested from their next candidates at `next_round_at`.
    next_round: Vec<u32>,
    next_round_at: Option<Instant>,
    sent: usize,
    /// The newest epoch that a node reported for a blob that was not found.
    newer_epoch: Option<Epoch>,
    /// The calls in flight, which are aborted when the batch is dropped.
    tasks: JoinSet<NodeResponse<B>>,
}

impl<B: WholeBlob> Batch<'_, B> {
    async fn run(&mut self, mut due_hedges: mpsc::UnboundedReceiver<usize>) {
        while self.undecided > 0 {
            let gathered: OptionFuture<_> = self.next_round_at.map(sleep_until).into();
            tokio::select! {
                Some(()) = gathered => self.start_next_round(),
                response = self.tasks.join_next() => match response {
                    Some(Ok(response)) => self.take(response),
                    // If a task panicked or none is left, the affected reads remain undecided.
                    Some(Err(_)) => {}
                    None => return,
                },
                Some(message) = due_hedges.recv() => self.hedge(message),
            }
        }
    }

    fn hedge(&mut self, message: usize) {
        if let Some(digests) = self.messages.get(&message) {
            self.query_next(digests.clone());
        }
    }

    fn take(&mut self, response: NodeResponse<B>) {
        let node = response.node;
        let Some(digests) = self.messages.remove(&response.message) else {
            return;
        };
        let results = response.outcome.unwrap_or_else(|error| {
            tracing::debug!(%node, digests = digests.len(), %error, "batch read failed");
            self.gateway.latencies.failed(node);
            vec![Err(error); digests.len()]
        });
        for (index, result) in digests.into_iter().zip(results) {
            let digest = self.digests[index as usize];
            let read = &mut self.reads[index as usize];
            read.open -= 1;
            if read.decided.is_some() {
                continue;
            }
            match result {
                Ok(bytes) if bytes.checked_len() == Some(digest.size) => {
                    for owner in mem::take(&mut read.missing_on) {
                        self.gateway.note_missing(owner, digest);
                    }
                    read.decided = Some(Ok(bytes));
                    self.undecided -= 1;
                    continue;
                }
                Ok(bytes) => {
                    let error = bytes.checked_len().map_or(Error::Corrupt(digest), |len| {
                        Error::Internal(format!("node {node} returned {len} bytes for {digest}"))
                    });
                    read.note(node, error);
                }
                Err(error) => read.note(node, error),
            }
            // While other calls may still return the blob, only an owner's failure triggers another
            // query.
            if read.open == 0 || read.holders.is_none() {
                self.next_round.push(index);
            }
        }
        if self.messages.is_empty() {
            self.start_next_round();
        } else if !self.next_round.is_empty() {
            self.next_round_at.get_or_insert(Instant::now() + GATHER);
        }
    }

    fn start_next_round(&mut self) {
        self.next_round_at = None;
        let mut indices = mem::take(&mut self.next_round);
        // Two nodes may have responded for the same blob.
        indices.sort_unstable();
        indices.dedup();
        self.query_next(indices);
    }

    /// Queries the next candidates for each of the given blobs. A blob with no candidates left and
    /// no calls in flight gets its final error.
    fn query_next(&mut self, indices: Vec<u32>) {
        let mut plan: BTreeMap<NodeId, Vec<u32>> = BTreeMap::new();
        for index in indices {
            let digest = self.digests[index as usize];
            let read = &mut self.reads[index as usize];
            if read.decided.is_some() {
                continue;
            }
            let next = next_readers(self.gateway, self.view, digest, read);
            read.open += next.len();
            for node in next {
                read.queried.push(node);
                plan.entry(node).or_default().push(index);
            }
            if read.open == 0 {
                let holders = read.holders.take().unwrap_or_default();
                let quorum = self.view.write_quorum();
                let failed = mem::take(&mut read.failed);
                self.newer_epoch = self.newer_epoch.max(newer_epoch(&failed));
                read.decided = Some(Err(absence(digest, &holders, quorum, failed)));
                self.undecided -= 1;
            }
        }
        for (node, indices) in plan {
            self.send(node, indices);
        }
    }

    /// Requests blobs from one node, in messages of bounded size.
    fn send(&mut self, node: NodeId, indices: Vec<u32>) {
        let mut message = Vec::new();
        let mut bytes = 0;
        for index in indices {
            let size = self.digests[index as usize].size;
            let full = bytes + size > MESSAGE_BYTES || message.len() >= MESSAGE_DIGESTS;
            if full && !message.is_empty() {
                self.send_message(node, mem::take(&mut message));
                bytes = 0;
            }
            bytes += size;
            message.push(index);
        }
        self.send_message(node, message);
    }

    fn send_message(&mut self, node: NodeId, digests: Vec<u32>) {
        let message = self.sent;
        self.sent += 1;
        let wanted: Vec<_> = digests.iter().map(|i| self.digests[*i as usize]).collect();
        self.messages.insert(message, digests);
        let hedges = self.hedges.clone();
        let gateway = Arc::clone(self.gateway);
        let store = gateway.store(node, self.view.epoch());
        let call = async move {
            let read = async {
                let blobs = B::get_batch(&*store, &wanted).await;
                match blobs.first() {
                    Some(Err(error @ Error::Unreachable { .. })) => Err(error.clone()),
                    _ => Ok(blobs),
                }
            };
            let read = pin!(gateway.read_from_node(node, read));
            let hedge = || _ = hedges.send(message);
            let outcome = gateway.hedging.watch(HEDGE, read, hedge).await;
            NodeResponse {
                message,
                node,
                outcome,
            }
        };
        self.tasks.spawn(call.in_current_span());
    }
}

/// Chooses the nodes to query next: the nearest owner that has not been queried, or after the last
/// owner all other possible holders. There are at most [`REACH`] of those for each live epoch.
///
/// Those nodes rarely have the blob. The tempting alternative, querying them one by one, made every
/// reference to a blob that was never uploaded cost 32 round trips.
///
/// [`REACH`]: weir_metadata::placement::REACH
fn next_readers<B>(
    gateway: &GatewayState,
    view: &View,
    digest: Digest,
    read: &mut Read<B>,
) -> Vec<NodeId> {
    if read.holders.is_some() {
        return Vec::new();
    }
    let distance = |node: &NodeId| gateway.latencies.distance(view, *node);
    let is_new = |node: &NodeId| !read.queried.contains(node);
    let nearest = view.live_owners(digest).filter(is_new).min_by_key(distance);
    if let Some(nearest) = nearest {
        return vec![nearest];
    }
    let holders = read.holders.insert(view.holders(digest));
    let others = holders.former.iter().chain(&holders.fallbacks);
    others.copied().filter(is_new).collect()
}
