//! Preview of a change of members or settings: the slots and bytes that it would
//! move.
//!
//! The change is applied to a copy of the agreed state by the real `apply` function, so the preview
//! rejects the same changes and computes the same owners. Byte counts are estimates: each node's
//! reported usage is assumed to be spread evenly over its slots.

use std::collections::{BTreeMap, BTreeSet};

use weir_core::{Digest, Epoch, Error, NodeId, Slot, types::ids::SLOTS};

use super::Placement;
use crate::{
    ClusterState, Command, EpochPlan, Member, MemberStatus, RefRows, Response, Settings, apply,
    refs::{Ref, RefKey},
};

/// A change of members or settings to preview.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    /// No change. This previews the current data movement, from the oldest live epoch to the
    /// current one.
    Nothing,
    /// A node joins and becomes an owner.
    Join {
        zone: String,
        weight: u32,
    },
    Drain(NodeId),
    /// A member is removed as dead.
    Remove(NodeId),
    Relabel {
        id: NodeId,
        zone: String,
        host: String,
        weight: u32,
    },
    Settle(Settings),
}

/// The predicted effects of a change on placement and data movement.
#[derive(Debug)]
pub struct Preview {
    /// The epochs before and after the change. They are equal if no new epoch would begin.
    pub from: Epoch,
    pub to: Epoch,
    /// Number of copies of each blob before and after the change.
    pub copies: (usize, usize),
    /// Number of slot copies that would move to a new owner.
    pub moved: u64,
    /// Minimum number of slot copies that would have to move to reach the new fair shares.
    pub ideal: u64,
    /// Estimated number of bytes that the new owners would fetch.
    pub moved_bytes: u64,
    /// The effects on each node that is an owner before or after the change, ordered by ID.
    pub nodes: Vec<NodeMove>,
    /// The placeholder ID of the node that would join.
    pub newcomer: Option<NodeId>,
    /// The agreed state and placement after the change.
    pub state: ClusterState,
    pub placement: Placement,
}

/// The predicted effects of a change on one node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeMove {
    pub id: NodeId,
    pub zone: String,
    pub slots_before: u64,
    pub slots_after: u64,
    /// Number of slots that the node would gain. `fetches_bytes` is the data that it would fetch
    /// for them.
    pub gains: u64,
    pub fetches_bytes: u64,
    /// Estimated number of bytes that the node would hold afterwards.
    pub bytes_after: u64,
}

/// Computes the effects of a change. `bytes` is the storage usage that each node reports. A
/// rejected change returns [`Error::Invalid`].
pub fn preview(
    state: &ClusterState,
    change: &Change,
    bytes: &BTreeMap<NodeId, u64>,
) -> Result<Preview, Error> {
    let before = match change {
        Change::Nothing => state.epochs.first(),
        _ => state.epochs.last(),
    };
    let newcomer = matches!(change, Change::Join { .. }).then(|| fresh_id(state));
    let mut after = state.clone();
    for command in commands(change, newcomer) {
        let effects = apply(&mut after, &NoRefs, 0, command)?;
        if let Response::Refused { reason } = effects.response {
            return Err(Error::Invalid(reason));
        }
    }
    let none = EpochPlan {
        epoch: Epoch(0),
        replicas: 0,
        nodes: BTreeMap::new(),
        handed_off: BTreeSet::new(),
    };
    let before = Placement::compute(before.unwrap_or(&none));
    let placement = Placement::compute(after.epochs.last().unwrap_or(&none));
    let nodes = moves(&before, &placement, bytes);
    Ok(Preview {
        from: before.epoch(),
        to: placement.epoch(),
        copies: (before.width(), placement.width()),
        moved: nodes.iter().map(|node| node.gains).sum(),
        ideal: ideal(&before, &placement),
        moved_bytes: nodes.iter().map(|node| node.fetches_bytes).sum(),
        nodes,
        newcomer,
        state: after,
        placement,
    })
}

/// Returns the commands that would make the change.
fn commands(change: &Change, newcomer: Option<NodeId>) -> Vec<Command> {
    match (change.clone(), newcomer) {
        (Change::Join { zone, weight }, Some(id)) => {
            let own = format!("new-{id}");
            let member = Member {
                name: own.clone(),
                zone,
                host: own.clone(),
                weight,
                peer_address: own,
                client_address: String::new(),
                admin_address: String::new(),
                status: MemberStatus::Joining,
                boot: 0,
            };
            let nodes = vec![id];
            vec![
                Command::AddMember { id, member },
                Command::Activate { nodes },
            ]
        }
        (Change::Nothing | Change::Join { .. }, _) => Vec::new(),
        (Change::Drain(id), _) => vec![Command::Drain { id, on: true }],
        (Change::Remove(id), _) => vec![Command::Remove { id, force: true }],
        (
            Change::Relabel {
                id,
                zone,
                host,
                weight,
            },
            _,
        ) => vec![Command::Relabel {
            id,
            zone,
            host,
            weight,
        }],
        (Change::Settle(settings), _) => vec![Command::ChangeSettings {
            settings,
            replaces: None,
        }],
    }
}

/// Returns an unused ID for a node that would join. The real ID will be random, but the node's
/// share varies only slightly with its ID.
fn fresh_id(state: &ClusterState) -> NodeId {
    let hash = Digest::of(b"a node that joins").hash;
    let first = u64::from_be_bytes(*hash.first_chunk().unwrap_or(&[1; 8]));
    let taken = |id: &NodeId| state.members.contains_key(id) || state.removed.contains(id);
    (0..=u64::MAX)
        .map(|step| NodeId(first.wrapping_add(step)))
        .find(|id| !taken(id))
        .unwrap_or(NodeId(first))
}

fn moves(before: &Placement, after: &Placement, bytes: &BTreeMap<NodeId, u64>) -> Vec<NodeMove> {
    let ids: BTreeSet<_> = before.nodes().chain(after.nodes()).collect();
    let zone = |placement: &Placement, id| Some(placement.zones()[placement.zone(id)?].clone());
    let mut moves: BTreeMap<_, _> = ids
        .into_iter()
        .map(|id| {
            let node = NodeMove {
                id,
                zone: zone(after, id)
                    .or_else(|| zone(before, id))
                    .unwrap_or_default(),
                slots_before: before.slots_of(id) as u64,
                slots_after: after.slots_of(id) as u64,
                gains: 0,
                fetches_bytes: 0,
                bytes_after: 0,
            };
            (id, node)
        })
        .collect();
    let slot_bytes = slot_bytes(before, &moves, bytes);
    for (slot, bytes) in Slot::all().zip(slot_bytes) {
        let had = before.owners(slot);
        for owner in after.owners(slot) {
            let Some(node) = moves.get_mut(&owner) else {
                continue;
            };
            node.bytes_after += bytes;
            if !had.clone().any(|old| old == owner) {
                node.gains += 1;
                node.fetches_bytes += bytes;
            }
        }
    }
    moves.into_values().collect()
}

/// Estimates the size of one copy of each slot as the mean over its owners that reported their
/// usage. Falls back to the overall mean if none did.
fn slot_bytes(
    placement: &Placement,
    nodes: &BTreeMap<NodeId, NodeMove>,
    bytes: &BTreeMap<NodeId, u64>,
) -> Vec<u64> {
    if placement.width() == 0 {
        return vec![0; SLOTS];
    }
    let each: BTreeMap<_, _> = nodes
        .values()
        .filter(|node| node.slots_before > 0)
        .filter_map(|node| Some((node.id, bytes.get(&node.id)? / node.slots_before)))
        .collect();
    let mean = each.values().sum::<u64>() / each.len().max(1) as u64;
    Slot::all()
        .map(|slot| {
            let known = placement.owners(slot).filter_map(|owner| each.get(&owner));
            let (sum, count) =
                known.fold((0_u64, 0), |(sum, count), bytes| (sum + bytes, count + 1));
            sum.checked_div(count).unwrap_or(mean)
        })
        .collect()
}

/// Returns the minimum number of slot copies that must move, based only on fair shares.
fn ideal(before: &Placement, after: &Placement) -> u64 {
    let fair = |placement: &Placement| -> BTreeMap<_, _> {
        placement.nodes().zip(placement.fair_shares()).collect()
    };
    let had = fair(before);
    let more = |(id, share): (NodeId, u64)| {
        share.saturating_sub(had.get(&id).copied().unwrap_or_default())
    };
    fair(after).into_iter().map(more).sum()
}

/// An empty ref table, which suffices because no previewed change reads refs.
struct NoRefs;

impl RefRows for NoRefs {
    fn get(&self, _: &RefKey) -> Result<Option<Ref>, Error> {
        Ok(None)
    }
}
