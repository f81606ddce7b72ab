//! Computes the owners of blobs independently of the cluster's code.
//!
//! This module follows the specification of the placement and its ring, not their implementation,
//! so that it does not repeat the same mistakes:
//!
//! - A node of weight `w` (from 1 to 64) has 256 `w` points on the ring. Each point is the first
//!   eight bytes, big-endian, of SHA-256(`ring/v1/` id in 16 hex digits `/` number).
//! - A slot is the first 14 bits of a hash. Its walk around the ring starts at its lowest hash, and
//!   visits nodes in the order of their first point from there.
//! - Each of the min(R, 7, nodes) copies goes to the first visited node in a zone without a copy;
//!   failing that, on a host without a copy; failing that, anywhere. Among these candidates, a node
//!   at its cap is chosen only if none is below its cap.
//! - Slots are assigned in order. The cap is 103 % of the fair share, rounded up. For the fair
//!   share, all copies are divided among the zones by weight, and then among the nodes of each zone
//!   by weight. A zone takes at most one copy of a slot, or at least one if there are fewer zones
//!   than copies.

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
};

use sha2::{Digest as _, Sha256};

/// The number of slots into which the hash space is divided.
pub(crate) const SLOTS: usize = 16_384;

/// The location and weight of a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Place {
    pub zone: String,
    /// The node's host. An empty name means that the node shares its host with no other node.
    pub host: String,
    pub weight: u32,
}

/// The owners of every slot, by node id, in the order of the walk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Owners {
    slots: Vec<Vec<u64>>,
}

impl Owners {
    /// Computes the owners of all slots for `replicas` copies.
    #[must_use]
    pub fn of(replicas: u32, nodes: &BTreeMap<u64, Place>) -> Owners {
        let copies = (replicas.clamp(1, 7) as usize).min(nodes.len());
        let ring = ring(nodes);
        let caps = caps(copies, nodes);
        let mut held: BTreeMap<u64, u64> = BTreeMap::new();
        let slots = (0..SLOTS)
            .map(|slot| {
                let walk = walk(&ring, nodes.len(), (slot as u64) << 50);
                let owners = choose(copies, &walk, nodes, |node| {
                    held.get(&node).copied().unwrap_or(0) < caps[&node]
                });
                for owner in &owners {
                    *held.entry(*owner).or_default() += 1;
                }
                owners
            })
            .collect();
        Owners { slots }
    }

    /// Returns the owners of a blob.
    #[must_use]
    pub fn of_hash(&self, hash: &[u8; 32]) -> &[u64] {
        self.of_slot(usize::from(u16::from_be_bytes([hash[0], hash[1]])) >> 2)
    }

    /// Returns the number of slots that each node owns.
    #[must_use]
    pub fn counts(&self) -> BTreeMap<u64, u64> {
        let mut counts = BTreeMap::new();
        for owner in self.slots.iter().flatten() {
            *counts.entry(*owner).or_default() += 1;
        }
        counts
    }

    /// Returns the owners of a slot.
    #[must_use]
    pub fn of_slot(&self, slot: usize) -> &[u64] {
        &self.slots[slot]
    }
}

/// Returns the points of the ring with their node IDs. If two points collide, the lower ID wins.
fn ring(nodes: &BTreeMap<u64, Place>) -> BTreeMap<u64, u64> {
    let mut ring = BTreeMap::new();
    for (id, place) in nodes {
        for number in 0..256 * place.weight.clamp(1, 64) {
            let hash = Sha256::digest(format!("ring/v1/{id:016x}/{number}"));
            let place = hash[..8]
                .iter()
                .fold(0, |place: u64, byte| place << 8 | u64::from(*byte));
            ring.entry(place).or_insert(*id);
        }
    }
    ring
}

/// Returns each node once, in the order in which a walk around the ring from `from` visits them.
fn walk(ring: &BTreeMap<u64, u64>, nodes: usize, from: u64) -> Vec<u64> {
    let mut visited = Vec::with_capacity(nodes);
    let mut points = ring.range(from..).chain(ring.range(..from));
    while visited.len() < nodes {
        match points.next() {
            Some((_, id)) if !visited.contains(id) => visited.push(*id),
            Some(_) => {}
            None => break,
        }
    }
    visited
}

fn choose(
    copies: usize,
    walk: &[u64],
    nodes: &BTreeMap<u64, Place>,
    is_below_cap: impl Fn(u64) -> bool,
) -> Vec<u64> {
    let mut owners: Vec<u64> = Vec::with_capacity(copies);
    while owners.len() < copies {
        let zones: BTreeSet<&str> = owners.iter().map(|id| &*nodes[id].zone).collect();
        let hosts: BTreeSet<&str> = owners.iter().map(|id| &*nodes[id].host).collect();
        let is_new_zone = |id: &u64| !zones.contains(&*nodes[id].zone);
        let is_new_host = |id: &u64| nodes[id].host.is_empty() || !hosts.contains(&*nodes[id].host);
        let free: Vec<u64> = walk
            .iter()
            .copied()
            .filter(|id| !owners.contains(id))
            .collect();
        let only = |wanted: &dyn Fn(&u64) -> bool| -> Vec<u64> {
            free.iter().copied().filter(|id| wanted(id)).collect()
        };
        let candidates = [only(&is_new_zone), only(&is_new_host), free.clone()]
            .into_iter()
            .find(|candidates| !candidates.is_empty());
        let Some(candidates) = candidates else { break };
        let below_cap = candidates.iter().find(|id| is_below_cap(**id));
        owners.push(*below_cap.unwrap_or(&candidates[0]));
    }
    owners
}

/// Returns the maximum number of slots that each node is assigned while others are below their cap.
fn caps(copies: usize, nodes: &BTreeMap<u64, Place>) -> BTreeMap<u64, u64> {
    let slots = SLOTS as u64;
    let mut zones: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for (id, place) in nodes {
        zones.entry(&place.zone).or_default().push(*id);
    }
    let weight = |id: &u64| u64::from(nodes[id].weight.clamp(1, 64));
    let few_zones = zones.len() < copies;
    let containers = zones
        .values()
        .map(|members| Container {
            width: members.iter().map(weight).sum(),
            filled: if few_zones { slots } else { 0 },
            size: if few_zones {
                slots * members.len() as u64
            } else {
                slots
            },
        })
        .collect();
    let shares = water_fill(slots * copies as u64, containers);
    let mut caps = BTreeMap::new();
    for (members, share) in zones.values().zip(shares) {
        let containers = members
            .iter()
            .map(|id| Container {
                width: weight(id),
                filled: 0,
                size: slots,
            })
            .collect();
        for (id, share) in members.iter().zip(water_fill(share, containers)) {
            caps.insert(*id, (share * 103).div_ceil(100));
        }
    }
    caps
}

/// A container in the water-filling algorithm. It takes `width` units for each step of the common
/// level, up to `size` units in total.
#[derive(Clone, Copy)]
struct Container {
    width: u64,
    filled: u64,
    size: u64,
}

impl Container {
    /// Compares the levels at which two containers take their next unit.
    fn next_level(&self, other: &Container) -> Ordering {
        (u128::from(self.filled) * u128::from(other.width))
            .cmp(&(u128::from(other.filled) * u128::from(self.width)))
    }
}

/// Fills the containers unit by unit, lowest level first, until they hold `total`. Containers at
/// the same level are filled together, even if that exceeds `total`.
fn water_fill(total: u64, mut containers: Vec<Container>) -> Vec<u64> {
    while containers
        .iter()
        .map(|container| container.filled)
        .sum::<u64>()
        < total
    {
        let lowest = containers
            .iter()
            .filter(|container| container.filled < container.size)
            .min_by(|a, b| a.next_level(b))
            .copied();
        let Some(lowest) = lowest else { break };
        for container in &mut containers {
            if container.filled < container.size && container.next_level(&lowest).is_eq() {
                container.filled += 1;
            }
        }
    }
    containers
        .into_iter()
        .map(|container| container.filled)
        .collect()
}
