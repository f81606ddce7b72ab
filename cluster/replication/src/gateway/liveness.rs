//! Failure detector: a peer is alive if it responds to any call.
//!
//! A slow call proves nothing, since a busy node makes its callers wait. So the node is then probed
//! with a status request, which it serves from memory regardless of its disk. If it does not
//! respond to that either, it is considered dead until it responds to any call, and is probed
//! periodically.
//!
//! Writes skip dead nodes, and no operation waits for one if the other nodes suffice.

use std::{
    collections::HashMap,
    future::Future,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use weir_core::{Error, NodeId, task::spawn};
use weir_metadata::placement::NODE_LIMIT;

use super::GatewayState;
use crate::peer::deadline::{LOOKUP_DEADLINE, STEP_DEADLINE, with_deadline};

/// Time without a response to a call after which the node is probed.
const PROBE_AFTER: Duration = Duration::from_secs(1);
/// Time without a response after which a read checks the liveness of a dead node. It still gets
/// this long, because it may have recovered.
const PROBE_DEAD_AFTER: Duration = Duration::from_millis(200);
/// Interval between probes of a dead node.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// How long a node counts as reachable after it has responded.
const RECENT_RESPONSE: Duration = Duration::from_secs(2);

/// The liveness of every peer that this gateway has called.
#[derive(Default)]
pub(super) struct Liveness {
    // A blocking mutex: held for map operations only, never across an await.
    nodes: Mutex<HashMap<NodeId, PeerLiveness>>,
}

#[derive(Clone, Default)]
struct PeerLiveness {
    last_response: Option<Instant>,
    dead: bool,
    /// Held during a probe, so that concurrent callers share its result.
    probing: Arc<tokio::sync::Mutex<()>>,
}

impl Liveness {
    /// Returns `true` if the node failed a probe and has not responded since.
    pub(super) fn is_dead(&self, node: NodeId) -> bool {
        self.nodes.lock().get(&node).is_some_and(|peer| peer.dead)
    }

    /// Returns how many of the given nodes have not responded within [`RECENT_RESPONSE`], whether
    /// or not they were called.
    pub(super) fn count_unresponsive(&self, among: impl Iterator<Item = NodeId>) -> usize {
        let now = Instant::now();
        let nodes = self.nodes.lock();
        let is_responsive = |node: &NodeId| {
            let last_response = nodes.get(node).and_then(|peer| peer.last_response);
            last_response.is_some_and(|at| now < at + RECENT_RESPONSE)
        };
        among.filter(|node| !is_responsive(node)).count()
    }

    /// Records that a node has responded, even if with an error, which marks it as alive.
    fn record_response(&self, node: NodeId) {
        let mut nodes = self.nodes.lock();
        if nodes.len() >= NODE_LIMIT && !nodes.contains_key(&node) {
            // Clear the map, so that departed nodes do not accumulate. The others are added again.
            nodes.clear();
        }
        let peer = nodes.entry(node).or_default();
        peer.last_response = Some(Instant::now());
        peer.dead = false;
    }

    /// Marks a node as dead. Returns `false` if it already was.
    fn mark_dead(&self, node: NodeId) -> bool {
        let mut nodes = self.nodes.lock();
        !std::mem::replace(&mut nodes.entry(node).or_default().dead, true)
    }

    fn peer(&self, node: NodeId) -> PeerLiveness {
        self.nodes.lock().entry(node).or_default().clone()
    }
}

impl GatewayState {
    /// Runs one step of a call to a node's store, and fails it if the node turns out to be dead. A
    /// call to the local store is limited to [`STEP_DEADLINE`] instead, because its disk may hang
    /// too.
    pub(super) async fn call_node<T>(
        self: &Arc<Self>,
        node: NodeId,
        call: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        self.call_with_probes(node, PROBE_AFTER, call).await
    }

    /// Runs one step of a read, and gives up sooner if the node is already considered dead. A miss
    /// queries every possible holder, so every miss would otherwise wait for a hung node.
    pub(super) async fn read_from_node<T>(
        self: &Arc<Self>,
        node: NodeId,
        call: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let probe_after = if self.liveness.is_dead(node) {
            PROBE_DEAD_AFTER
        } else {
            PROBE_AFTER
        };
        self.call_with_probes(node, probe_after, call).await
    }

    async fn call_with_probes<T>(
        self: &Arc<Self>,
        node: NodeId,
        probe_after: Duration,
        call: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        if node == self.me {
            return with_deadline(STEP_DEADLINE, node, call).await;
        }
        let outcome = tokio::select! {
            biased;
            outcome = call => outcome,
            () = self.until_dead(node, probe_after) => {
                let cause = format!("no response for {:?}", probe_after + LOOKUP_DEADLINE);
                Err(Error::Unreachable { node, cause })
            }
        };
        match outcome {
            // The node may only have been slow, or only this call may have been interrupted.
            Err(Error::Unreachable { .. }) => self.probe_in_background(node),
            _ => self.liveness.record_response(node),
        }
        outcome
    }

    /// Probes a node periodically, and returns once it no longer responds.
    async fn until_dead(self: &Arc<Self>, node: NodeId, probe_after: Duration) {
        loop {
            sleep(probe_after).await;
            if !self.is_alive(node).await {
                return;
            }
        }
    }

    /// Probes a node without delaying the caller.
    fn probe_in_background(self: &Arc<Self>, node: NodeId) {
        if self.liveness.is_dead(node) {
            return;
        }
        let gateway = Arc::clone(self);
        spawn(async move { gateway.is_alive(node).await });
    }

    /// Returns `true` if the node has responded recently or responds to a probe now. Otherwise
    /// marks it as dead.
    async fn is_alive(self: &Arc<Self>, node: NodeId) -> bool {
        let started = Instant::now();
        let peer = self.liveness.peer(node);
        let _probing = peer.probing.lock().await;
        let peer = self.liveness.peer(node);
        if peer.dead
            || peer
                .last_response
                .is_some_and(|at| at + PROBE_AFTER > started)
        {
            return !peer.dead;
        }
        let responded = self.probe(node).await;
        if !responded && self.liveness.mark_dead(node) {
            tracing::info!(%node, "a node has stopped responding");
            spawn(probe_until_alive(Arc::downgrade(self), node));
            self.probe_zone(node);
        }
        responded
    }

    /// Requests a node's status report, which it serves from memory. Returns `true` if it
    /// responded.
    async fn probe(&self, node: NodeId) -> bool {
        let response = self.peers.report(node).await;
        let responded = !matches!(response, Err(Error::Unreachable { .. }));
        if responded {
            self.liveness.record_response(node);
        }
        responded
    }

    /// Probes the other nodes in a dead node's zone. They may be dead too, and a write would
    /// otherwise discover that one node at a time.
    fn probe_zone(self: &Arc<Self>, dead: NodeId) {
        let view = self.view();
        let others = view.state().members.keys().copied();
        let others = others.filter(|id| *id != self.me && *id != dead);
        for node in others.filter(|id| view.zone(*id) == view.zone(dead)) {
            self.probe_in_background(node);
        }
    }
}

/// Probes a dead node until it responds or is no longer a member.
async fn probe_until_alive(gateway: Weak<GatewayState>, node: NodeId) {
    loop {
        sleep(PROBE_INTERVAL).await;
        let Some(gateway) = gateway.upgrade() else {
            return;
        };
        if !gateway.liveness.is_dead(node) || gateway.view().member(node).is_none() {
            return;
        }
        if gateway.probe(node).await {
            tracing::info!(%node, "a node responds again");
            return;
        }
    }
}
