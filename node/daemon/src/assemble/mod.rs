//! Composition of a node: creates every component and connects them, in three steps.
//!
//! 1. `storage` opens the Raft files and the blob store.
//! 2. `cluster` adds consensus, peers, replication, repair and retention.
//! 3. `services` builds what the three ports serve.
//!
//! ```text
//!   client port  grpc, http ─► service ┬──► Replicated ──┬──► LocalStore
//!                                      │                 └──► GrpcPeers ⇢ other nodes
//!                                      └──► RaftConsensus ⇢ other nodes
//!                Pins, PublicAdmin ──► admin
//!   peer port        PeerService ──► LocalStore       Raft ──► RaftConsensus
//!   admin port       admin ──► RaftConsensus, View, GrpcPeers, LocalStore
//! ```
//!
//! Raft starts in the background ([`RaftLifecycle`]), since the time to open the refs grows with
//! their number. Until then `DeferredConsensus` stands in for it, and blobs are served according to
//! the last known cluster state.

pub mod browsing;
mod client_port;
mod cluster;
mod full_stores;
mod notices;
mod peer_bytes;
pub(crate) mod peer_port;
mod raft_files;
mod raft_lifecycle;
mod replay;
mod reporter;
mod services;
mod storage;

use std::sync::Arc;

use tonic_health::ServingStatus;
use weir_admin::public::PublicAdmin;
use weir_core::task::spawn_blocking;
use weir_net::http2::WindowBudget;

pub use self::{
    client_port::{ClientPort, ClientPortParts, OutsideParts},
    raft_lifecycle::RaftLifecycle,
    services::NodeRoutes,
};
pub use self::{raft_lifecycle::RaftParts, storage::RaftStorage};
use weir_auth::{
    access::AccessSource,
    tls::{NodeTls, Tls},
};
use weir_listener::telemetry::metrics::Metrics;

use self::{cluster::Cluster, services::Services, storage::Storage};
use crate::{config::Config, data_dir::DataDir};

/// A running node, without its sockets.
pub struct Node {
    cluster: Cluster,
    services: Services,
}

impl Node {
    /// Opens the node's files, except the refs, and connects the components. Does not serve
    /// requests yet or wait for other nodes.
    pub async fn start(
        config: &Config,
        data: &DataDir,
        tls: Option<Arc<Tls>>,
    ) -> anyhow::Result<(Self, NodeRoutes, RaftLifecycle)> {
        let storage = Storage::open(config, data).await?;
        let (cluster, raft) = Cluster::start(config, data, tls.clone(), storage)?;
        let (services, routes) = Services::start(config, data, tls, &cluster).await?;
        Ok((Self { cluster, services }, routes, raft))
    }

    /// Returns the request and connection metrics, which the listeners update.
    #[must_use]
    pub fn metrics(&self) -> &Metrics {
        &self.services.metrics
    }

    /// Returns the service that handles operators' requests on the client ports.
    pub fn public_admin(&self) -> Arc<PublicAdmin> {
        Arc::clone(&self.services.public_admin)
    }

    /// Returns the TLS state of the peer port.
    pub(crate) fn peer_tls(&self) -> Arc<NodeTls> {
        Arc::clone(&self.cluster.peer_tls)
    }

    /// Returns the memory budget for enlarged flow control windows, which the listeners share.
    #[must_use]
    pub(crate) fn window_budget(&self) -> &WindowBudget {
        &self.cluster.window_budget
    }

    /// Returns the source of the access rules that the listeners enforce.
    #[must_use]
    pub fn access(&self) -> AccessSource {
        self.services.access.clone()
    }

    /// Begins the shutdown: reports not ready, and transfers Raft leadership.
    pub async fn leave(&self) {
        self.services.readiness.stop();
        self.services.health.set(ServingStatus::NotServing).await;
        if let Some(raft) = self.cluster.consensus.raft() {
            raft.hand_over().await;
        }
    }

    /// Shuts Raft down.
    pub(crate) async fn stop_raft(&self) {
        if let Some(raft) = self.cluster.consensus.raft() {
            raft.shutdown().await;
        }
    }

    /// Saves the traffic history, and closes the blob store.
    pub async fn close(self) -> anyhow::Result<()> {
        self.services.admin.save_history().await;
        let store = self.cluster.store;
        spawn_blocking(move || store.close()).await?;
        Ok(())
    }
}
