//! Determines which nodes are safe to stop, one at a time, so that every blob stays readable and
//! uploads and pushes continue.
//!
//! Each node is judged by what the remaining ones can do. A remaining node counts only if all the
//! others can reach it, since a client may use any of them. When in doubt, a node is not safe.

use std::collections::{BTreeMap, BTreeSet};

use weir_core::{
    NodeId,
    report::{Report, VolumeState},
};
use weir_state::placement::failure_impact::last_copies;

use crate::monitor::{capacities::OwnerCapacities, clocks, copies, member_reports::MemberReports};

/// Returns the sorted names of the nodes that are safe to stop.
pub(crate) fn names(reports: &MemberReports) -> Vec<String> {
    if reports.leader().is_none() {
        return Vec::new();
    }
    let capacities = OwnerCapacities::of(reports);
    let is_safe = |id: &NodeId| {
        let remaining = Remaining::without(reports, *id);
        remaining.have_majority() && remaining.take_uploads() && remaining.hold_blobs(&capacities)
    };
    // While clients reject one node, they depend on the nodes that they trust. The rejected node
    // itself may stop, since correcting its configuration takes a restart.
    let now = clocks::median_reported_time(reports);
    let has_untrusted = reports
        .responding()
        .any(|(_, it)| is_trusted(it, now) == Some(false));
    let is_needed = |report: &Report| has_untrusted && is_trusted(report, now) == Some(true);
    let spare = reports
        .responding()
        .filter(|(_, report)| !is_needed(report));
    let safe = spare.map(|(id, _)| id).filter(is_safe);
    let mut names: Vec<_> = safe.map(|id| reports.name(id)).collect();
    names.sort_unstable();
    names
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
        let usable = others().filter(|(id, _)| !cut_off.contains(id) && reports.serves(*id));
        Self {
            reports,
            stopped,
            usable: usable.collect(),
        }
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

    /// Returns `true` if enough owners accept blobs. A store reports rejections only for a short
    /// time after they happen, so an owner whose repair cannot store its missing blobs does not
    /// count either.
    fn take_uploads(&self) -> bool {
        let view = &self.reports.view;
        let is_owner = |id| view.current().is_some_and(|current| current.contains(id));
        let taking = self
            .usable
            .iter()
            .filter(|(id, Report { volume, repair, .. })| {
                let is_stuck = repair.lacking_blobs > 0 && !repair.trouble.is_empty();
                is_owner(**id) && *volume == VolumeState::Ok && !is_stuck
            });
        taking.count() >= view.write_quorum()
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
