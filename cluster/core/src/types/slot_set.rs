//! Sets of slots, as bitmaps.

use std::fmt;

use super::ids::{SLOTS, Slot};

/// A set of slots, stored as one bit per slot.
#[derive(Clone, PartialEq, Eq)]
pub struct SlotSet {
    bits: Box<[u64; SLOTS / 64]>,
}

impl SlotSet {
    #[must_use]
    pub fn new() -> Self {
        Self {
            bits: Box::new([0; SLOTS / 64]),
        }
    }

    pub fn insert(&mut self, slot: Slot) {
        let index = slot.index();
        self.bits[index / 64] |= 1 << (index % 64);
    }

    #[must_use]
    pub fn contains(&self, slot: Slot) -> bool {
        let index = slot.index();
        self.bits[index / 64] & (1 << (index % 64)) != 0
    }

    /// Returns the number of slots in the set.
    #[must_use]
    pub fn count(&self) -> usize {
        let ones = self.bits.iter().map(|bits| bits.count_ones() as usize);
        ones.sum()
    }

    /// Returns the slots in the set in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = Slot> + '_ {
        Slot::all().filter(|slot| self.contains(*slot))
    }
}

impl Default for SlotSet {
    fn default() -> Self {
        Self::new()
    }
}

impl FromIterator<Slot> for SlotSet {
    fn from_iter<T: IntoIterator<Item = Slot>>(slots: T) -> Self {
        let mut set = Self::new();
        slots.into_iter().for_each(|slot| set.insert(slot));
        set
    }
}

impl fmt::Debug for SlotSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} slots", self.count())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_set_holds_what_was_put_in() {
        let slots: Vec<_> = Slot::all().filter(|slot| slot.index() % 63 == 5).collect();
        let set: SlotSet = slots.iter().copied().collect();
        assert_eq!(set.iter().collect::<Vec<_>>(), slots);
        assert_eq!(set.count(), slots.len());
        assert_eq!(Slot::all().collect::<SlotSet>().count(), SLOTS);
        assert_eq!(SlotSet::new().iter().next(), None);
    }
}
