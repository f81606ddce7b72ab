//! Owner selection, slot by slot.

use weir_core::{Slot, types::ids::SLOTS};

use super::{PlacedNode, Placement, start_position};

/// Conditions under which two nodes count as sufficiently far apart to hold copies of one slot,
/// strictest first.
const SPREADS: [fn(&PlacedNode, &PlacedNode) -> bool; 3] = [
    |a, b| a.zone != b.zone,
    |a, b| a.host != b.host,
    |a, b| a.id != b.id,
];

impl Placement {
    /// Chooses the owners of all slots, one slot after the other.
    pub(super) fn choose_all(&self) -> Vec<u16> {
        let caps = self.caps();
        let mut held = vec![0; self.nodes.len()];
        let mut table = Vec::with_capacity(self.width * SLOTS);
        let mut cached_walk = self.cached_walk(0);
        for slot in Slot::all() {
            // Most slots begin between the same two vnodes as the one before.
            if start_position(slot) > cached_walk.until {
                cached_walk = self.cached_walk(start_position(slot));
            }
            let owners = self.choose(&mut cached_walk, &held, &caps);
            for number in &owners {
                held[usize::from(*number)] += 1;
            }
            table.extend(owners);
        }
        table
    }

    /// Starts a cached walk of the ring from `position`, which following slots can reuse.
    fn cached_walk(&self, position: u64) -> CachedWalk<impl Iterator<Item = u16>> {
        CachedWalk {
            until: self.ring.alike_until(position),
            order: Vec::new(),
            rest: self.walk(position),
        }
    }

    /// Chooses the owners of one slot. Each copy goes to the first node on the walk that satisfies
    /// the strictest spread still possible, preferring nodes that are below their slot cap.
    fn choose(
        &self,
        cached_walk: &mut CachedWalk<impl Iterator<Item = u16>>,
        held: &[u64],
        caps: &[u64],
    ) -> Vec<u16> {
        let mut owners: Vec<u16> = Vec::with_capacity(self.width);
        for _ in 0..self.width {
            let found = SPREADS.iter().find_map(|differ| {
                let fits = |number: u16| {
                    let node = &self.nodes[usize::from(number)];
                    owners.iter().all(|owner| {
                        let owner = &self.nodes[usize::from(*owner)];
                        differ(node, owner)
                    })
                };
                let is_below_cap =
                    |number: u16| held[usize::from(number)] < caps[usize::from(number)];
                cached_walk
                    .find(|number| fits(number) && is_below_cap(number))
                    // All suitable nodes are at their cap, so ignore the cap.
                    .or_else(|| cached_walk.find(fits))
            });
            owners.extend(found);
        }
        owners
    }
}

/// A walk of the ring that remembers the nodes it has passed.
struct CachedWalk<W> {
    /// The last ring position whose walk is identical to this one.
    until: u64,
    order: Vec<u16>,
    rest: W,
}

impl<W: Iterator<Item = u16>> CachedWalk<W> {
    /// Returns the first node on the walk that satisfies `fits`.
    fn find(&mut self, fits: impl Fn(u16) -> bool) -> Option<u16> {
        let known = self.order.iter().copied().find(|number| fits(*number));
        known.or_else(|| {
            let further = self.rest.by_ref();
            further
                .inspect(|number| self.order.push(*number))
                .find(|number| fits(*number))
        })
    }
}
