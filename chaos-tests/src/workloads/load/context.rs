//! Shared state of the clients of a load: connections, history, ledger and meter.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use rand::{RngExt, SeedableRng, rngs::SmallRng};

use super::{
    Options,
    connection::Connection,
    ledger::{Acknowledged, Entry, Ledger},
    meter::Meter,
    scope::Scope,
};
use crate::checkers::history::{Clock, Kind, Operation, Outcome, Recorder};

/// Maximum number of breaches that are stored. More would only obscure the first ones.
const MAX_BREACHES: usize = 1_000;

/// The nodes that clients send requests to, by number. Clones share one list, so nodes can be
/// added, moved and removed while loads run.
#[derive(Clone, Default)]
pub struct Nodes {
    urls: Arc<Mutex<Vec<Option<String>>>>,
    scope: Scope,
}

impl Nodes {
    /// Returns a list of these URLs, numbered from 0.
    pub fn new(urls: impl IntoIterator<Item = String>) -> Nodes {
        Nodes {
            urls: Arc::new(Mutex::new(urls.into_iter().map(Some).collect())),
            scope: Scope::default(),
        }
    }

    /// Confines the clients of these nodes to a scope.
    #[must_use]
    pub fn within(self, scope: Scope) -> Nodes {
        Nodes { scope, ..self }
    }

    #[must_use]
    pub fn scope(&self) -> &Scope {
        &self.scope
    }

    /// Adds a node, and returns its number.
    pub fn add(&self, url: String) -> u16 {
        let mut urls = self.urls.lock();
        urls.push(Some(url));
        (urls.len() - 1) as u16
    }

    /// Changes the URL of a node, or removes it.
    pub fn set(&self, number: u16, url: Option<String>) {
        if let Some(place) = self.urls.lock().get_mut(usize::from(number)) {
            *place = url;
        }
    }

    /// Returns the numbers and URLs of the nodes that have not been removed.
    #[must_use]
    pub fn present(&self) -> Vec<(u16, String)> {
        let urls = self.urls.lock();
        let present = urls.iter().enumerate();
        present
            .filter_map(|(number, url)| Some((number as u16, url.clone()?)))
            .collect()
    }
}

/// An operation whose end time is not recorded yet.
#[derive(Clone, Copy)]
pub(super) struct PendingOperation {
    pub(super) process: u32,
    pub(super) node: u16,
    pub(super) key: u32,
    pub(super) uri: u8,
    pub(super) kind: Kind,
    pub(super) outcome: Outcome,
    pub(super) start: u64,
    pub(super) value: u64,
}

/// Shared state of the clients of a load.
pub struct LoadContext {
    pub seed: u64,
    pub clock: Clock,
    pub history: Recorder,
    pub ledger: Ledger,
    pub meter: Meter,
    nodes: Nodes,
    call_limit: Duration,
    /// The URL and the connection for each node. Connections are created on the load's thread.
    channels: Mutex<HashMap<u16, (String, Connection)>>,
    breaches: Mutex<Vec<String>>,
    counts: Mutex<BTreeMap<&'static str, u64>>,
}

impl LoadContext {
    /// Returns a context with its own connections and an empty history.
    #[must_use]
    pub fn new(options: Options) -> LoadContext {
        LoadContext {
            seed: options.seed,
            clock: options.clock,
            history: Recorder::default(),
            ledger: options.ledger,
            meter: options.meter,
            nodes: options.nodes,
            call_limit: options.call_limit,
            channels: Mutex::default(),
            breaches: Mutex::default(),
            counts: Mutex::default(),
        }
    }

    /// Returns a connection to a random node, or `None` if there are no nodes. Must be called on
    /// the load's thread.
    pub(crate) fn any_node(&self, rng: &mut SmallRng) -> Option<Connection> {
        let present = self.nodes.present();
        if present.is_empty() {
            return None;
        }
        let (number, url) = &present[rng.random_range(0..present.len())];
        self.node(*number, url)
    }

    /// Returns a connection to a random node other than `except`, unless that is the only node.
    pub(crate) fn other_node(&self, except: Option<u16>, rng: &mut SmallRng) -> Option<Connection> {
        let mut present = self.nodes.present();
        if present.len() > 1 {
            present.retain(|(number, _)| Some(*number) != except);
        }
        let (number, url) = present.get(rng.random_range(0..present.len().max(1)))?;
        self.node(*number, url)
    }

    fn node(&self, number: u16, url: &str) -> Option<Connection> {
        let mut channels = self.channels.lock();
        let known = channels.get(&number).filter(|(known, _)| known == url);
        let mut connection = match known {
            Some((_, connection)) => connection.clone(),
            None => match Connection::within(&self.nodes.scope, number, url, self.call_limit) {
                Ok(connection) => {
                    channels.insert(number, (url.to_owned(), connection.clone()));
                    connection
                }
                Err(error) => {
                    drop(channels);
                    self.breach(format!("node {number} has no usable URL {url}: {error}"));
                    return None;
                }
            },
        };
        connection.clock = self.clock;
        connection.meter = self.meter.clone();
        Some(connection)
    }

    /// Records a breach: a single response that violates a guarantee.
    pub(crate) fn breach(&self, what: String) {
        let mut breaches = self.breaches.lock();
        if breaches.len() < MAX_BREACHES {
            breaches.push(what);
        }
    }

    /// Returns the breaches recorded so far.
    #[must_use]
    pub(crate) fn breaches(&self) -> Vec<String> {
        self.breaches.lock().clone()
    }

    /// Counts a rare step of the workload, so that a test can check that the run exercised it.
    pub fn count(&self, what: &'static str) {
        *self.counts.lock().entry(what).or_default() += 1;
    }

    /// Returns the counts of rare steps, by name.
    #[must_use]
    pub fn counts(&self) -> BTreeMap<&'static str, u64> {
        self.counts.lock().clone()
    }

    /// Records an operation that ends now.
    pub(super) fn record(&self, operation: PendingOperation) {
        let end = self.clock.now();
        self.record_at(operation, end);
    }

    /// Records an operation that ended at `end`.
    pub(super) fn record_at(&self, operation: PendingOperation, end: u64) {
        self.history.record(Operation {
            process: operation.process,
            key: operation.key,
            kind: operation.kind,
            outcome: operation.outcome,
            node: operation.node,
            uri: operation.uri,
            start: operation.start,
            end,
            value: operation.value,
        });
    }

    /// Records an acknowledged push in the ledger.
    pub(crate) fn acknowledge(&self, node: u16, what: Acknowledged) {
        let at = self.clock.now();
        self.ledger.push(Entry { at, node, what });
    }
}

/// Returns a unique value for a write, made of the client's number and the write's number.
pub(super) fn unique(process: u32, number: u32) -> u64 {
    (u64::from(process) + 1) << 32 | u64::from(number)
}

/// Returns a random number generator with a separate sequence for each client.
pub(super) fn rng(seed: u64, process: u32) -> SmallRng {
    SmallRng::seed_from_u64(seed ^ u64::from(process).rotate_left(32))
}
