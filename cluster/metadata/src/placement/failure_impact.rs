//! The impact of losing a node or a zone, computed from the placement alone.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use weir_core::{NodeId, Slot};

use super::{Placement, record_quorum::RecordQuorum, view::View};
use crate::ClusterState;

/// The impact of losing a group of nodes simultaneously, regardless of whether they are currently
/// up.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct FailureImpact {
    /// Number of members that are lost.
    pub nodes: u64,
    /// Number of Raft voters that are lost.
    pub voters: u64,
    /// Number of slots that lose every copy.
    pub slots_lost: u64,
    /// Number of slots that are left with a single copy.
    pub slots_single: u64,
    /// `true` if pushes would block because no majority of voters remains.
    pub majority_lost: bool,
    /// `true` if uploads would be rejected because fewer nodes remain than the write quorum.
    pub uploads_stop: bool,
    /// `true` if new blobs would be stored in fewer zones than before.
    pub fewer_zones: bool,
    /// Number of slots whose action results and key-value entries could not be looked up.
    pub slots_without_lookups: u64,
    /// Number of slots whose action results and key-value entries could not be written. These include
    /// the slots without lookups.
    pub slots_without_updates: u64,
    /// `true` if blobs that were just uploaded may be lost, because one copy acknowledges an upload.
    pub newest_lost: bool,
}

/// Returns the impact of losing each zone that has a member or an owner, keyed by zone name.
#[must_use]
pub fn impact_by_zone(
    state: &ClusterState,
    placement: &Placement,
    voters: &BTreeSet<NodeId>,
) -> BTreeMap<String, FailureImpact> {
    let owner = |id| Some(placement.zones()[placement.zone(id)?].clone());
    let member = |id: &NodeId| Some(state.members.get(id)?.zone.clone());
    impact_by(state, placement, voters, member, owner)
}

/// Returns the impact of losing each single node.
#[must_use]
pub fn impact_by_node(
    state: &ClusterState,
    placement: &Placement,
    voters: &BTreeSet<NodeId>,
) -> BTreeMap<NodeId, FailureImpact> {
    impact_by(state, placement, voters, |id| Some(*id), Some)
}

/// Returns the impact of losing each group of nodes. Members and owners are grouped separately,
/// because a member's zone can differ from its zone in the placement until the next epoch.
fn impact_by<K: Ord + Clone>(
    state: &ClusterState,
    placement: &Placement,
    voters: &BTreeSet<NodeId>,
    group_of_member: impl Fn(&NodeId) -> Option<K>,
    group_of_owner: impl Fn(NodeId) -> Option<K>,
) -> BTreeMap<K, FailureImpact> {
    let mut impacts: BTreeMap<K, FailureImpact> = BTreeMap::new();
    for id in state.members.keys() {
        if let Some(group) = group_of_member(id) {
            let impact = impacts.entry(group).or_default();
            impact.nodes += 1;
            impact.voters += u64::from(voters.contains(id));
        }
    }
    let width = placement.width();
    let acks = (state.settings.write_quorum as usize).clamp(1, width.max(1));
    let groups: Vec<K> = placement.nodes().filter_map(&group_of_owner).collect();
    for group in &groups {
        let left = || (0..).zip(&groups).filter(|(_, other)| *other != group);
        let zones: BTreeSet<_> = left()
            .map(|(number, _): (usize, _)| placement.nodes[number].zone)
            .collect();
        let impact = impacts.entry(group.clone()).or_default();
        impact.uploads_stop = left().count() < acks;
        impact.fewer_zones = zones.len() < acks.min(placement.zones().len());
        impact.newest_lost = acks == 1 && width > 1;
    }
    let RecordQuorum { read, write } = RecordQuorum::of(state, placement.epoch(), width);
    for slot in Slot::all() {
        let owners = placement.owner_numbers(slot);
        let owners = owners.iter().map(|number| &groups[usize::from(*number)]);
        for (index, group) in owners.clone().enumerate() {
            // Count each group only at its first occurrence.
            if owners.clone().take(index).any(|earlier| earlier == group) {
                continue;
            }
            let copies = owners.clone().filter(|owner| *owner == group).count();
            if let Some(impact) = impacts.get_mut(group) {
                impact.slots_lost += u64::from(copies == width);
                impact.slots_single += u64::from(copies + 1 == width);
                impact.slots_without_lookups += u64::from(copies + read > width);
                impact.slots_without_updates += u64::from(copies + read.max(write) > width);
            }
        }
    }
    let all = voters.len() as u64;
    for impact in impacts.values_mut() {
        impact.majority_lost = impact.voters > 0 && 2 * (all - impact.voters) <= all;
    }
    impacts
}

/// Counts the slots whose last copy may be on `node`: slots that it owns in a live epoch in which
/// all their other owners are in `unavailable`. Older epochs count too, because blobs may not have
/// been handed off yet.
#[must_use]
pub fn last_copies(
    placements: &[Arc<Placement>],
    node: NodeId,
    unavailable: &BTreeSet<NodeId>,
) -> u64 {
    let lost = |placement: &Placement, slot| {
        let mut owners = placement.owners(slot);
        owners.clone().any(|owner| owner == node)
            && owners.all(|owner| owner == node || unavailable.contains(&owner))
    };
    let slots = Slot::all().filter(|slot| placements.iter().any(|p| lost(p, *slot)));
    slots.count() as u64
}

/// Returns `true` if every action result and key-value entry can be looked up while only the nodes
/// in `responding` respond, and be written while only those in `storing` store it.
#[must_use]
pub fn serves_records(
    view: &View,
    responding: &BTreeSet<NodeId>,
    storing: &BTreeSet<NodeId>,
) -> bool {
    view.placements().iter().all(|placement| {
        let epoch = placement.epoch();
        let nodes = placement.nodes();
        let quorum = RecordQuorum::of(view.state(), epoch, placement.width());
        let roles = |id| {
            let is_member = view.member(id).is_some();
            [is_member, responding.contains(&id), storing.contains(&id)]
        };
        let roles: Vec<_> = nodes.map(roles).collect();
        Slot::all().all(|slot| {
            let owners = placement.owner_numbers(slot).iter();
            let owners = owners.map(|number| roles[usize::from(*number)]);
            let [members, responding, storing] =
                [0, 1, 2].map(|role| owners.clone().filter(|roles| roles[role]).count());
            let quorum = quorum.among(members, epoch == view.epoch());
            responding >= quorum.read && storing >= quorum.write
        })
    })
}

/// Counts the slots that have no owner among `nodes` in at least one live epoch.
#[must_use]
pub fn slots_without(placements: &[Arc<Placement>], nodes: &BTreeSet<NodeId>) -> u64 {
    let lost =
        |placement: &Placement, slot| !placement.owners(slot).any(|node| nodes.contains(&node));
    let slots = Slot::all().filter(|slot| placements.iter().any(|p| lost(p, *slot)));
    slots.count() as u64
}
