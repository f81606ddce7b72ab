//! State that all requests through one gateway share.

use std::{collections::HashMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc, watch};
use weir_core::{
    Digest, Epoch, NodeId,
    blob::{BlobStore, Inventory},
};
use weir_state::placement::{
    NODE_LIMIT,
    view::{self, View},
};

use super::{MissingReplica, Spares, latency::Latencies, liveness::Liveness, put_batch};
use crate::peer::{EpochFenced, Foreground, Peers};

/// Wait for the first view of a node that has just started.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The stores and view of a gateway, and what it has observed of its peers.
pub(super) struct GatewayState {
    pub(super) me: NodeId,
    pub(super) local: Arc<dyn Inventory>,
    pub(super) peers: Arc<dyn Peers>,
    pub(super) view: watch::Receiver<Arc<View>>,
    pub(super) latencies: Latencies,
    pub(super) liveness: Liveness,
    pub(super) spares: Arc<Spares>,
    /// Counts client requests, to which repair yields.
    pub(super) foreground: Foreground,
    /// Bytes that may still be sent to each node in batches. A blocking mutex: held for
    /// map operations only.
    pub(super) in_flight: Mutex<HashMap<NodeId, Arc<Semaphore>>>,
    pub(super) finishing: Arc<Semaphore>,
    /// See [`super::compression::permits`].
    pub(super) compressors: Arc<Semaphore>,
    pub(super) lacking: mpsc::Sender<MissingReplica>,
    /// Taken once, by repair. A blocking mutex: held for one `take`.
    pub(super) lacking_notes: Mutex<Option<mpsc::Receiver<MissingReplica>>>,
}

impl GatewayState {
    pub(super) fn view(&self) -> Arc<View> {
        self.view.borrow().clone()
    }

    /// The view that a verb uses. A node that has just started waits for its first
    /// placement: without one nothing could be asked of anybody.
    pub(super) async fn ready_view(&self) -> Arc<View> {
        let view = self.view();
        if view.epoch() > Epoch(0) {
            return view;
        }
        let mut views = self.view.clone();
        // Without one in time the verb says what is lacking.
        view::at_least(&mut views, Epoch(1), BEGIN_TIMEOUT).await;
        self.view()
    }

    /// The store of a node, be it this one or a peer.
    pub(super) fn store(&self, node: NodeId, epoch: Epoch) -> Arc<dyn BlobStore> {
        if node == self.me {
            return Arc::new(EpochFenced::new(node, &self.local, &self.view, epoch));
        }
        self.peers.store(node, epoch)
    }

    /// Bytes that may be sent to a node in batches: see
    /// [`put_batch::IN_FLIGHT_BYTES`].
    pub(super) fn batch_budget(&self, node: NodeId) -> Arc<Semaphore> {
        let mut in_flight = self.in_flight.lock();
        if in_flight.len() >= NODE_LIMIT {
            // Forgets nodes that left; messages under way keep their semaphores.
            in_flight.clear();
        }
        let budget = || Arc::new(Semaphore::new(put_batch::in_flight_bytes()));
        Arc::clone(in_flight.entry(node).or_insert_with(budget))
    }

    /// Reports to repair that a node lacks a blob, if it is an owner.
    pub(super) fn note_missing(&self, node: NodeId, digest: Digest) {
        if !self.view.borrow().owns(node, digest) {
            return;
        }
        let note = MissingReplica {
            owner: node,
            digest,
        };
        let noted = self.lacking.try_send(note).is_ok();
        tracing::debug!(owner = %node, %digest, noted, "owner is missing a blob");
    }
}
