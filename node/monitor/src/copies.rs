//! Counts the reachable copies of the blobs in each slot.

use std::collections::{BTreeMap, BTreeSet};

use weir_core::{NodeId, Slot, report::Report, types::ids::SLOTS};
use weir_metadata::placement::Placement;

use crate::{member_reports::MemberReports, status::SlotCopies};

/// How many copies the blobs in a slot have, ordered from worst to best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Copies {
    None,
    One,
    Few,
    Quorum,
    Full,
}

/// Counts the slots by their number of copies on nodes that respond and whose volume works.
///
/// Until all owners of a slot have finished their handoff, the slot is counted by the epoch whose
/// owners have the fewest copies, since a blob may be on those owners alone. Other blobs that an
/// owner still has to fetch are not tracked per slot.
pub(crate) fn by_slot(reports: &MemberReports) -> SlotCopies {
    let view = &reports.view;
    let mut slots = BTreeMap::<Copies, u64>::new();
    let (Some(current), Some(plan)) = (view.current(), view.state().epochs.last()) else {
        return SlotCopies::default();
    };
    let placements: Vec<_> = (view.placements().iter())
        .map(|placement| (&**placement, serving(reports, placement)))
        .collect();
    let quorum = view.write_quorum();
    let of = |slot, (placement, serving): &(&Placement, BTreeSet<NodeId>)| {
        let owners = placement.owners(slot);
        match owners.filter(|owner| serving.contains(owner)).count() {
            0 => Copies::None,
            all if all >= current.width() => Copies::Full,
            1 => Copies::One,
            some if some >= quorum => Copies::Quorum,
            _ => Copies::Few,
        }
    };
    let is_empty = holds_nothing(reports);
    for slot in Slot::all() {
        let has_moved = is_empty || current.owners(slot).all(|id| plan.handed_off.contains(&id));
        let epochs = if has_moved { 1 } else { placements.len() };
        let copies = placements[..epochs].iter().map(|epoch| of(slot, epoch));
        if let Some(fewest) = copies.min() {
            *slots.entry(fewest).or_default() += 1;
        }
    }
    let count = |copies| slots.get(&copies).copied().unwrap_or_default();
    SlotCopies {
        full: count(Copies::Full),
        quorum: count(Copies::Quorum),
        few: count(Copies::Few),
        one: count(Copies::One),
        none: count(Copies::None),
    }
}

/// Returns the number of slots that may be missing a copy which the cluster will restore. This is
/// the larger of the number of slots that are not fully replicated and the number that repair may
/// still have to fill. Copies that a full store has evicted do not count, since waiting does not
/// bring them back.
pub fn under_replicated(reports: &MemberReports, copies: &SlotCopies) -> u64 {
    let Some(current) = reports.view.current() else {
        return 0;
    };
    let may_miss_any = current.width() > 1 && !holds_nothing(reports);
    let to_fill = reports.responding().map(|(id, report)| {
        let owned = || current.slots_of(id) as u64;
        match report.repair.lacking_blobs {
            _ if may_miss_any && !has_compared(report) => owned(),
            0 => 0,
            missing => missing.min(owned()),
        }
    });
    let to_fill = to_fill.sum::<u64>().min(SLOTS as u64);
    to_fill.max(SLOTS as u64 - copies.full)
}

/// Returns `true` if a node has compared its blobs with the other nodes since it started. Until
/// then it does not know which blobs it is missing.
pub(crate) fn has_compared(report: &Report) -> bool {
    report.repair.look_age_ms > 0 || report.repair.settled_epoch > 0
}

/// Returns `true` if every member responds and none has a blob, so that no copy can be missing.
pub(crate) fn holds_nothing(reports: &MemberReports) -> bool {
    let mut all = reports.by_node.values();
    all.all(|report| report.as_ref().is_ok_and(|report| report.blobs == 0))
}

fn serving(reports: &MemberReports, placement: &Placement) -> BTreeSet<NodeId> {
    placement.nodes().filter(|id| reports.serves(*id)).collect()
}
