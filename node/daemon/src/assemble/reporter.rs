//! A node's [`Report`], from which status, dashboard and metrics are derived.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Instant,
};

use weir_auth::tls::{Claims, Tls, acme::Acme};
use weir_core::{clock::unix_now, report::Report, shortage};
use weir_listener::telemetry::metrics::Metrics;
use weir_metadata::{ClusterVersion, consensus::Consensus, freshness::Freshness};
use weir_raft::DeferredConsensus;
use weir_replication::{
    chunking::{Chunked, purge::ChunkPurger},
    peer::server::ReportSource,
    repair::Repair,
    retention::RetentionTask,
};
use weir_store::LocalStore;

use super::{cluster::Cluster, notices, raft_files::RaftFiles};
use crate::{
    config::Config,
    data_dir::{DataDir, Origin},
    telemetry,
};

/// Collects a [`Report`] from the components of a node.
pub(super) struct Reporter {
    store: Arc<LocalStore>,
    chunked: Chunked,
    purger: ChunkPurger,
    consensus: Arc<DeferredConsensus>,
    raft_files: Arc<RaftFiles>,
    repair: Arc<Repair>,
    retention: Arc<RetentionTask>,
    marks_trouble: tokio::sync::watch::Receiver<String>,
    metrics: Metrics,
    /// Number of pushes and values that were acknowledged but dropped.
    dropped_pushes: Arc<AtomicU64>,
    client_tls: Option<Arc<Tls>>,
    acme: Arc<Acme>,
    notices: tokio::sync::watch::Receiver<Vec<String>>,
    is_private: bool,
    /// Claims by other clusters that this node is their member. `None` on a node that has joined
    /// its cluster, and so cannot have created one by mistake.
    claims: Option<Arc<Claims>>,
    started: Instant,
    upgraded_at: u64,
    holds_upgrade: bool,
}

impl Reporter {
    pub(super) fn new(
        config: &Config,
        data: &DataDir,
        cluster: &Cluster,
        metrics: Metrics,
        dropped_pushes: Arc<AtomicU64>,
        client_tls: Option<Arc<Tls>>,
    ) -> Self {
        Self {
            store: Arc::clone(&cluster.store),
            chunked: cluster.chunked.clone(),
            purger: ChunkPurger::new(cluster.replicated.clone()),
            consensus: Arc::clone(&cluster.consensus),
            raft_files: Arc::clone(&cluster.raft_files),
            repair: Arc::clone(&cluster.repair),
            retention: Arc::clone(&cluster.retention),
            marks_trouble: cluster.marks_trouble.clone(),
            metrics,
            dropped_pushes,
            client_tls,
            acme: Arc::clone(&cluster.acme),
            notices: notices::watch(config, data, cluster.enforced.clone()),
            is_private: config.start.is_private(data.identity()),
            claims: (data.identity().origin != Origin::Joined).then(|| cluster.peer_tls.claims()),
            started: Instant::now(),
            upgraded_at: cluster.upgraded_at,
            holds_upgrade: config.upgrade.hold,
        }
    }

    pub(super) fn into_source(self) -> ReportSource {
        Arc::new(move || self.report())
    }

    fn report(&self) -> Report {
        let uploads = self.chunked.counters();
        let mut store = self.store.report();
        store.volume.raft_lacking_bytes = self.raft_files.disk().lacking();
        let claim = self.claims.as_ref().and_then(|claims| claims.current());
        let freshness = self.consensus.freshness();
        Report {
            is_cut_off: freshness == Freshness::Expired,
            serves_alone: freshness == Freshness::Waived,
            ref_bytes: self.consensus.ref_bytes(),
            volume_bytes: self.raft_files.volume_bytes(),
            chunked_upload_bytes: uploads.uploaded_bytes,
            chunked_upload_new_bytes: uploads.new_bytes,
            traffic: self.metrics.traffic(),
            repair: self.repair.report(),

            state_reloads: self.raft_files.replaced(),
            raft_trouble: self.consensus.trouble().unwrap_or_default(),
            marks_trouble: self.marks_trouble.borrow().clone(),
            notices: [&self.notices.borrow()[..], &store.notices[..]].concat(),
            private: self.is_private,
            claimed_by: claim.map(|cluster| cluster.to_string()).unwrap_or_default(),
            shortage: shortage::lasting(),
            dropped_log_lines: telemetry::dropped_log_lines(),
            unkept_pushes: self.dropped_pushes.load(Relaxed),
            withdrawn_refs: self.retention.removed_refs(),
            newest_version: ClusterVersion::NEWEST.0,
            cluster_version: self.consensus.state().borrow().version.0,
            release_seconds: unix_now().saturating_sub(self.upgraded_at),
            holds_upgrade: self.holds_upgrade,
            up_seconds: self.started.elapsed().as_secs(),
            unix_seconds: unix_now(),
            certificate: self.client_tls.as_ref().map(|tls| tls.report()),
            acme_trouble: self.acme.trouble(),
            acme_domains: self.acme.domains(),
            untrusted_domains: self.acme.untrusted_domains(),
            searches_chunks: self.purger.is_searching(),
            ..store
        }
    }
}
