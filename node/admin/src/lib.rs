//! The admin listener: dashboard, status, metrics, health, and every change that an
//! operator makes.
//!
//! It listens on loopback unless `listen.admin` names another address. Client ports can serve it
//! too ([`public`]). Invariants:
//!
//! - a change is decided on state that is as new as the call: each begins with a read barrier;
//! - a command that could lose the last copy of a blob is rejected with advice, unless the caller
//!   says that the blob may be lost;
//! - reading the status changes nothing, and costs one small message for each member at most.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod attribution;
pub mod browse_service;
mod caveats;
mod cluster_handle;
mod configuration;
mod dashboard;
mod enforcement;
pub mod guard;
mod history;
pub mod joining;
mod members;
mod pages;
mod privacy;
mod progress;
pub mod public;
pub mod purges;
mod refs;
mod results;
mod service;
pub mod sources;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tonic::{
    Request, Status,
    service::{Routes, interceptor::InterceptedService},
};
use tower::layer::layer_fn;
use weir_archive::Archive;
use weir_auth::{access::AccessSource, tls::NodeCa};
use weir_cache::{
    grpc_status::from_error, publish::Publisher, read_through::Transfers, refs::RefFinder,
    removals::RemovalLog, result_finder::ResultFinder,
};
use weir_core::{ClusterId, Error, NodeId, background, disk::Disk, report::Report};
use weir_listener::{listen::admission::Limits, readiness::Readiness, telemetry::metrics::Metrics};
use weir_metadata::{consensus::Consensus, placement::view::View};
use weir_monitor::{
    Monitor, build_logs::BuildLogsService, history::History, links::Links, member_reports::Poller,
    status::ClusterStatus, tracker::Tracker,
};
use weir_proto::cluster::{
    admin_server::AdminServer, backups_server::BackupsServer, build_logs_server::BuildLogsServer,
    ca_rotation_server::CaRotationServer, history_server::HistoryServer, pins_server::PinsServer,
};
use weir_protocols::grpc::add_admitted;
use weir_replication::{
    chunking::purge::ChunkPurger,
    peer::{
        Peers,
        server::{ReportSource, ScrubTrigger},
    },
    retention::RetentionAdmin,
};
use weir_upstream::UpstreamClients;
use weir_web::browse::builds::BuildLogs;

use crate::{
    attribution::Attributed,
    cluster_handle::ClusterHandle,
    configuration::Configuration,
    dashboard::search::Searcher,
    history::HistoryService,
    members::{Members, rotate_ca::members::CaRotationService},
    purges::Purges,
    refs::{Refs, pins::PinsService},
    results::Results,
    service::AdminService,
    sources::{Sources, archive::backups::BackupsService},
};

pub use crate::refs::{filter::pin_label, keys as artifact_keys};

/// Dependencies of the admin listener.
pub struct AdminParts {
    pub me: NodeId,
    pub cluster: ClusterId,
    pub consensus: Arc<dyn Consensus>,
    pub view: watch::Receiver<Arc<View>>,
    pub peers: Arc<dyn Peers>,
    /// Marks pinned refs, previews configuration, and inspects blobs.
    pub retention: RetentionAdmin,
    pub chunks: ChunkPurger,
    pub removal_log: RemovalLog,
    /// Directory that stores the traffic history across restarts.
    pub history_folder: Arc<dyn Disk>,
    /// Finds the results of the action cache.
    pub results: ResultFinder,
    pub upstreams: Arc<UpstreamClients>,
    pub archive: Arc<Archive>,
    pub transfers: Transfers,
    /// The client port's services for refs, which copy from upstreams and observe the build
    /// reserve.
    pub client_refs: Option<(RefFinder, Publisher)>,
    /// Builds this node's own report.
    pub report: ReportSource,
    /// Starts a scrub of this node's copies.
    pub scrub: ScrubTrigger,
    pub readiness: Arc<Readiness>,
    pub metrics: Metrics,
    /// This node's copy of the cluster CA.
    pub ca: Arc<NodeCa>,
}

/// The admin services of a node. Each job, such as `Members` or `Refs`, holds only the dependencies
/// that it needs.
pub struct Admin {
    cluster: ClusterHandle,
    readiness: Arc<Readiness>,
    ca: Arc<NodeCa>,
    members: Arc<Members>,
    monitor: Arc<Monitor>,
    refs: Arc<Refs>,
    purges: Arc<Purges>,
    results: Arc<Results>,
    search: Arc<Searcher>,
    configuration: Arc<Configuration>,
    sources: Arc<Sources>,
    history: HistoryService,
}

pub(crate) type Admit = fn(Request<()>) -> Result<Request<()>, Status>;

impl Admin {
    /// Creates the services and starts their background tasks, which include polling all members,
    /// counting the bytes of refs and checking damaged refs. The tasks run as long as the services
    /// exist.
    #[must_use]
    pub fn start(parts: AdminParts) -> Arc<Self> {
        let (counted, last_census) = watch::channel(None);
        let report = parts.report;
        let archive = Arc::clone(&parts.archive);
        let report = Arc::new(move || Report {
            census: *last_census.borrow(),
            archive_trouble: archive.reader.trouble(),
            ..report()
        });
        let me = parts.me;
        let consensus = parts.consensus;
        let cluster = ClusterHandle {
            id: parts.cluster,
            me,
            consensus: Arc::clone(&consensus),
        };
        let poller = Poller {
            me,
            consensus,
            view: parts.view,
            peers: parts.peers,
            report,
        };
        let monitor = Arc::new(Monitor {
            cluster: parts.cluster,
            ca: parts.ca.clone(),
            history_folder: parts.history_folder.clone(),
            metrics: parts.metrics.clone(),
            poller: poller.clone(),
            retention: parts.retention.clone(),

            upstreams: parts.upstreams.clone(),
            tracker: Tracker::default(),
            links: Links::default(),
            history: Mutex::new(History::load(&*parts.history_folder)),
            last: Mutex::default(),
        });
        let (finder, publisher) = parts.client_refs.unzip();
        if let Some(publisher) = publisher {
            publisher.set_limits(Arc::<Monitor>::downgrade(&monitor));
        }
        let refs = Arc::new(Refs {
            finder,
            monitor: monitor.clone(),
            cluster: cluster.clone(),
            archive: parts.archive.clone(),
            removal_log: parts.removal_log.clone(),
            retention: parts.retention.clone(),
            client_permits: Semaphore::new(refs::pins::MAX_CONCURRENT_CLIENT_CALLS),
        });
        let results = Arc::new(Results {
            cluster: cluster.clone(),
            finder: parts.results.clone(),
        });
        let members = Arc::new(Members {
            cluster: cluster.clone(),
            ca: parts.ca.clone(),
            monitor: monitor.clone(),
            poller: poller.clone(),
            start_scrub: parts.scrub,
        });
        let purges = Arc::new(Purges {
            cluster: cluster.clone(),
            archive: parts.archive.clone(),
            chunks: parts.chunks.clone(),
            finder: parts.results.clone(),
            poller: poller.clone(),
            retention: parts.retention.clone(),
        });
        let search = Arc::new(Searcher {
            cluster: cluster.clone(),
            finder: parts.results.clone(),
            refs: refs.clone(),
            results: results.clone(),
            retention: parts.retention.clone(),
        });
        let configuration = Arc::new(Configuration {
            cluster: cluster.clone(),
            monitor: monitor.clone(),
            retention: parts.retention.clone(),
        });
        let sources = Arc::new(Sources {
            cluster: cluster.clone(),
            archive: parts.archive.clone(),
            retention: parts.retention.clone(),
            transfers: parts.transfers.clone(),
            upstreams: parts.upstreams.clone(),
        });
        let weak = || Arc::downgrade(&monitor);
        background::spawn("member-reports", |task| {
            weir_monitor::poll_in_background(weak(), task)
        });
        background::spawn("deduplication-statistics", |task| {
            weir_monitor::deduplication_stats::count_in_background(weak(), counted, task)
        });
        if let Some(log) = monitor.metrics.activity.builds() {
            background::spawn("build-starts", |task| {
                weir_monitor::build_logs::announce_starts(weak(), log, task)
            });
        }
        background::spawn("upgrade", |task| {
            members::upgrade::run(Arc::downgrade(&members), task)
        });
        background::spawn("hidden-pins", |task| {
            weir_monitor::hidden_pins::search_in_background(weak(), task)
        });
        background::spawn("ref-sweeps", |task| {
            refs::sweeps::run(Arc::downgrade(&refs), task)
        });
        background::spawn("replaced-refs", |task| {
            refs::replaced::keep_in_background(Arc::downgrade(&refs), task)
        });
        background::spawn("damaged-refs", |task| {
            refs::damage::watch_in_background(Arc::downgrade(&refs), task)
        });
        Arc::new(Self {
            cluster,
            readiness: parts.readiness,
            ca: parts.ca,
            history: HistoryService::new(refs.clone(), results.clone(), parts.transfers),
            members,
            monitor,
            refs,
            purges,
            results,
            search,
            configuration,
            sources,
        })
    }

    /// Returns the routes of the gRPC services and the HTTP routes: `/healthz` (the process is
    /// alive), `/readyz` (it can serve reads), `/readyz/quorum` (it also has a quorum), the
    /// dashboard, `/status`, and `/metrics` for Prometheus.
    #[must_use]
    pub fn routes(self: &Arc<Self>) -> Routes {
        let http = pages::routes().with_state(Arc::clone(self));
        let http = http.merge(self.readiness.routes());
        let (service, history) = self.query_services();
        let backups = BackupsService(Arc::clone(&self.refs));
        let backups = BackupsServer::with_interceptor(backups, service::admit);
        let routes = Routes::from(http)
            .add_service(service)
            .add_service(history)
            .add_service(backups)
            .add_service(self.pins_service());
        // The layers cover all routes, so a new service cannot omit them.
        let consensus = Arc::clone(&self.cluster.consensus);
        let waiting = axum::middleware::from_fn_with_state(consensus, enforcement::wait_for_nodes);
        let routes = routes.into_axum_router().layer(waiting);
        Routes::from(routes.layer(layer_fn(Attributed)))
    }

    /// Adds the services with which clients explain their misses to the routes of a client port.
    /// `PublicAdmin` claims all other calls of these services.
    pub fn add_for_clients(self: &Arc<Self>, routes: Routes, limits: &Arc<Limits>) -> Routes {
        let (service, history) = self.query_services();
        add_admitted(add_admitted(routes, service, limits), history, limits)
    }

    fn query_services(
        self: &Arc<Self>,
    ) -> (
        InterceptedService<AdminServer<AdminService>, Admit>,
        InterceptedService<HistoryServer<HistoryService>, Admit>,
    ) {
        let service = AdminService::new(Arc::clone(self));
        let admit = service::admit as Admit;
        let history = HistoryServer::with_interceptor(self.history.clone(), admit);
        let admit = service::admit_monitoring as Admit;
        (AdminServer::with_interceptor(service, admit), history)
    }

    /// Starts the task that records the last use of each client token.
    pub fn record_token_uses(&self, access: AccessSource) {
        background::spawn("token-uses", |task| {
            configuration::tokens::record_uses(Arc::downgrade(&self.configuration), access, task)
        });
    }

    /// Starts the task that erases the parts in which clients upload purged blobs again.
    pub fn erase_returned_parts(
        &self,
        returned: tokio::sync::mpsc::Receiver<weir_cache::parts::Returned>,
    ) {
        let search = self.purges.chunk_search();
        background::spawn("purge-returned-parts", |task| {
            purges::returned::erase(search, returned, task)
        });
    }

    /// Returns the Pins service, which client ports serve as well as the admin port.
    pub fn pins_service(
        self: &Arc<Self>,
    ) -> Attributed<InterceptedService<PinsServer<PinsService>, Admit>> {
        Attributed(PinsServer::with_interceptor(
            PinsService(Arc::clone(&self.refs)),
            refs::pins::admit as Admit,
        ))
    }

    /// Returns the service on the peer port that executes the steps of a CA rotation.
    pub fn ca_rotation_service(&self) -> CaRotationServer<CaRotationService> {
        self.members.ca_rotation_service()
    }

    /// Returns the service on the peer port that provides this node's build log.
    pub fn build_logs_service(&self) -> BuildLogsServer<BuildLogsService> {
        self.monitor.build_logs_service()
    }

    /// Returns a handle that reads the build logs of all members.
    #[must_use]
    pub fn build_logs(&self) -> Arc<dyn BuildLogs> {
        self.monitor.clone()
    }

    /// Returns a function that tells the web pages why pushes fail, if they do.
    #[must_use]
    pub fn push_failure(&self) -> weir_web::ui::PushFailureSource {
        let monitor = Arc::clone(&self.monitor);
        Arc::new(move || monitor.push_failure().map(|failure| failure.text()))
    }

    /// Returns the source of this node's report for its peers: [`AdminParts::report`], plus which
    /// members the node can reach.
    #[must_use]
    pub fn peer_report(self: &Arc<Self>) -> ReportSource {
        self.monitor.peer_report()
    }

    /// Returns the current status of the cluster, as this node sees it.
    pub async fn status(&self) -> ClusterStatus {
        self.monitor.status().await
    }

    /// Writes the traffic history and the build log to disk. Losing either does not affect the
    /// cluster.
    pub async fn save_history(&self) {
        self.monitor.save_history().await;
    }
}

/// Converts a cluster error to a gRPC status. It takes the error by value, to suit `map_err`.
fn to_status(error: Error) -> Status {
    from_error(&error)
}
