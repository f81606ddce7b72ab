//! Simulated network: calls over connections that can break.
//!
//! A call goes straight to the services of the other node, with its messages
//! encoded, but late. Over a cut nothing arrives until it is healed, in one
//! direction or both; nobody is told. A connection that breaks ends the calls
//! on it at both sides. What one call says arrives whole and in order, as HTTP/2
//! sees to that; calls may overtake each other.
//!
//! The tempting alternative, gRPC over pipes in memory, is ten times slower, and
//! HTTP/2 reads the clock of the machine: no two runs are the same. The wire has
//! tests of its own (`peer::tests`).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::FutureExt;
use parking_lot::{Mutex, MutexGuard};
use rand::Rng;
use tokio::{sync::watch, time::sleep};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tower::ServiceExt;
use weir_core::entropy;
use weir_replication::peer::dial::{Channel, Dial, within_deadline};

use super::{connection::Connection, recorder::Recorder};

/// Delay of a message, in milliseconds.
const DELAY_MS: std::ops::Range<u64> = 0..6;

/// The network. Clones are the same.
#[derive(Clone)]
pub(super) struct Network {
    recorder: Recorder,
    // A blocking mutex: held for short synchronous sections.
    state: Arc<Mutex<State>>,
    changed: watch::Sender<()>,
}

#[derive(Default)]
struct State {
    listeners: BTreeMap<usize, Arc<Listener>>,
    /// All listeners so far: messages are under way to those that have ended.
    /// Connections do not own them, since they know connections.
    kept: Vec<Arc<Listener>>,
    connections: Vec<(usize, usize, CancellationToken)>,
    /// Directions in which nothing arrives.
    cuts: BTreeSet<(usize, usize)>,
    /// Nodes that reject connections, while their own calls go on.
    firewalled: BTreeSet<usize>,
    /// Nodes without power: silent until they are started again.
    dark: BTreeSet<usize>,
    /// Additional delay of messages from and to a node, in milliseconds.
    slow: BTreeMap<usize, u64>,
    /// Additional delay of every message, in milliseconds.
    latency: u64,
    /// Attempts to open a connection.
    dials: u64,
}

/// Services of a process until its life ends.
pub(super) struct Listener {
    pub(super) services: Routes,
    pub(super) life: CancellationToken,
}

/// The address of a node.
pub(super) fn address(node: usize) -> String {
    format!("node{node}:1")
}

impl Network {
    pub(super) fn new(recorder: Recorder) -> Self {
        Self {
            recorder,
            state: Arc::default(),
            changed: watch::Sender::new(()),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.state());
        self.changed.send_replace(());
    }

    /// Stops messages from one node to another until [`Self::heal`].
    pub(super) fn cut(&self, from: usize, to: usize) {
        self.change(|state| state.cuts.extend([(from, to)]));
    }

    /// Rejects calls to a node until [`Self::heal`].
    pub(super) fn firewall(&self, node: usize) {
        self.change(|state| state.firewalled.extend([node]));
        self.reset(node);
    }

    pub(super) fn slow_down(&self, node: usize, millis: u64) {
        self.change(|state| state.slow.extend([(node, millis)]));
    }

    /// Adds so much to the delay of every message, for good.
    pub(super) fn set_latency(&self, millis: u64) {
        self.change(|state| state.latency = millis);
    }

    /// Number of attempts to open a connection so far.
    pub(super) fn dials(&self) -> u64 {
        self.state().dials
    }

    /// Heals every cut and slow connection.
    pub(super) fn heal(&self) {
        self.change(|state| {
            state.cuts.clear();
            state.slow.clear();
            state.firewalled.clear();
        });
    }

    /// Cuts a node's power: its peers notice nothing.
    pub(super) fn darken(&self, node: usize) {
        self.change(|state| {
            state.dark.insert(node);
            state.listeners.remove(&node);
        });
    }

    /// Breaks the connections of a node.
    pub(super) fn reset(&self, node: usize) {
        self.change(|state| {
            state.connections.retain(|(a, b, broken)| {
                let is_its = *a == node || *b == node;
                if is_its {
                    broken.cancel();
                }
                !is_its && !broken.is_cancelled()
            });
        });
    }

    /// Ends a node's process: its connections break, new ones are rejected.
    pub(super) fn close(&self, node: usize) {
        self.change(|state| drop(state.listeners.remove(&node)));
        self.reset(node);
    }

    /// Drops all listeners.
    pub(super) fn forget(&self) {
        let state = std::mem::take(&mut *self.state());
        drop(state);
    }

    /// Starts to serve a node's process.
    pub(super) fn listen(&self, node: usize, listener: Listener) {
        self.reset(node);
        let listener = Arc::new(listener);
        self.change(|state| {
            state.dark.remove(&node);
            state.kept.push(Arc::clone(&listener));
            state.listeners.insert(node, listener);
        });
    }

    /// Function with which a process opens connections, until its life ends.
    pub(super) fn dial(&self, from: usize, life: CancellationToken) -> Dial {
        let network = self.clone();
        Arc::new(move |address| {
            let (network, life) = (network.clone(), life.clone());
            within_deadline(async move {
                let line = network.connect(from, &life, &address).await;
                let line = line.ok_or_else(|| "connection refused".to_owned())?;
                Ok(Channel::over(move |request| {
                    line.clone().oneshot(request).boxed()
                }))
            })
            .boxed()
        })
    }

    async fn connect(
        &self,
        from: usize,
        life: &CancellationToken,
        address: &str,
    ) -> Option<Connection> {
        self.state().dials += 1;
        let number = address.strip_prefix("node")?.split(':').next()?;
        let to: usize = number.parse().ok()?;
        self.pass(from, to).await;
        self.pass(to, from).await;
        if life.is_cancelled() || self.state().firewalled.contains(&to) {
            return None;
        }
        let far = self.state().listeners.get(&to).map(Arc::downgrade)?;
        let broken = CancellationToken::new();
        self.state().connections.push((from, to, broken.clone()));
        Some(Connection {
            network: self.clone(),
            from,
            to,
            far,
            broken,
        })
    }

    /// Records that a message has arrived.
    pub(super) fn arrived(&self, from: usize, to: usize, what: &str) {
        self.recorder.record().counts.messages += 1;
        self.recorder.trace(format_args!("{from} > {to}: {what}"));
    }

    /// Waits for the delay of a message, and longer while nothing arrives.
    pub(super) async fn pass(&self, from: usize, to: usize) {
        let mut changed = self.changed.subscribe();
        let mut delay = self.state().latency + entropy::rng().random_range(DELAY_MS);
        let slow = |node| self.state().slow.get(&node).copied().unwrap_or(0);
        let most = slow(from).max(slow(to));
        if most > 0 {
            delay += entropy::rng().random_range(0..most);
        }
        if delay > 0 {
            sleep(Duration::from_millis(delay)).await;
        }
        while self.is_cut(from, to) {
            // The sender is this network's.
            let _ = changed.changed().await;
        }
    }

    fn is_cut(&self, from: usize, to: usize) -> bool {
        let state = self.state();
        let dark = |node| state.dark.contains(&node);
        state.cuts.contains(&(from, to)) || dark(from) || dark(to)
    }
}
