//! Reports of all members, collected at one moment.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use tokio::{sync::watch, time::timeout};
use weir_core::{
    Error, NodeId,
    report::{CompressionRatio, Report, VolumeState},
};
use weir_metadata::{
    Member,
    consensus::{Consensus, Roles},
    placement::view::View,
};
use weir_replication::peer::{Peers, server::ReportSource};

/// Timeout for a member's report. A member that exceeds it counts as down.
pub const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Time after a node's start during which, even in a healthy cluster, it may know no leader or be
/// unreachable for peers that are still backing off.
const STARTING_SECONDS: u64 = 5;

/// Time after the upgrade of the last node during which the cluster can be rolled back.
const ROLLBACK_SECONDS: u64 = 7 * 86_400;

/// Everything needed to fetch a report from any member. Cheap to clone.
#[derive(Clone)]
pub struct Poller {
    pub me: NodeId,
    pub consensus: Arc<dyn Consensus>,
    pub view: watch::Receiver<Arc<View>>,
    pub peers: Arc<dyn Peers>,
    /// Function that creates this node's own report.
    pub report: ReportSource,
}

/// The reports of all members, together with the placement view and the Raft roles.
pub struct MemberReports {
    pub view: Arc<View>,
    pub roles: Roles,
    /// The report of each member, or why there is none.
    pub by_node: BTreeMap<NodeId, Result<Report, String>>,
    /// The pinned refs that this node has found to be misses for clients.
    pub hidden_pins: Arc<super::hidden_pins::HiddenPins>,
    /// The refs that this node has found to wait for space under `build_reserve`.
    pub waiting: super::build_reserve::Waiting,
    /// The faults of the stored rules, with their fixes.
    pub rule_faults: Option<String>,
}

/// Bytes that owners still have to fetch, and their transfer rate.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct PendingTransfer {
    pub bytes: u64,
    pub bytes_per_second: u64,
}

impl PendingTransfer {
    /// Returns the estimated seconds until the transfer ends, or `None` while nothing is being
    /// fetched.
    pub(crate) fn seconds(self) -> Option<u64> {
        (self.bytes > 0 && self.bytes_per_second > 0)
            .then(|| self.bytes.div_ceil(self.bytes_per_second))
    }
}

impl MemberReports {
    pub async fn collect(poller: &Poller) -> Self {
        // Build the view from the latest state. The watched view lags by a moment, and an operator
        // who has just made a change expects to see it.
        let state = poller.consensus.state().borrow().clone();
        let known = poller.view.borrow().clone();
        let view = Arc::new(View::from_state(poller.me, &state, Some(&known)));
        let members: Vec<_> = view.state().members.keys().copied().collect();
        let fetches: FuturesUnordered<_> = members
            .into_iter()
            .map(|id| async move { (id, fetch_report(poller, id).await) })
            .collect();
        let mut reports = Self {
            by_node: fetches.collect().await,
            // Read the roles after the reports, which may have taken long enough for an election.
            roles: poller.consensus.roles(),
            view,
            hidden_pins: Arc::default(),
            rule_faults: None,
            waiting: Default::default(),
        };
        reports.estimate_missing_bytes();
        reports
    }

    /// Estimates the missing bytes of nodes that know how many blobs they are missing but not yet
    /// their sizes, using the cluster's mean blob size. Repair counts uncompressed bytes.
    fn estimate_missing_bytes(&mut self) {
        let bytes = self.sum(|report| report.bytes.max(report.uncompressed_bytes));
        let mean = bytes / self.sum(|report| report.blobs).max(1);
        for Report { repair, .. } in self.by_node.values_mut().flatten() {
            if repair.lacking_bytes == 0 {
                repair.lacking_bytes = repair.lacking_blobs.saturating_mul(mean.max(1));
            }
        }
    }

    /// Returns the leader, if this node can reach it. A leader whose heartbeats arrive but that
    /// cannot be called accepts no pushes from this node.
    pub fn leader(&self) -> Option<NodeId> {
        self.roles.leader.filter(|id| self.is_up(*id))
    }

    pub fn members(&self) -> &BTreeMap<NodeId, Member> {
        &self.view.state().members
    }

    pub fn report(&self, id: NodeId) -> Option<&Report> {
        self.by_node.get(&id)?.as_ref().ok()
    }

    /// Returns the reports of the members that responded.
    pub fn responding(&self) -> impl Iterator<Item = (NodeId, &Report)> {
        let reports = self.by_node.iter();
        reports.filter_map(|(id, report)| Some((*id, report.as_ref().ok()?)))
    }

    /// Returns the sum of a statistic over the members that responded.
    pub fn sum(&self, of: fn(&Report) -> u64) -> u64 {
        let figures = self.responding().map(|(_, report)| of(report));
        figures.fold(0, u64::saturating_add)
    }

    /// Returns the mean compression ratio of the members that responded.
    pub fn compression(&self) -> CompressionRatio {
        CompressionRatio::of(self.responding().map(|(_, report)| report))
    }

    pub fn is_up(&self, id: NodeId) -> bool {
        self.report(id).is_some()
    }

    /// Returns `true` if a node responds and has only just started.
    pub(crate) fn is_starting(&self, id: NodeId) -> bool {
        self.report(id).is_some_and(is_starting)
    }

    /// Returns `true` if a node responds and its volume works, so that its copies count.
    pub fn serves(&self, id: NodeId) -> bool {
        self.report(id)
            .is_some_and(|report| report.volume.state().is_working())
    }

    /// `true` if a node accepts new blobs now.
    pub(crate) fn takes_blobs(&self, id: NodeId) -> bool {
        self.report(id)
            .is_some_and(|report| report.volume.state() == VolumeState::Ok)
    }

    /// Returns the total bytes that the responding nodes can hold before they evict.
    pub fn high_water_bytes(&self) -> u64 {
        let reports = self.responding().map(|(_, report)| report);
        reports.map(|report| report.volume.high_water_bytes).sum()
    }

    pub(crate) fn pending_transfer(&self) -> PendingTransfer {
        self.responding()
            .fold(PendingTransfer::default(), |left, (_, report)| {
                PendingTransfer {
                    bytes: left.bytes + report.repair.lacking_bytes,
                    bytes_per_second: left.bytes_per_second + report.repair.bytes_per_second,
                }
            })
    }

    /// Returns the seconds until the cluster finalizes its upgrade by itself. Returns `None` if there
    /// is none to finalize, or while a node is down, has not been upgraded, or holds the upgrade.
    pub fn seconds_to_finalization(&self) -> Option<u64> {
        let version = self.view.state().version;
        let wait = |report: &Result<Report, String>| {
            let report = report.as_ref().ok()?;
            let is_ready = report.newest_version > version.0 && !report.holds_upgrade;
            is_ready.then(|| ROLLBACK_SECONDS.saturating_sub(report.release_seconds))
        };
        let waits: Option<Vec<_>> = self.by_node.values().map(wait).collect();
        waits?.into_iter().max()
    }

    /// Returns a member's name, or the node's id if it has left the cluster.
    pub fn name(&self, id: NodeId) -> String {
        let member = self.members().get(&id);
        member.map_or_else(|| id.to_string(), |member| member.name.clone())
    }

    /// Returns the names of the owners in the current epoch that have not finished their handoff,
    /// and so may be missing blobs that they own.
    pub(crate) fn owners_not_done(&self) -> Vec<String> {
        let Some(current) = self.view.state().epochs.last() else {
            return Vec::new();
        };
        let owners = current.nodes.keys();
        let open = owners.filter(|id| !current.handed_off.contains(id));
        let mut names: Vec<_> = open
            .filter_map(|id| Some(self.members().get(id)?.name.clone()))
            .collect();
        names.sort_unstable();
        names
    }
}

/// `true` if a node has only just started.
pub(crate) fn is_starting(report: &Report) -> bool {
    report.up_seconds < STARTING_SECONDS
}

/// Fetches one member's report. On failure, returns the reason as text.
pub async fn fetch_report(poller: &Poller, id: NodeId) -> Result<Report, String> {
    if id == poller.me {
        return Ok((poller.report)());
    }
    match timeout(REPORT_TIMEOUT, poller.peers.report(id)).await {
        Ok(Ok(report)) => Ok(report),
        Ok(Err(Error::Unreachable { cause, .. })) => Err(cause),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err("it does not respond".into()),
    }
}
