//! Placement: the table of the nodes that own each slot.
//!
//! ```text
//!   EpochPlan ──► ring of vnodes ──► walk from each slot ──► 16,384 × owners
//!   (agreed)      (ring.rs)          zones, hosts, cap       (this table)
//! ```
//!
//! The table is a pure function of the plan that Raft agreed on. Tests check these guarantees:
//!
//! - The same plan gives the same table on every node and in every build.
//! - A slot has min(R, nodes) distinct owners. They are in different zones if there are enough
//!   zones, and otherwise on different hosts if there are enough hosts.
//! - No node holds more than 1.03 times its fair share, unless no other node is suitable.
//! - Adding a node moves at most 1.24 times the necessary minimum, in clusters of up to ten nodes
//!   with zones of similar size. Growing one of several large zones moves more (1.32 times with
//!   four zones of four nodes), as a consequence of the cap.
//!
//! Spreading over zones takes priority over the cap. The opposite order would put two copies into
//! one zone whenever a small zone is at its cap, sacrificing tolerance of a zone failure (guarantee
//! P2) for balance.

mod choose;
pub mod degraded;
pub mod failure_impact;
pub mod preview;
#[cfg(test)]
mod preview_tests;
pub mod quorum_size;
pub mod record_quorum;
mod shares;
#[cfg(test)]
mod tests;
pub mod view;
#[cfg(test)]
mod view_tests;
mod watch;

use std::{collections::BTreeMap, fmt, sync::OnceLock};

use shares::{Participant, water_fill};
use weir_core::{Epoch, NodeId, Slot, types::ids::SLOTS};

use crate::{
    EpochPlan, Share,
    ring::{Ring, WEIGHT_LIMIT},
};

/// Maximum number of copies of a blob; a larger R is capped at this. It bounds the fan-out of every
/// write, and seven copies tolerate six losses.
pub const REPLICA_LIMIT: usize = 7;

/// Maximum number of nodes in a placement, which bounds the table. If there are more, those with
/// the largest IDs own nothing.
pub const NODE_LIMIT: usize = 4_096;

/// Maximum number of nodes, including the owners, that may hold a blob under one placement. Writers
/// look no further for fallback replicas, so readers need not either. If more nodes than this are
/// down, writes may find no quorum.
pub(crate) const REACH: usize = 32;

/// Maximum number of slots per node, as a percentage of its fair share.
const CAP_PERCENT: u64 = 103;

/// Owners of every slot in one epoch.
pub struct Placement {
    epoch: Epoch,
    /// Number of owners of each slot.
    width: usize,
    /// The nodes in ascending order of ID. A node's number is its index in this list.
    nodes: Vec<PlacedNode>,
    /// The zone names in ascending order. A zone's number is its index in this list.
    zones: Vec<String>,
    /// The node numbers of each slot's owners, `width` entries per slot. At two bytes per entry
    /// this takes 96 KiB for three copies, a quarter of what node IDs would take.
    table: Vec<u16>,
    ring: Ring,
    /// The node numbers of each slot's fallback replicas, computed on first use. They take 1.5 MB
    /// for all slots, and are cached because a read of many absent blobs needs thousands of them.
    fallbacks: Vec<OnceLock<Box<[u16]>>>,
}

/// A node in a placement, with its zone and host as numbers.
struct PlacedNode {
    id: NodeId,
    zone: u16,
    host: u16,
    weight: u32,
}

impl Placement {
    /// Computes the placement for an epoch plan. This takes a few milliseconds for ten nodes.
    #[must_use]
    pub fn compute(plan: &EpochPlan) -> Self {
        let (nodes, zones) = number(&plan.nodes);
        let width = (plan.replicas as usize)
            .clamp(1, REPLICA_LIMIT)
            .min(nodes.len());
        let ring = Ring::new(nodes.iter().map(|node| (node.id, node.weight)));
        let mut placement = Self {
            epoch: plan.epoch,
            width,
            table: Vec::new(),
            nodes,
            zones,
            ring,
            fallbacks: vec![OnceLock::new(); SLOTS],
        };
        placement.table = placement.choose_all();
        placement
    }

    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Returns the number of copies of each blob: R, or the number of nodes if that is smaller.
    #[must_use]
    pub fn width(&self) -> usize {
        self.width
    }

    /// Returns the owners of a slot in ring order.
    pub fn owners(&self, slot: Slot) -> impl ExactSizeIterator<Item = NodeId> + Clone + '_ {
        self.owner_numbers(slot)
            .iter()
            .map(|number| self.nodes[usize::from(*number)].id)
    }

    /// Returns the nodes that store a slot's blobs while owners are down, in order of preference.
    /// Nodes in zones without an owner come first, each group in ring order, up to the limit
    /// `REACH`. Readers and writers use the same order.
    pub fn fallbacks(&self, slot: Slot) -> impl Iterator<Item = NodeId> + '_ {
        let known = &self.fallbacks[slot.index()];
        let numbers = known.get_or_init(|| self.find_fallbacks(slot));
        numbers
            .iter()
            .map(|number| self.nodes[usize::from(*number)].id)
    }

    fn find_fallbacks(&self, slot: Slot) -> Box<[u16]> {
        let owners = self.owner_numbers(slot);
        let zone_of = |number: &u16| self.nodes[usize::from(*number)].zone;
        let zones: Vec<u16> = owners.iter().map(zone_of).collect();
        let others = self.walk(start_position(slot));
        let (further, near): (Vec<_>, Vec<_>) = others
            .filter(|number| !owners.contains(number))
            .partition(|number| !zones.contains(&zone_of(number)));
        let all = further.into_iter().chain(near);
        all.take(REACH.saturating_sub(self.width)).collect()
    }

    /// Returns the IDs of all nodes in the placement, in ascending order.
    pub fn nodes(&self) -> impl ExactSizeIterator<Item = NodeId> + Clone + '_ {
        self.nodes.iter().map(|node| node.id)
    }

    #[must_use]
    pub fn contains(&self, node: NodeId) -> bool {
        self.number_of(node).is_some()
    }

    /// Returns the index of a node's zone in `zones()`, or `None` if the node is not in the
    /// placement.
    #[must_use]
    pub fn zone(&self, node: NodeId) -> Option<usize> {
        Some(usize::from(self.nodes[self.number_of(node)?].zone))
    }

    /// Returns the names of all zones in the placement.
    #[must_use]
    pub fn zones(&self) -> &[String] {
        &self.zones
    }

    /// Returns the number of slots that a node owns.
    #[must_use]
    pub fn slots_of(&self, node: NodeId) -> usize {
        let Some(number) = self.number_of(node) else {
            return 0;
        };
        self.table
            .iter()
            .filter(|owner| usize::from(**owner) == number)
            .count()
    }

    /// Returns each node with the number of slots that it owns, counted in a single pass.
    pub fn slots_by_node(&self) -> impl Iterator<Item = (NodeId, usize)> + '_ {
        let mut slots = vec![0; self.nodes.len()];
        for number in &self.table {
            slots[usize::from(*number)] += 1;
        }
        self.nodes().zip(slots)
    }

    fn number_of(&self, node: NodeId) -> Option<usize> {
        self.nodes.binary_search_by_key(&node, |node| node.id).ok()
    }

    fn owner_numbers(&self, slot: Slot) -> &[u16] {
        &self.table[slot.index() * self.width..][..self.width]
    }

    /// Returns the numbers of all nodes in ring order, starting at `position`.
    fn walk(&self, position: u64) -> impl Iterator<Item = u16> + '_ {
        self.ring
            .walk(position)
            .filter_map(|node| self.number_of(node).map(|number| number as u16))
    }

    /// Returns each node's slot cap, which is exceeded only if all other suitable nodes have
    /// reached theirs.
    fn caps(&self) -> Vec<u64> {
        let shares = self.fair_shares();
        let cap = |share: u64| (share * CAP_PERCENT).div_ceil(100);
        shares.into_iter().map(cap).collect()
    }

    /// Returns each node's fair share of slots, based only on weights and zones.
    fn fair_shares(&self) -> Vec<u64> {
        let slots = SLOTS as u64;
        let width = self.width as u64;
        let spread = self.zones.len() >= self.width;
        let mut zones = vec![(0, 0); self.zones.len()];
        for node in &self.nodes {
            let (weight, count) = &mut zones[usize::from(node.zone)];
            *weight += u64::from(node.weight);
            *count += 1;
        }
        let participants: Vec<_> = zones
            .iter()
            .map(|&(weight, count)| Participant {
                weight,
                // With fewer zones than copies, each zone holds at least one copy of every slot.
                min: if spread { 0 } else { slots },
                max: if spread { slots } else { slots * count },
            })
            .collect();
        let shares = water_fill(slots * width, &participants);
        let mut fair = vec![0; self.nodes.len()];
        for (zone, share) in shares.into_iter().enumerate() {
            let members: Vec<_> = (0..self.nodes.len())
                .filter(|number| usize::from(self.nodes[*number].zone) == zone)
                .collect();
            let participants: Vec<_> = members
                .iter()
                .map(|number| Participant {
                    weight: u64::from(self.nodes[*number].weight),
                    min: 0,
                    max: slots,
                })
                .collect();
            for (number, share) in members.into_iter().zip(water_fill(share, &participants)) {
                fair[number] = share;
            }
        }
        fair
    }
}

/// Returns the ring position at which a slot begins. A slot is the first 14 bits of a hash, and a
/// position is the first 64.
fn start_position(slot: Slot) -> u64 {
    (slot.index() as u64) << (u64::BITS - SLOTS.ilog2())
}

/// Assigns numbers to nodes, zones and hosts.
fn number(shares: &BTreeMap<NodeId, Share>) -> (Vec<PlacedNode>, Vec<String>) {
    let shares = || shares.iter().take(NODE_LIMIT);
    let mut zones: Vec<String> = shares().map(|(_, share)| share.zone.clone()).collect();
    zones.sort_unstable();
    zones.dedup();
    let mut hosts = BTreeMap::new();
    let nodes = shares()
        .map(|(id, share)| {
            let zone = zones.partition_point(|zone| *zone < share.zone) as u16;
            // A node without a host label is a host of its own.
            let own = share.host.is_empty().then_some(*id);
            let next = hosts.len() as u16;
            let host = *hosts.entry((own, share.host.as_str())).or_insert(next);
            PlacedNode {
                id: *id,
                zone,
                host,
                weight: share.weight.clamp(1, WEIGHT_LIMIT),
            }
        })
        .collect();
    (nodes, zones)
}

impl fmt::Debug for Placement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Placement")
            .field("epoch", &self.epoch)
            .field("width", &self.width)
            .field("nodes", &self.nodes.len())
            .field("zones", &self.zones)
            .finish_non_exhaustive()
    }
}
