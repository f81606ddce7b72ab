//! Consistent hash ring: vnodes at explicit points, walked in order.
//!
//! Invariants:
//!
//! - a vnode's position is the first eight bytes, big-endian, of
//!   SHA-256(`ring/v1/` node id `/` number), so every node of every build on
//!   every machine computes the same ring from the same members;
//! - a walk visits each node once, in the order of its first vnode from there.
//!
//! The `hashring` crate serves only as a sorted set of points. Its default hasher is deterministic,
//! but the input that `derive(Hash)` gives it is not (native endianness, `usize` prefixes), so
//! positions are computed here and the hasher passes them through. Its `get_with_replicas` is not
//! used, because it copies the whole ring on each call, returns vnodes rather than distinct nodes,
//! and ignores zones.

use std::hash::{BuildHasher, Hash, Hasher};

use hashring::HashRing;
use sha2::{Digest as _, Sha256};
use weir_core::NodeId;

/// Number of vnodes per unit of weight. With 256, the largest share among five equal nodes is
/// within 7% of the mean, and 100 nodes need only 25,600 points.
pub(crate) const VNODES_PER_WEIGHT: u32 = 256;

/// Maximum effective weight, which limits a node to 16,384 vnodes. Weights are relative, so a
/// cluster with larger values can scale all of them down.
pub const WEIGHT_LIMIT: u32 = 64;

/// Consistent hash ring of weighted nodes.
pub struct Ring {
    /// Vnodes by position, to find the start of a walk.
    points: HashRing<Vnode, PassThrough>,
    /// The node index of each vnode, in ring order. A walk passes hundreds of vnodes, too many to
    /// look up individually.
    order: Vec<u32>,
    nodes: Vec<NodeId>,
}

impl Ring {
    /// Builds a ring from nodes and their weights. Weights are clamped to the range from 1 to
    /// [`WEIGHT_LIMIT`]. Each node must appear only once.
    pub fn new(nodes: impl IntoIterator<Item = (NodeId, u32)>) -> Self {
        let mut vnodes = Vec::new();
        let mut ids = Vec::new();
        for (id, weight) in nodes {
            let node = ids.len() as u32;
            let number = VNODES_PER_WEIGHT * weight.clamp(1, WEIGHT_LIMIT);
            vnodes.extend((0..number).map(|number| (Vnode::new(id, number), node)));
            ids.push(id);
        }
        // If two vnodes collide (a chance of 1 in 2^64 per pair), the lower ID wins on every node,
        // regardless of input order.
        vnodes.sort_unstable_by_key(|(vnode, _)| (vnode.position, vnode.node));
        vnodes.dedup_by_key(|(vnode, _)| vnode.position);
        let order = vnodes.iter().map(|(_, node)| *node).collect();
        let placed = vnodes.into_iter().enumerate();
        let placed = placed.map(|(place, (vnode, _))| Vnode { place, ..vnode });
        let mut points = HashRing::with_hasher(PassThrough);
        points.batch_add(placed.collect());
        Self {
            points,
            order,
            nodes: ids,
        }
    }

    /// Returns each node once, in ring order starting at `position`.
    pub fn walk(&self, position: u64) -> impl Iterator<Item = NodeId> + '_ {
        let first = self.points.get(&Position(position));
        let (before, from) = self.order.split_at(first.map_or(0, |vnode| vnode.place));
        let mut seen = vec![false; self.nodes.len()];
        from.iter()
            .chain(before)
            .map(|node| *node as usize)
            .filter(move |node| !std::mem::replace(&mut seen[*node], true))
            .map(|node| self.nodes[node])
            .take(self.nodes.len())
    }

    /// Returns the last position whose walk is identical to the walk from `position`.
    pub(crate) fn alike_until(&self, position: u64) -> u64 {
        match self.points.get(&Position(position)) {
            Some(vnode) if vnode.position >= position => vnode.position,
            // The walk wraps.
            _ => u64::MAX,
        }
    }
}

/// One of a node's points on the ring.
#[derive(Clone, Copy)]
struct Vnode {
    position: u64,
    node: NodeId,
    /// The vnode's index in ring order.
    place: usize,
}

impl Vnode {
    fn new(node: NodeId, number: u32) -> Self {
        let hash: [u8; 32] = Sha256::digest(format!("ring/v1/{node}/{number}")).into();
        let mut first = [0; 8];
        first.copy_from_slice(&hash[..8]);
        Self {
            position: u64::from_be_bytes(first),
            node,
            place: 0,
        }
    }
}

impl Hash for Vnode {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.position);
    }
}

struct Position(u64);

impl Hash for Position {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.0);
    }
}

/// Hasher that returns a position as its own hash.
struct PassThrough;

impl BuildHasher for PassThrough {
    type Hasher = PositionHasher;

    fn build_hasher(&self) -> PositionHasher {
        PositionHasher(0)
    }
}

struct PositionHasher(u64);

impl Hasher for PositionHasher {
    fn write_u64(&mut self, position: u64) {
        self.0 = position;
    }

    fn write(&mut self, _: &[u8]) {
        unreachable!("positions are written as one u64");
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn walked(ring: &Ring, position: u64) -> Vec<u64> {
        ring.walk(position).map(|node| node.0).collect()
    }

    #[test]
    fn a_walk_visits_every_node_once_and_wraps() {
        let ring = Ring::new((1..=20).map(|id| (NodeId(id), 1)));
        for position in [0, 1 << 40, 1 << 63, u64::MAX] {
            let mut nodes = walked(&ring, position);
            nodes.sort_unstable();
            assert_eq!(nodes, (1..=20).collect::<Vec<_>>());
        }
        assert!(walked(&Ring::new([]), 0).is_empty());
    }

    #[test]
    fn the_order_of_members_does_not_matter() {
        let ahead = Ring::new((1..=9).map(|id| (NodeId(id), 1)));
        let back = Ring::new((1..=9).rev().map(|id| (NodeId(id), 1)));
        for slice in 0..256 {
            assert_eq!(walked(&ahead, slice << 56), walked(&back, slice << 56));
        }
    }

    #[test]
    fn walks_are_alike_up_to_a_vnode_and_no_further() {
        let ring = Ring::new((1..=5).map(|id| (NodeId(id), 1)));
        let mut position = 0;
        let mut arcs = 0;
        loop {
            let until = ring.alike_until(position);
            let here = walked(&ring, position);
            assert_eq!(here, walked(&ring, until), "from {position:x}");
            assert_eq!(until, ring.alike_until(until));
            arcs += 1;
            let Some(next) = until.checked_add(1) else {
                break;
            };
            position = next;
        }
        // There is one arc per vnode, plus the wrap-around after the last one.
        assert_eq!(arcs, ring.points.len() + 1);
        assert_eq!(Ring::new([]).alike_until(7), u64::MAX);
    }

    #[test]
    fn positions_are_pinned() {
        let vnode = Vnode::new(NodeId(1), 0);
        // printf 'ring/v1/0000000000000001/0' | sha256sum
        assert_eq!(vnode.position, 0xe8a0_0704_1e82_421d);
    }

    #[test]
    fn weights_are_bounded() {
        let ring = Ring::new([(NodeId(1), 0), (NodeId(2), u32::MAX)]);
        let expected = VNODES_PER_WEIGHT * (1 + WEIGHT_LIMIT);
        assert_eq!(ring.points.len(), expected as usize);
    }
}
