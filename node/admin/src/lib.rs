//! The admin listener: dashboard, status, metrics, health, and every change that an
//! operator makes.
//!
//! Whoever reaches it may change the cluster, so it listens on loopback unless
//! `listen.admin` names another address. Invariants:
//!
//! - a change is decided on state that is as new as the call: each begins with
//!   a read barrier;
//! - a command that could lose the last copy of a blob is refused with advice,
//!   unless the caller says that the blob may be lost;
//! - reading the status changes nothing, and costs one small message for each
//!   member at most.

pub mod archive;
pub mod browse_service;
mod build_logs;
mod capacities;
mod census;
mod change_settings;
pub mod chunk_search;
mod clocks;
mod copies;
mod damage;
mod dashboard;
mod data_sizes;
mod degraded;
mod history;
mod join_tokens;
pub mod joining;
mod links;
mod member_reports;
mod members;
mod metrics;
mod pages;
mod pins;
mod plan;
mod purge_blobs;
mod purge_chunks;
mod purges;
mod read_blobs;
mod refs;
mod restore;
mod results;
mod retention;
mod rotate_ca;
mod safe_to_stop;
mod scrub;
mod search;
mod service;
pub mod status;
mod status_document;
mod tail;
#[cfg(test)]
pub(crate) mod tests;
mod tracker;
mod unpushed;
mod upgrade;
pub mod upstreams;
mod verify_refs;

use std::{
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tonic::{
    Request, Status,
    service::{Routes, interceptor::InterceptedService},
};
use weir_core::{
    ClusterId, Error, NodeId,
    background::{self, Task},
    disk::Disk,
    report::Report,
    task::{spawn, spawn_blocking},
};
use weir_proto::cluster::{admin_server::AdminServer, pins_server::PinsServer};
use weir_replication::{
    chunking::purge::ChunkPurger,
    peer::{
        Peers,
        server::{ReportSource, ScrubTrigger},
    },
    retention::RetentionAdmin,
};
use weir_service::grpc_status::from_error;
use weir_state::{consensus::Consensus, placement::view::View};

pub use self::refs::filter::pin_label;
pub use self::refs::keys as artifact_keys;
use weir_archive::Archive;
use weir_auth::tls::NodeCa;
use weir_core::clock::unix_now;
use weir_server::{readiness::Readiness, telemetry::metrics::Metrics};
use weir_service::{read_through::Transfers, removals::RemovalLog, result_finder::ResultFinder};
use weir_upstream::UpstreamClients;

use self::{
    history::{History, Period},
    links::Links,
    member_reports::MemberReports,
    pins::PinsService,
    service::AdminService,
    tracker::Tracker,
};
use crate::status::ClusterStatus;

/// Interval of the background polls of all members. The start of a degradation is
/// known to this precision.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The same for each member of a large cluster, so that a node's idle traffic does not grow.
const POLL_INTERVAL_EACH: Duration = Duration::from_millis(500);
/// Attempts between two polls to reach the members that did not answer, so that this node stops
/// reporting them as unreachable soon after they are back.
const RETRIES_PER_POLL: u32 = 5;

/// Longest wait of a status request for the first leader after the node's start, and the interval
/// at which it checks.
const FIRST_LEADER_WAIT: Duration = Duration::from_secs(3);
const FIRST_LEADER_CHECK: Duration = Duration::from_millis(50);

/// Most traffic history that a crash costs.
const SAVE_INTERVAL: Duration = Duration::from_secs(600);

/// Dependencies of the admin listener.
pub struct AdminParts {
    pub me: NodeId,
    pub cluster: ClusterId,
    pub consensus: Arc<dyn Consensus>,
    pub view: watch::Receiver<Arc<View>>,
    pub peers: Arc<dyn Peers>,
    /// Marks pinned refs, previews rules, and inspects blobs.
    pub retention: RetentionAdmin,
    pub chunks: ChunkPurger,
    pub removal_log: RemovalLog,
    /// Keeps the traffic history through restarts.
    pub history_folder: Arc<dyn Disk>,
    /// Finds the results of the action cache.
    #[doc(hidden)]
    pub results: ResultFinder,
    #[doc(hidden)]
    pub upstreams: Arc<UpstreamClients>,
    #[doc(hidden)]
    pub archive: Arc<Archive>,
    #[doc(hidden)]
    pub transfers: Transfers,
    /// Makes this node's own report.
    pub report: ReportSource,
    /// Starts a scrub of this node's copies.
    pub scrub: ScrubTrigger,
    pub readiness: Arc<Readiness>,
    pub metrics: Metrics,
    /// This node's copy of the cluster CA.
    #[doc(hidden)]
    pub ca: Arc<NodeCa>,
}

/// The admin services of a node, with the latest reports of all members.
pub struct Admin {
    parts: AdminParts,
    tracker: Tracker,
    links: Links,
    // A blocking mutex: never held across an await.
    history: Mutex<History>,
    // A blocking mutex: held to take or put a pointer, never across an await.
    last: Mutex<Option<Arc<MemberReports>>>,
    client_turns: Semaphore,
}

pub(crate) type Admit = fn(Request<()>) -> Result<Request<()>, Status>;

impl Admin {
    /// Starts to poll all members, to count the bytes of refs and to check damaged ones in the background, for as long as
    /// the listener is served.
    #[must_use]
    pub fn start(mut parts: AdminParts) -> Arc<Self> {
        let (counted, last_census) = watch::channel(None);
        let (report, archive) = (parts.report, Arc::clone(&parts.archive));
        parts.report = Arc::new(move || {
            let census = *last_census.borrow();
            Report {
                census,
                archive_trouble: archive.reader.trouble(),
                ..report()
            }
        });
        let this = Arc::new(Self {
            history: Mutex::new(History::load(&*parts.history_folder)),
            parts,
            tracker: Tracker::default(),
            links: Links::default(),
            last: Mutex::new(None),
            client_turns: Semaphore::new(pins::CLIENT_TURNS),
        });
        background::spawn("member-reports", |task| {
            poll_in_background(Arc::downgrade(&this), task)
        });
        background::spawn("deduplication-statistics", |task| {
            census::count_in_background(Arc::downgrade(&this), counted, task)
        });
        background::spawn("damaged-refs", |task| {
            damage::watch_in_background(Arc::downgrade(&this), task)
        });
        this
    }

    /// Routes of the gRPC service and, over HTTP, of `/healthz` (the process
    /// lives), `/readyz` (it can answer reads), `/readyz/quorum` (and has a quorum),
    /// the dashboard, `/status`, and `/metrics` for Prometheus.
    #[must_use]
    pub fn routes(self: &Arc<Self>) -> Routes {
        let http = pages::routes().with_state(Arc::clone(self));
        let http = http.merge(self.parts.readiness.routes());
        let service = AdminService::new(Arc::clone(self));
        Routes::from(http)
            .add_service(AdminServer::with_interceptor(service, service::admit))
            .add_service(self.pins_service())
    }

    /// The one service of operators that client ports have too.
    #[doc(hidden)]
    pub fn pins_service(self: &Arc<Self>) -> InterceptedService<PinsServer<PinsService>, Admit> {
        PinsServer::with_interceptor(PinsService(Arc::clone(self)), pins::admit as Admit)
    }

    pub(crate) fn node(&self) -> NodeId {
        self.parts.me
    }

    /// This node's report for its peers: [`AdminParts::report`], and whom the node can reach.
    #[must_use]
    pub fn peer_report(self: &Arc<Self>) -> ReportSource {
        let admin = Arc::clone(self);
        Arc::new(move || Report {
            leaderless: admin.parts.consensus.roles().leader.is_none(),
            unreachable: admin.links.unreachable(),
            ..(admin.parts.report)()
        })
    }

    /// The cluster as this node sees it now.
    pub async fn status(&self) -> ClusterStatus {
        self.wait_for_first_leader().await;
        let reports = self.poll_members().await;
        let promises = self.promises(&reports);
        let last_hour = self.history.lock().total(Period::Hour, unix_now());
        status_document::document(&self.parts, &reports, promises, last_hour)
    }

    /// Writes the traffic history and the log of builds to disk. Nothing depends on either.
    pub async fn save_history(&self) {
        let (history, folder) = (
            self.history.lock().clone(),
            Arc::clone(&self.parts.history_folder),
        );
        let builds = self.parts.metrics.activity.builds();
        let save = move || {
            history.save(&*folder)?;
            builds.map_or(Ok(()), |builds| builds.save(&*folder))
        };
        if let Ok(Err(error)) = spawn_blocking(save).await {
            tracing::debug!(%error, "the history is not saved");
        }
    }

    /// Gives a node that has just started a moment to hear from the leader, so that it does not
    /// call a healthy cluster unavailable.
    async fn wait_for_first_leader(&self) {
        let parts = &self.parts;
        let is_early = || {
            parts.consensus.roles().leader.is_none()
                && member_reports::is_starting(&(parts.report)())
        };
        let deadline = tokio::time::Instant::now() + FIRST_LEADER_WAIT;
        while is_early() && tokio::time::Instant::now() < deadline {
            tokio::time::sleep(FIRST_LEADER_CHECK).await;
        }
    }

    async fn metrics_text(&self) -> String {
        let (parts, reports) = (&self.parts, self.last_reports().await);
        metrics::text(parts.me, &parts.metrics, &(parts.report)(), &reports)
            + &metrics::upstreams_text(&parts.upstreams)
    }

    /// Asks every member for its report, and keeps the answers.
    async fn poll_members(&self) -> Arc<MemberReports> {
        let reports = Arc::new(MemberReports::collect(&self.parts).await);
        self.links.record(&reports);
        let weaker = degraded::promises(&reports);
        self.tracker.record(Instant::now(), &weaker);
        *self.last.lock() = Some(Arc::clone(&reports));
        reports
    }

    /// The latest reports, at most a few seconds old; asked for now if there are none.
    async fn last_reports(&self) -> Arc<MemberReports> {
        let last = {
            let last = self.last.lock();
            last.clone()
        };
        match last {
            Some(reports) => reports,
            None => self.poll_members().await,
        }
    }

    /// Degraded promises, with how long each has been degraded.
    fn promises(&self, reports: &MemberReports) -> Vec<crate::status::DegradedGuarantee> {
        self.tracker
            .since(Instant::now(), &degraded::promises(reports))
    }
}

/// Converts an error of the cluster for `map_err`.
fn to_status(error: Error) -> Status {
    from_error(&error)
}

async fn poll_in_background(weak: Weak<Admin>, task: Task) {
    let (started, mut saved) = (Instant::now(), Instant::now());
    while let Some(admin) = weak.upgrade() {
        let run = task.begin();
        let reports = admin.poll_members().await;
        drop(run);
        let (now, watched) = (unix_now(), started.elapsed().as_secs());
        for (node, report) in reports.answers() {
            admin.history.lock().record(now, watched, node, report);
        }
        if saved.elapsed() >= SAVE_INTERVAL {
            saved = Instant::now();
            // A disk that hangs must not end the polls.
            let admin = Arc::clone(&admin);
            spawn(async move { admin.save_history().await });
        }
        drop(admin);
        let members = reports.members().len() as u32;
        let interval = POLL_INTERVAL.max(POLL_INTERVAL_EACH * members);
        let retries = async {
            loop {
                tokio::time::sleep(interval / RETRIES_PER_POLL).await;
                let Some(admin) = weak.upgrade() else { return };
                admin.links.retry(&admin.parts).await;
            }
        };
        // The timeout is the pause until the next poll.
        let _ = tokio::time::timeout(interval, retries).await;
    }
}
