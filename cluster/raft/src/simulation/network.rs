//! Simulated network: calls over connections that can break.
//!
//! A call goes directly to the other node's services, with encoded messages and a delay. A
//! partition silently holds messages, in one or both directions, until it is healed. A broken
//! connection ends its calls on both sides. As with HTTP/2, the messages of one call arrive intact
//! and in order, but calls may overtake each other.
//!
//! The tempting alternative, gRPC over in-memory pipes, is ten times slower. HTTP/2 also reads the
//! real clock, so runs would not be reproducible. The wire protocol has its own tests
//! (`peer::tests`).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::FutureExt;
use parking_lot::{Mutex, MutexGuard};
use rand::RngExt;
use tokio::{sync::watch, time::sleep};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tower::ServiceExt;
use weir_core::entropy;
use weir_replication::peer::dial::{Channel, Dial, within_deadline};

use super::{connection::Connection, recorder::Recorder};

/// Delay of a message, in milliseconds.
const DELAY_MS: std::ops::Range<u64> = 0..6;

/// The simulated network. Clones refer to the same network.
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
    /// Every listener created so far, because messages may still be in flight to stopped ones.
    /// Connections cannot own them, since listeners refer to connections.
    all_listeners: Vec<Arc<Listener>>,
    connections: Vec<(usize, usize, CancellationToken)>,
    /// Pairs of sender and receiver between which messages are blocked.
    cuts: BTreeSet<(usize, usize)>,
    /// Nodes that reject incoming connections, but can still make calls.
    firewalled: BTreeSet<usize>,
    /// Nodes without power, which do not respond until they are restarted.
    dark: BTreeSet<usize>,
    /// Additional delay of messages from and to a node, in milliseconds.
    slow: BTreeMap<usize, u64>,
    /// Additional delay of every message, in milliseconds.
    latency: u64,
    /// Number of attempts to open a connection.
    dials: u64,
}

/// The services of a running process.
pub(super) struct Listener {
    pub(super) services: Routes,
    pub(super) life: CancellationToken,
}

/// Returns the simulated address of a node.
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

    /// Adds a permanent delay, in milliseconds, to every message.
    pub(super) fn set_latency(&self, millis: u64) {
        self.change(|state| state.latency = millis);
    }

    /// Returns the number of attempts to open a connection so far.
    pub(super) fn dials(&self) -> u64 {
        self.state().dials
    }

    /// Removes all partitions, firewalls and per-node delays.
    pub(super) fn heal(&self) {
        self.change(|state| {
            state.cuts.clear();
            state.slow.clear();
            state.firewalled.clear();
        });
    }

    /// Cuts a node's power. Its peers are not notified.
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

    /// Simulates the exit of a node's process: its connections break, and new ones are rejected.
    pub(super) fn close(&self, node: usize) {
        self.change(|state| drop(state.listeners.remove(&node)));
        self.reset(node);
    }

    /// Drops all listeners.
    pub(super) fn forget(&self) {
        let state = std::mem::take(&mut *self.state());
        drop(state);
    }

    /// Registers the services of a node's process.
    pub(super) fn listen(&self, node: usize, listener: Listener) {
        self.reset(node);
        let listener = Arc::new(listener);
        self.change(|state| {
            state.dark.remove(&node);
            state.all_listeners.push(Arc::clone(&listener));
            state.listeners.insert(node, listener);
        });
    }

    /// Returns the function with which a process opens connections, until `life` is cancelled.
    pub(super) fn dial(&self, from: usize, life: CancellationToken) -> Dial {
        let network = self.clone();
        Arc::new(move |address| {
            let network = network.clone();
            let life = life.clone();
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

    /// Waits for the simulated delay of a message, and for as long as its path is blocked.
    pub(super) async fn pass(&self, from: usize, to: usize) {
        let mut changed = self.changed.subscribe();
        let mut delay = self.state().latency + entropy::rng().random_range(DELAY_MS);
        let slow = |node| self.state().slow.get(&node).copied().unwrap_or(0);
        let max_delay = slow(from).max(slow(to));
        if max_delay > 0 {
            delay += entropy::rng().random_range(0..max_delay);
        }
        if delay > 0 {
            sleep(Duration::from_millis(delay)).await;
        }
        while self.is_cut(from, to) {
            // This cannot fail, because the network holds the sender.
            let _ = changed.changed().await;
        }
    }

    fn is_cut(&self, from: usize, to: usize) -> bool {
        let state = self.state();
        let dark = |node| state.dark.contains(&node);
        state.cuts.contains(&(from, to)) || dark(from) || dark(to)
    }
}
