//! Reports of all members, collected at one moment.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use tokio::{sync::watch, time::timeout};
use weir_core::{
    Error, NodeId,
    report::{CompressionRatio, Report, VolumeState},
};
use weir_replication::peer::{Peers, server::ReportSource};
use weir_state::{
    Member,
    consensus::{Consensus, Roles},
    placement::view::View,
};

/// Deadline for a member's report. A member that exceeds it counts as down.
pub(crate) const REPORT_DEADLINE: Duration = Duration::from_secs(2);

/// Time after its start in which a node of a healthy cluster may know no leader, or be
/// unreachable for peers that are still backing off.
const STARTING_SECONDS: u64 = 5;

/// The means to get a report from any member. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Poller {
    pub(crate) me: NodeId,
    pub(crate) consensus: Arc<dyn Consensus>,
    pub(crate) view: watch::Receiver<Arc<View>>,
    pub(crate) peers: Arc<dyn Peers>,
    /// Makes this node's own report.
    pub(crate) report: ReportSource,
}

/// The reports of all members, beside the placement view and the Raft roles.
pub(crate) struct MemberReports {
    pub(crate) view: Arc<View>,
    pub(crate) roles: Roles,
    /// The report of each member, or why there is none.
    pub(crate) by_node: BTreeMap<NodeId, Result<Report, String>>,
    /// The pinned refs that this node has found to be misses for clients.
    pub(crate) hidden_pins: Arc<super::hidden_pins::HiddenPins>,
}

/// Bytes that owners still have to fetch, and their transfer rate.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct PendingTransfer {
    pub(crate) bytes: u64,
    pub(crate) bytes_per_second: u64,
}

impl PendingTransfer {
    /// Estimated seconds until the transfer ends; none while nothing is fetched.
    pub(crate) fn seconds(self) -> Option<u64> {
        (self.bytes > 0 && self.bytes_per_second > 0)
            .then(|| self.bytes.div_ceil(self.bytes_per_second))
    }
}

impl MemberReports {
    pub(crate) async fn collect(poller: &Poller) -> Self {
        // The watched view follows a change a moment later, and an operator who
        // has just made a change wants to see it.
        let state = poller.consensus.state().borrow().clone();
        let known = poller.view.borrow().clone();
        let view = Arc::new(View::from_state(poller.me, &state, Some(&known)));
        let members: Vec<_> = view.state().members.keys().copied().collect();
        let asked: FuturesUnordered<_> = members
            .into_iter()
            .map(|id| async move { (id, fetch_report(poller, id).await) })
            .collect();
        let mut reports = Self {
            by_node: asked.collect().await,
            // After the reports, which may have taken long enough for an election.
            roles: poller.consensus.roles(),
            view,
            hidden_pins: Arc::default(),
        };
        reports.estimate_missing_bytes();
        reports
    }

    /// A node knows how many blobs it lacks before it knows their sizes: assumes the mean size
    /// in the cluster for those. Repair counts uncompressed bytes.
    fn estimate_missing_bytes(&mut self) {
        let bytes = self.sum(|report| report.bytes.max(report.uncompressed_bytes));
        let mean = bytes / self.sum(|report| report.blobs).max(1);
        for Report { repair, .. } in self.by_node.values_mut().flatten() {
            if repair.lacking_bytes == 0 {
                repair.lacking_bytes = repair.lacking_blobs.saturating_mul(mean.max(1));
            }
        }
    }

    /// The leader, if this node can reach it. One that only sends heartbeats takes no pushes
    /// from here.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.roles.leader.filter(|id| self.is_up(*id))
    }

    pub(crate) fn members(&self) -> &BTreeMap<NodeId, Member> {
        &self.view.state().members
    }

    pub(crate) fn report(&self, id: NodeId) -> Option<&Report> {
        self.by_node.get(&id)?.as_ref().ok()
    }

    /// Reports of the members that answer.
    pub(crate) fn answers(&self) -> impl Iterator<Item = (NodeId, &Report)> {
        let reports = self.by_node.iter();
        reports.filter_map(|(id, report)| Some((*id, report.as_ref().ok()?)))
    }

    /// The sum of a figure over the members that respond.
    pub(crate) fn sum(&self, of: fn(&Report) -> u64) -> u64 {
        let figures = self.answers().map(|(_, report)| of(report));
        figures.fold(0, u64::saturating_add)
    }

    /// The mean compression on the members that respond.
    pub(crate) fn compression(&self) -> CompressionRatio {
        CompressionRatio::of(self.answers().map(|(_, report)| report))
    }

    pub(crate) fn is_up(&self, id: NodeId) -> bool {
        self.report(id).is_some()
    }

    /// `true` if a node answers and has only just started.
    pub(crate) fn is_starting(&self, id: NodeId) -> bool {
        self.report(id).is_some_and(is_starting)
    }

    /// `true` if a node answers and its volume works, so that its copies count.
    pub(crate) fn serves(&self, id: NodeId) -> bool {
        self.report(id)
            .is_some_and(|report| report.volume.is_working())
    }

    /// `true` if a node accepts new blobs now.
    pub(crate) fn takes_blobs(&self, id: NodeId) -> bool {
        self.report(id)
            .is_some_and(|report| report.volume == VolumeState::Ok)
    }

    /// Bytes that all nodes together hold before they evict.
    pub(crate) fn high_water_bytes(&self) -> u64 {
        let reports = self.answers().map(|(_, report)| report);
        reports.map(|report| report.usage.high_water_bytes).sum()
    }

    pub(crate) fn pending_transfer(&self) -> PendingTransfer {
        self.answers()
            .fold(PendingTransfer::default(), |left, (_, report)| {
                PendingTransfer {
                    bytes: left.bytes + report.repair.lacking_bytes,
                    bytes_per_second: left.bytes_per_second + report.repair.bytes_per_second,
                }
            })
    }

    /// A member's name; of a node that left, its id.
    pub(crate) fn name(&self, id: NodeId) -> String {
        let member = self.members().get(&id);
        member.map_or_else(|| id.to_string(), |member| member.name.clone())
    }

    /// Names of the owners in the current epoch whose handoff is not done: they may
    /// lack blobs that they own.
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

/// Asks one member for its report; the reason as text if there is none.
pub(crate) async fn fetch_report(poller: &Poller, id: NodeId) -> Result<Report, String> {
    if id == poller.me {
        return Ok((poller.report)());
    }
    match timeout(REPORT_DEADLINE, poller.peers.report(id)).await {
        Ok(Ok(report)) => Ok(report),
        Ok(Err(Error::Unreachable { cause, .. })) => Err(cause),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err("it does not respond".into()),
    }
}
