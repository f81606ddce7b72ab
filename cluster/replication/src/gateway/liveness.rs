//! Failure detector: a peer that answers anything is alive.
//!
//! Silence alone proves nothing, since a busy node has its callers wait. So a
//! node that is silent in one call is asked how it is, which it answers from
//! memory whatever its disk does. One that does not answer that either counts as
//! dead until it answers something, and is asked again now and then.
//!
//! Writes pass dead nodes by, and nobody waits for one where others are enough.

use std::{
    collections::HashMap,
    future::Future,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use weir_core::{Error, NodeId, task::spawn};
use weir_state::placement::NODE_LIMIT;

use super::GatewayState;
use crate::peer::deadline::{LOOKUP_DEADLINE, STEP_DEADLINE, with_deadline};

/// Silence in a call after which the node is probed.
const PROBE_AFTER: Duration = Duration::from_secs(1);
/// The same for reads from a dead node: it may be back.
const PROBE_DEAD_AFTER: Duration = Duration::from_millis(200);
/// Interval between probes of a dead node.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Time for which a response shows that a node is reachable.
const HEARD_FOR: Duration = Duration::from_secs(2);

/// Liveness of every peer that was called.
#[derive(Default)]
pub(super) struct Liveness {
    // A blocking mutex: held for map operations only, never across an await.
    nodes: Mutex<HashMap<NodeId, PeerLiveness>>,
}

#[derive(Clone, Default)]
struct PeerLiveness {
    last_answer: Option<Instant>,
    dead: bool,
    /// Held during a probe: other callers wait for the same answer.
    probing: Arc<tokio::sync::Mutex<()>>,
}

impl Liveness {
    /// `true` if a node is known not to answer anything.
    pub(super) fn is_dead(&self, node: NodeId) -> bool {
        self.nodes.lock().get(&node).is_some_and(|peer| peer.dead)
    }

    /// Number of these nodes that have not responded within [`HEARD_FOR`], asked or not.
    pub(super) fn count_unheard(&self, among: impl Iterator<Item = NodeId>) -> usize {
        let (now, nodes) = (Instant::now(), self.nodes.lock());
        let is_heard = |node: &NodeId| {
            let last_answer = nodes.get(node).and_then(|peer| peer.last_answer);
            last_answer.is_some_and(|at| now < at + HEARD_FOR)
        };
        among.filter(|node| !is_heard(node)).count()
    }

    /// Records an answer of a node, whatever it said.
    fn answered(&self, node: NodeId) {
        let mut nodes = self.nodes.lock();
        if nodes.len() >= NODE_LIMIT && !nodes.contains_key(&node) {
            // Nodes that left; the others are learned again.
            nodes.clear();
        }
        let peer = nodes.entry(node).or_default();
        peer.last_answer = Some(Instant::now());
        peer.dead = false;
    }

    /// Marks a node as dead; `false` if it was already.
    fn mark_dead(&self, node: NodeId) -> bool {
        let mut nodes = self.nodes.lock();
        !std::mem::replace(&mut nodes.entry(node).or_default().dead, true)
    }

    fn peer(&self, node: NodeId) -> PeerLiveness {
        self.nodes.lock().entry(node).or_default().clone()
    }
}

impl GatewayState {
    /// Runs one step of a call to the store of a node, for as long as the node lives. The
    /// own disk may hang, too, and has [`STEP_DEADLINE`].
    pub(super) async fn ask<T>(
        self: &Arc<Self>,
        node: NodeId,
        call: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        self.call_with_probes(node, PROBE_AFTER, call).await
    }

    /// The same for reads. A miss asks everybody, so that each would else wait for
    /// whoever hangs.
    pub(super) async fn ask_reader<T>(
        self: &Arc<Self>,
        node: NodeId,
        call: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let probe_after = match self.liveness.is_dead(node) {
            true => PROBE_DEAD_AFTER,
            false => PROBE_AFTER,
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
            // It may only have been slow, or this call alone was cut off.
            Err(Error::Unreachable { .. }) => self.probe_in_background(node),
            _ => self.liveness.answered(node),
        }
        outcome
    }

    /// Returns when the node does not answer any more.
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

    /// `true` if a node has answered lately, or answers a probe now.
    async fn is_alive(self: &Arc<Self>, node: NodeId) -> bool {
        let asked = Instant::now();
        let peer = self.liveness.peer(node);
        let _probing = peer.probing.lock().await;
        let peer = self.liveness.peer(node);
        if peer.dead || peer.last_answer.is_some_and(|at| at + PROBE_AFTER > asked) {
            return !peer.dead;
        }
        let answered = self.probe(node).await;
        if !answered && self.liveness.mark_dead(node) {
            tracing::info!(%node, "a node has stopped responding");
            spawn(probe_until_alive(Arc::downgrade(self), node));
            self.probe_zone(node);
        }
        answered
    }

    /// Asks a node for its report, which it gives from memory.
    async fn probe(&self, node: NodeId) -> bool {
        let response = self.peers.report(node).await;
        let answered = !matches!(response, Err(Error::Unreachable { .. }));
        if answered {
            self.liveness.answered(node);
        }
        answered
    }

    /// Probes the other nodes in the zone of a dead one: they may be dead too, and
    /// a write would find them out one after the other.
    fn probe_zone(self: &Arc<Self>, dead: NodeId) {
        let view = self.view();
        let others = view.state().members.keys().copied();
        let others = others.filter(|id| *id != self.me && *id != dead);
        for node in others.filter(|id| view.zone(*id) == view.zone(dead)) {
            self.probe_in_background(node);
        }
    }
}

/// Probes a dead node until it answers or is no member any more.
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
