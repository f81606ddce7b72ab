//! Polls all members, and holds the data that the status, metrics and dashboard show.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod build_logs;
pub mod build_reserve;
mod capacities;
pub mod clocks;
pub mod copies;
pub mod data_sizes;
pub mod deduplication_stats;
pub mod degraded;
pub mod hidden_pins;
pub mod history;
pub mod links;
pub mod member_reports;
pub mod metrics;
mod ref_limit;
mod remedies;
pub mod rule_faults;
pub mod safe_to_stop;
pub mod status;
pub mod status_document;
pub mod tail;
pub mod tracker;

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use weir_auth::tls::NodeCa;
use weir_core::{
    ClusterId, NodeId,
    background::Task,
    clock::unix_now,
    disk::Disk,
    report::Report,
    task::{spawn, spawn_blocking},
};
use weir_listener::telemetry::metrics::Metrics;
use weir_metadata::{
    consensus::{Consensus, cluster_now},
    leader_loop::LeaderJob,
};
use weir_replication::{peer::server::ReportSource, retention::RetentionAdmin};
use weir_upstream::UpstreamClients;

use self::{
    history::{History, Period},
    links::Links,
    member_reports::{MemberReports, Poller},
    tracker::Tracker,
};
use crate::status::{ClusterStatus, diagnosis::PushFailure};

/// Interval of the background polls of all members. The start of a degradation is
/// known to this precision.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Poll interval per member, which applies in a large cluster so that a node's idle traffic does
/// not grow with its size.
const POLL_INTERVAL_PER_MEMBER: Duration = Duration::from_millis(500);
/// Number of attempts between two polls to reach the members that did not respond, so that this
/// node stops reporting them as unreachable soon after they return.
const RETRIES_PER_POLL: u32 = 5;

/// Time that a status request waits for the first leader after the node's start, and the interval
/// at which it checks.
const FIRST_LEADER_TIMEOUT: Duration = Duration::from_secs(3);
const FIRST_LEADER_CHECK: Duration = Duration::from_millis(50);

/// Interval at which the traffic history is saved, and so the most that a crash can lose.
const SAVE_INTERVAL: Duration = Duration::from_secs(600);

/// The state of the cluster as this node sees it, with the latest reports of all members.
pub struct Monitor {
    pub cluster: ClusterId,
    pub ca: Arc<NodeCa>,
    pub history_folder: Arc<dyn Disk>,
    pub metrics: Metrics,
    pub poller: Poller,
    pub retention: RetentionAdmin,
    pub upstreams: Arc<UpstreamClients>,
    pub tracker: Tracker,
    pub links: Links,
    // Blocking mutexes: never held across an await.
    pub history: Mutex<History>,
    pub last: Mutex<Option<Arc<MemberReports>>>,
}

impl LeaderJob for Monitor {
    fn node(&self) -> (NodeId, &dyn Consensus) {
        (self.poller.me, &*self.poller.consensus)
    }
}

impl Monitor {
    fn now(&self) -> u64 {
        cluster_now(&*self.poller.consensus)
    }

    /// Returns the source of this node's report for its peers: its own report, plus the members and
    /// the leader that it cannot reach.
    pub fn peer_report(self: &Arc<Self>) -> ReportSource {
        let job = Arc::clone(self);
        Arc::new(move || Report {
            leaderless: job.poller.consensus.roles().leader.is_none(),
            unreachable: by_number(job.links.unreachable()).collect(),
            ..(job.poller.report)()
        })
    }

    /// Returns the cluster's status as this node sees it now.
    pub async fn status(&self) -> ClusterStatus {
        self.wait_for_first_leader().await;
        let reports = self.poll_members().await;
        let promises = self.promises(&reports);
        let last_hour = self.history.lock().total(Period::Hour, unix_now());
        status_document::document(self, &reports, promises, last_hour)
    }

    /// Writes the traffic history and the log of builds to disk. Nothing depends on either.
    pub async fn save_history(&self) {
        let history = self.history.lock().clone();
        let directory = Arc::clone(&self.history_folder);
        let builds = self.metrics.activity.builds();
        let save = move || {
            history.save(&*directory)?;
            builds.map_or(Ok(()), |builds| builds.save(&*directory))
        };
        if let Ok(Err(error)) = spawn_blocking(save).await {
            tracing::debug!(%error, "cannot save the traffic history and the build log");
        }
    }

    /// Waits briefly for a node that has just started to hear from the leader, so that it does not
    /// report a healthy cluster as unavailable.
    async fn wait_for_first_leader(&self) {
        let is_early = || {
            self.poller.consensus.roles().leader.is_none()
                && member_reports::is_starting(&(self.poller.report)())
        };
        let deadline = tokio::time::Instant::now() + FIRST_LEADER_TIMEOUT;
        while is_early() && tokio::time::Instant::now() < deadline {
            tokio::time::sleep(FIRST_LEADER_CHECK).await;
        }
    }

    pub async fn metrics_text(&self, may_see: impl Fn(&str) -> bool) -> String {
        let reports = self.last_reports().await;
        metrics::text(
            self.poller.me,
            &self.metrics,
            &(self.poller.report)(),
            &reports,
            &may_see,
        ) + &metrics::upstreams_text(&self.upstreams)
    }

    /// Fetches the report of every member, and caches the result.
    pub async fn poll_members(&self) -> Arc<MemberReports> {
        let mut reports = MemberReports::collect(&self.poller).await;
        reports.hidden_pins = self.tracker.hidden_pins();
        reports.waiting = self.tracker.waiting();
        reports.rule_faults = self.tracker.rule_faults.of(reports.view.state());
        if let Some(Ok(own)) = reports.by_node.get_mut(&self.poller.me) {
            own.unreachable
                .extend(by_number(self.links.unconnectable()));
        }
        let reports = Arc::new(reports);
        self.links.record(&reports);
        let degradations = degraded::promises(&reports);
        self.tracker.record(Instant::now(), &degradations);
        *self.last.lock() = Some(Arc::clone(&reports));
        reports
    }

    /// Returns the cached reports, which are at most a few seconds old. Polls the members if there
    /// are none yet.
    pub async fn last_reports(&self) -> Arc<MemberReports> {
        let last = {
            let last = self.last.lock();
            last.clone()
        };
        match last {
            Some(reports) => reports,
            None => self.poll_members().await,
        }
    }

    /// Returns the degraded guarantees, with how long each has been degraded.
    pub fn promises(&self, reports: &MemberReports) -> Vec<crate::status::DegradedGuarantee> {
        let degradations = degraded::promises(reports);
        let mut promises = self.tracker.since(Instant::now(), &degradations);
        for (promise, entry) in promises.iter_mut().zip(&degradations) {
            promise.remedy = remedies::remedy(reports, entry);
        }
        promises
    }

    /// Returns the reason why pushes are not stored, if there is one. It uses the cached reports,
    /// so that clients cannot cause polls.
    pub fn push_failure(&self) -> Option<PushFailure> {
        let reports = self.last.lock().clone()?;
        let current = reports.view.current()?;
        let owners = current.nodes().filter_map(|id| reports.report(id));
        let volumes = Vec::from_iter(owners.map(|report| report.volume.state()));
        let leader = self.poller.consensus.roles().leader;
        let has_leader = leader.is_some_and(|id| reports.is_up(id));
        let quorum = reports.view.write_quorum().min(current.width());
        PushFailure::of(has_leader, &volumes, quorum)
    }
}

pub async fn poll_in_background(weak: Weak<Monitor>, task: Task) {
    spawn(links::probe_in_background(weak.clone()));
    let started = Instant::now();
    let mut saved = Instant::now();
    while let Some(job) = weak.upgrade() {
        let run = task.begin();
        let reports = job.poll_members().await;
        drop(run);
        let now = unix_now();
        let watched = started.elapsed().as_secs();
        for (node, report) in reports.responding() {
            job.history.lock().record(now, watched, node, report);
        }
        if saved.elapsed() >= SAVE_INTERVAL {
            saved = Instant::now();
            // Save in a separate task, so that a hanging disk does not stop the polls.
            let job = Arc::clone(&job);
            spawn(async move { job.save_history().await });
        }
        drop(job);
        let members = reports.members().len() as u32;
        let interval = POLL_INTERVAL.max(POLL_INTERVAL_PER_MEMBER * members);
        let retries = async {
            loop {
                tokio::time::sleep(interval / RETRIES_PER_POLL).await;
                let Some(job) = weak.upgrade() else { return };
                job.links.retry(&job.poller).await;
            }
        };
        // The timeout is the pause until the next poll.
        let _ = tokio::time::timeout(interval, retries).await;
    }
}

/// Converts the keys of a map to the node IDs of a report.
fn by_number(causes: BTreeMap<NodeId, String>) -> impl Iterator<Item = (u64, String)> {
    causes.into_iter().map(|(id, cause)| (id.0, cause))
}
