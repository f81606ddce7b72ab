//! Determines which nodes are safe to stop, one at a time, so that every blob stays readable,
//! uploads and pushes continue, and action results and key-value entries can be read and written.
//!
//! Each node is judged by what the remaining ones can do. A remaining node counts only if all the
//! others can reach it, since a client may use any of them. When in doubt, a node is not safe.

use std::collections::{BTreeMap, BTreeSet};

use weir_core::{
    NodeId,
    report::{Report, VolumeState},
};
use weir_metadata::placement::failure_impact::{last_copies, serves_records};

use crate::{
    capacities::OwnerCapacities, clocks, copies, member_reports::MemberReports, status::NodeLoss,
};

/// The sorted names of the nodes that are safe to stop.
#[derive(Default)]
pub struct SafeToStop {
    pub entirely: Vec<String>,
    /// Nodes that the quorums of action results and key-value entries need even in a healthy
    /// cluster, as with two replicas. A rolling restart has to go ahead without them.
    pub except_results: Vec<String>,
}

impl SafeToStop {
    /// Judges each node. `losses` has the impact of losing each node of a healthy cluster.
    pub fn of(reports: &MemberReports, losses: &[NodeLoss]) -> Self {
        let mut safe = Self::default();
        if reports.leader().is_none() {
            return safe;
        }
        let capacities = OwnerCapacities::of(reports);
        for id in not_needed_for_trust(reports) {
            let remaining = Remaining::without(reports, id);
            let name = reports.name(id);
            let is_needed =
                |loss: &NodeLoss| loss.node == name && loss.loss.slots_without_updates > 0;
            if !remaining.serve_blobs_and_refs(&capacities) {
                continue;
            }
            if remaining.serve_records() {
                safe.entirely.push(name);
            } else if losses.iter().any(is_needed) {
                safe.except_results.push(name);
            }
        }
        safe.entirely.sort_unstable();
        safe.except_results.sort_unstable();
        safe
    }
}

/// Returns the responding nodes, without those that clients depend on because they reject the
/// certificate of another. The rejected node itself may stop, since correcting its configuration
/// takes a restart.
fn not_needed_for_trust(reports: &MemberReports) -> impl Iterator<Item = NodeId> {
    let now = clocks::median_reported_time(reports);
    let has_untrusted = reports
        .responding()
        .any(|(_, report)| is_trusted(report, now) == Some(false));
    let is_needed = move |report: &Report| has_untrusted && is_trusted(report, now) == Some(true);
    let spare = reports
        .responding()
        .filter(move |(_, report)| !is_needed(report));
    spare.map(|(id, _)| id)
}

/// Returns whether a node has a valid certificate for all its names, or `None` if it serves without
/// TLS.
fn is_trusted(report: &Report, now: u64) -> Option<bool> {
    Some(now < report.certificate?.expires_at && report.untrusted_domains.is_empty())
}

/// The nodes that can be relied on after one has stopped.
struct Remaining<'a> {
    reports: &'a MemberReports,
    stopped: NodeId,
    /// The remaining nodes that all others can reach and whose volume works. Raft needs the volume
    /// too.
    usable: BTreeMap<NodeId, &'a Report>,
}

impl<'a> Remaining<'a> {
    fn without(reports: &'a MemberReports, stopped: NodeId) -> Self {
        let others = || reports.responding().filter(|(id, _)| *id != stopped);
        let cut_off: BTreeSet<_> = others()
            .flat_map(|(_, report)| report.unreachable.keys())
            .collect();
        let usable = others().filter(|(id, _)| !cut_off.contains(&id.0) && reports.serves(*id));
        Self {
            reports,
            stopped,
            usable: usable.collect(),
        }
    }

    fn serve_blobs_and_refs(&self, capacities: &OwnerCapacities) -> bool {
        self.have_majority() && self.take_uploads() && self.hold_blobs(capacities)
    }

    fn serve_records(&self) -> bool {
        let responding = self.usable.keys().copied().collect();
        serves_records(&self.reports.view, &responding, &self.storing().collect())
    }

    /// Returns `true` if a majority of the voters participates in Raft, and the leader either is
    /// usable or is the stopped node and will be replaced.
    fn have_majority(&self) -> bool {
        let roles = &self.reports.roles;
        let votes = |id: &NodeId| {
            let report = self.usable.get(id);
            report.is_some_and(|report| report.raft_trouble.is_empty() && !report.leaderless)
        };
        let voting = roles.voters.iter().filter(|id| votes(id)).count();
        2 * voting > roles.voters.len()
            && roles
                .leader
                .is_some_and(|id| id == self.stopped || votes(&id))
    }

    /// Returns the nodes that accept blobs. A store reports rejections only for a short time after
    /// they happen, so a node whose repair cannot store its missing blobs does not count either.
    fn storing(&self) -> impl Iterator<Item = NodeId> {
        let storing = self.usable.iter().filter(|(_, report)| {
            let is_stuck = report.repair.lacking_blobs > 0 && !report.repair.trouble.is_empty();
            report.volume.state() == VolumeState::Ok && !is_stuck
        });
        storing.map(|(id, _)| *id)
    }

    /// Returns `true` if enough owners accept blobs.
    fn take_uploads(&self) -> bool {
        let view = &self.reports.view;
        let is_owner = |id: &NodeId| view.current().is_some_and(|current| current.contains(*id));
        self.storing().filter(is_owner).count() >= view.write_quorum()
    }

    /// Returns `true` if each slot of the stopped node has another owner that holds all of its
    /// blobs.
    fn hold_blobs(&self, capacities: &OwnerCapacities) -> bool {
        let view = &self.reports.view;
        let is_empty = copies::holds_nothing(self.reports);
        let is_complete = |report: &Report| {
            let repair = &report.repair;
            // With a write quorum of one, an acknowledged blob may have no second copy yet.
            let has_newest = view.write_quorum() > 1 || repair.settled;
            repair.lacking_blobs == 0 && (is_empty || copies::has_compared(report) && has_newest)
        };
        let holds_all = |id: &NodeId| {
            self.usable
                .get(id)
                .is_some_and(|report| is_complete(report))
                && !capacities.keeps_less(*id, self.stopped)
        };
        let owners = view.placements().iter().flat_map(|p| p.nodes());
        let incomplete = owners.filter(|id| !holds_all(id)).collect();
        last_copies(view.placements(), self.stopped, &incomplete) == 0
    }
}
