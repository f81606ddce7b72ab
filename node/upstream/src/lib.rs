//! The gRPC client of upstream caches.
//!
//! ```text
//!   UpstreamClients ─► Client ─┬─ index Link ───┬─ Breaker
//!    follows the     one per   └─ storage Link  └─ Transport: connection, credentials, timeouts
//!    agreed state    upstream
//!   RemoteInstance: a Client, an instance and a route; it makes the calls
//! ```
//!
//! Every response is checked against its request, and bounded in size and time. Hashes are not
//! checked here, but by `weir_cache::read_through`. Requests are built from scratch, so no client
//! header reaches an upstream.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod address;
mod blob_stream;
mod blobs;
mod breaker;
mod check;
mod client;
mod credentials;
mod failure;
mod features;
mod instance;
mod link;
mod lookups;
mod rate;
mod rejections;
mod transport;
mod withdrawals;

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;
use weir_cache::sources::{UpstreamCache, Upstreams};
use weir_listener::listen::caller::Caller;
use weir_metadata::ClusterState;

use self::instance::RemoteInstance;
pub use self::{
    address::Address,
    check::{CheckError, Services, check},
    client::{Client, Counts},
};

/// This node's connections to the upstreams of the cluster.
pub struct UpstreamClients {
    state: watch::Receiver<Arc<ClusterState>>,
    // A blocking mutex is enough: clients connect lazily, so creating one does not wait.
    clients: Mutex<Vec<Arc<Client>>>,
}

impl UpstreamClients {
    pub fn new(state: watch::Receiver<Arc<ClusterState>>) -> Arc<Self> {
        Arc::new(Self {
            state,
            clients: Mutex::default(),
        })
    }

    /// Returns the clients of the cluster's current upstreams, ordered by name. A client whose
    /// configuration has changed is replaced, and only its counters carry over.
    pub fn current(&self) -> Vec<Arc<Client>> {
        let mut clients = self.clients.lock();
        let state = self.state.borrow();
        let current = state.upstreams.iter().map(|(name, config)| {
            match clients.iter().find(|client| client.name == *name) {
                Some(client) if client.config == *config => Arc::clone(client),
                previous => {
                    let counts = previous.map(|client| Arc::clone(&client.counts));
                    Client::new(name, config, counts.unwrap_or_default())
                }
            }
        });
        let current: Vec<_> = current.collect();
        clients.clone_from(&current);
        current
    }
}

impl Upstreams for UpstreamClients {
    fn for_caller(&self, caller: &Caller) -> Vec<Arc<dyn UpstreamCache>> {
        let mut clients = self.current();
        clients.retain(|client| {
            // Skip an upstream that the request came through. It would miss again, and the
            // transfers of the two clusters would block each other.
            let cluster = client
                .features
                .lock()
                .and_then(|announced| announced.cluster);
            let is_on_route = cluster.is_some_and(|cluster| caller.via().contains(cluster));
            let is_shared = caller.shares_upstreams(&client.config.instance);
            client.config.covers(caller.instance()) && is_shared && !is_on_route
        });
        if clients.is_empty() {
            return Vec::new();
        }
        let cluster = self.state.borrow().cluster;
        let Some(via) = cluster.and_then(|cluster| caller.via().next_hop(cluster)) else {
            return Vec::new();
        };
        let instance = caller.instance();
        let space = caller.keyspace();
        let remote = |client| RemoteInstance::new(client, instance, space, via.clone());
        let remotes = clients.into_iter().map(remote);
        remotes.map(|remote| Arc::new(remote) as _).collect()
    }
}
