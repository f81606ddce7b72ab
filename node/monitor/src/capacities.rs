//! Detects nodes that evict blobs which a node with more capacity retains.
//!
//! Every full store is missing some blobs that others hold, because stores do not evict at the same
//! moment. A threshold on that number would make the status of every full cache flap. So the test
//! is the capacity per owned slot, which does not change with the load, and which shows the
//! shortage from the first eviction on, before repair has counted anything.

use std::collections::{BTreeMap, BTreeSet};

use weir_core::{
    NodeId,
    report::Report,
    types::units::display::{bytes_text, names_text},
};
use weir_metadata::placement::{Placement, degraded::Degraded, failure_impact::last_copies};

use crate::member_reports::MemberReports;

/// Compares the capacities of the owners.
pub(crate) struct OwnerCapacities<'a> {
    reports: &'a MemberReports,
    /// Capacity in bytes per owned slot, for each owner that responds. Empty if blobs have only one
    /// copy.
    per_slot: BTreeMap<NodeId, f64>,
}

impl<'a> OwnerCapacities<'a> {
    pub(crate) fn of(reports: &'a MemberReports) -> Self {
        let current = reports.view.current().filter(|current| current.width() > 1);
        let owners = current.into_iter().flat_map(Placement::slots_by_node);
        let per_slot = owners.filter_map(|(id, slots)| {
            let capacity = reports.report(id)?.volume.high_water_bytes;
            (slots > 0).then(|| (id, capacity as f64 / slots as f64))
        });
        Self {
            reports,
            per_slot: per_slot.collect(),
        }
    }

    /// Returns `true` if `node` has evicted blobs that `other` will retain for much longer.
    ///
    /// The capacity of a node that is down is unknown, and a volume may have grown. So the result
    /// is also `true` if `node` has declined more blobs than it holds, and `other` has not.
    pub(crate) fn keeps_less(&self, node: NodeId, other: NodeId) -> bool {
        let (Some(report), Some(capacity)) = (self.reports.report(node), self.per_slot.get(&node))
        else {
            return false;
        };
        let more = self.per_slot.get(&other);
        let declined_most = |report: &Report| report.repair.declined_blobs > report.blobs;
        evicts(report) && more.is_some_and(|more| is_much_less(*capacity, *more))
            || declined_most(report) && !self.reports.report(other).is_some_and(declined_most)
    }

    /// Returns `true` if a node evicts blobs that some other owner retains.
    pub(crate) fn is_short(&self, node: NodeId) -> bool {
        let mut owners = self
            .reports
            .view
            .current()
            .into_iter()
            .flat_map(|p| p.nodes());
        owners.any(|other| self.keeps_less(node, other))
    }

    /// Returns `true` if a node is the only owner with enough capacity for the older blobs of some
    /// slot.
    pub(crate) fn has_sole_copies(&self, node: NodeId) -> bool {
        let owners = self.per_slot.keys().copied();
        let smaller: BTreeSet<_> = owners.filter(|id| self.keeps_less(*id, node)).collect();
        !smaller.is_empty() && last_copies(self.reports.view.placements(), node, &smaller) > 0
    }

    /// Reports a degradation if blobs have fewer copies than configured because some volumes are
    /// much smaller than the largest.
    ///
    /// A node that is short of space only because it owns more slots, as the single node of a zone
    /// does, is not reported: that is normal for a full cache with equal volumes and uneven zones.
    pub(crate) fn unequal_volumes(&self) -> Option<Degraded> {
        let owners = self.per_slot.keys();
        let sizes =
            owners.filter_map(|id| Some((self.reports.report(*id)?.volume.high_water_bytes, *id)));
        let (largest_bytes, largest) = sizes.clone().max()?;
        let small = sizes.filter(|(size, id)| {
            is_much_less(*size as f64, largest_bytes as f64) && self.keeps_less(*id, largest)
        });
        let (smallest_bytes, _) = small.clone().min()?;
        let names = names_text(small.map(|(_, id)| self.reports.name(id)).collect());
        let what = format!(
            "older blobs have fewer than {} copies: {} keeps what is evicted on {names} (space \
             for {} against {})",
            self.reports.view.replicas(),
            self.reports.name(largest),
            bytes_text(largest_bytes),
            bytes_text(smallest_bytes),
        );
        let until = "the volumes are of similar size, or weights match their sizes";
        Some(Degraded::new("room", "P2", what, until))
    }
}

fn evicts(report: &Report) -> bool {
    report.volume.evicted_blobs > 0 || report.repair.declined_blobs > 0
}

/// Returns `true` if the first capacity is below three quarters of the second. Volumes and slot
/// shares that are meant to be equal differ by less than that.
fn is_much_less(capacity: f64, other: f64) -> bool {
    capacity < 0.75 * other
}
