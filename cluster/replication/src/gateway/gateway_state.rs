//! State that all requests through one gateway share.

use std::{collections::HashMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc, watch};
use weir_core::{
    Digest, Epoch, NodeId,
    blob::{BlobStore, Inventory},
};
use weir_metadata::placement::{
    NODE_LIMIT,
    view::{self, View},
};

use super::{
    MissingReplica, Spares, hedging::Hedging, latency::Latencies, liveness::Liveness, put_batch,
};
use crate::peer::{EpochFenced, Foreground, Peers};

/// Maximum time that a request waits for the first view on a node that has just started.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(5);

/// A gateway's stores and view, and its observations of its peers.
pub(super) struct GatewayState {
    pub(super) me: NodeId,
    pub(super) local: Arc<dyn Inventory>,
    pub(super) peers: Arc<dyn Peers>,
    pub(super) view: watch::Receiver<Arc<View>>,
    pub(super) hedging: Hedging,
    pub(super) latencies: Latencies,
    pub(super) liveness: Liveness,
    pub(super) spares: Arc<Spares>,
    /// Counts client requests, so that repair can yield to them.
    pub(super) foreground: Foreground,
    /// For each node, the remaining budget of batch bytes in flight. A blocking mutex, held only
    /// for map operations.
    pub(super) in_flight: Mutex<HashMap<NodeId, Arc<Semaphore>>>,
    pub(super) finishing: Arc<Semaphore>,
    /// Limits concurrent compression jobs; see [`super::compression::permits`].
    pub(super) compressors: Arc<Semaphore>,
    /// Each search for purged chunks that runs on this node holds a clone.
    pub(super) chunk_searches: Arc<()>,
    pub(super) missing_sender: mpsc::Sender<MissingReplica>,
    /// The receiver of missing-replica reports, until repair takes it. A blocking mutex, held only
    /// for that `take`.
    pub(super) missing_receiver: Mutex<Option<mpsc::Receiver<MissingReplica>>>,
}

impl GatewayState {
    pub(super) fn view(&self) -> Arc<View> {
        self.view.borrow().clone()
    }

    /// Returns the view for a new operation. A node that has just started first waits for a
    /// placement, without which it knows no owners.
    pub(super) async fn ready_view(&self) -> Arc<View> {
        let view = self.view();
        if view.epoch() > Epoch(0) {
            return view;
        }
        let mut views = self.view.clone();
        // After a timeout, the operation itself fails and reports the reason.
        view::at_least(&mut views, Epoch(1), BEGIN_TIMEOUT).await;
        self.view()
    }

    /// Returns the store of `node`, which may be this node or a peer, fenced at `epoch`.
    pub(super) fn store(&self, node: NodeId, epoch: Epoch) -> Arc<dyn BlobStore> {
        if node == self.me {
            return Arc::new(EpochFenced::new(node, &self.local, &self.view, epoch));
        }
        self.peers.store(node, epoch)
    }

    /// Returns the semaphore that limits the batch bytes in flight to `node`; see
    /// [`put_batch::IN_FLIGHT_BYTES`].
    pub(super) fn batch_budget(&self, node: NodeId) -> Arc<Semaphore> {
        let mut in_flight = self.in_flight.lock();
        if in_flight.len() >= NODE_LIMIT {
            // Clear the map, so that departed nodes do not accumulate. Calls in flight keep their
            // semaphores.
            in_flight.clear();
        }
        let budget = || Arc::new(Semaphore::new(put_batch::in_flight_bytes()));
        Arc::clone(in_flight.entry(node).or_insert_with(budget))
    }

    /// Reports to repair that `node` is missing a blob, if it is an owner of that blob.
    pub(super) fn note_missing(&self, node: NodeId, digest: Digest) {
        if !self.view.borrow().owns(node, digest) {
            return;
        }
        let note = MissingReplica {
            owner: node,
            digest,
        };
        let noted = self.missing_sender.try_send(note).is_ok();
        tracing::debug!(owner = %node, %digest, noted, "owner is missing a blob");
    }
}
