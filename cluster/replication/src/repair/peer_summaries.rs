//! Inventory summaries of the other members, and a cache of slots that were
//! compared with them. Pure.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use weir_core::{
    NodeId, Slot, SlotSet,
    blob::{Summaries, Summary, Version},
};
use weir_metadata::placement::view::View;

/// Summaries of a member's blobs, from its last response. Empty slots are omitted, because in a
/// large cluster each node holds few slots.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SparseSummaries {
    pub version: Version,
    slots: Vec<(Slot, Summary)>,
}

/// Summaries of the members that responded.
pub type PeerSummaries = BTreeMap<NodeId, Arc<SparseSummaries>>;

impl SparseSummaries {
    #[must_use]
    pub fn of(summaries: &Summaries) -> Self {
        let slots = Slot::all().zip(summaries.slots.iter().copied());
        Self {
            version: summaries.version,
            slots: slots.filter(|(_, summary)| summary.blobs > 0).collect(),
        }
    }

    #[must_use]
    pub fn summary(&self, slot: Slot) -> Summary {
        let index = self.slots.binary_search_by_key(&slot, |(slot, _)| *slot);
        index.map_or_else(|_| Summary::default(), |index| self.slots[index].1)
    }

    /// Returns the number that identifies this opening of the store, and the summary of a slot.
    #[must_use]
    pub fn state(&self, slot: Slot) -> (u64, Summary) {
        (self.version.opened, self.summary(slot))
    }

    /// Returns the slots that are not empty, in ascending order.
    pub fn slots(&self) -> impl Iterator<Item = (Slot, Summary)> + '_ {
        self.slots.iter().copied()
    }
}

/// The slots that were compared with each member, and both nodes' summaries at that time. While
/// neither summary changes, another comparison would find nothing to fetch.
#[derive(Default)]
pub struct ComparisonCache {
    pairs: HashMap<(NodeId, Slot), Pair>,
    /// All slots that were ever compared with each member, including those removed from `pairs`.
    ever_compared: BTreeMap<NodeId, SlotSet>,
}

struct Pair {
    theirs: Summary,
    ours: Summary,
    /// `true` if a blob was not fetched because this node would evict it.
    declined: bool,
}

impl Pair {
    /// Returns a lower bound of the number of declined blobs that the member still holds, given the
    /// current summaries.
    fn declined_blobs(&self, theirs: Summary, ours: Summary) -> u32 {
        let excess = |theirs: Summary, ours: Summary| theirs.blobs.saturating_sub(ours.blobs);
        if self.declined {
            excess(theirs, ours).min(excess(self.theirs, self.ours))
        } else {
            0
        }
    }
}

impl ComparisonCache {
    /// Returns `true` if the slot was compared when both nodes had the same summaries as now.
    pub(super) fn is_unchanged(
        &self,
        member: NodeId,
        slot: Slot,
        theirs: Summary,
        ours: Summary,
    ) -> bool {
        let pair = self.pairs.get(&(member, slot));
        pair.is_some_and(|pair| pair.theirs == theirs && pair.ours == ours)
    }

    /// Returns `true` if the slot was ever compared with the member, whatever the summaries were.
    pub(super) fn has_compared(&self, member: NodeId, slot: Slot) -> bool {
        self.ever_compared
            .get(&member)
            .is_some_and(|slots| slots.contains(slot))
    }

    /// Records a comparison.
    pub fn record(
        &mut self,
        member: NodeId,
        slot: Slot,
        [theirs, ours]: [Summary; 2],
        declined: bool,
    ) {
        let pair = Pair {
            theirs,
            ours,
            declined,
        };
        self.pairs.insert((member, slot), pair);
        self.ever_compared.entry(member).or_default().insert(slot);
    }

    /// Forgets the comparisons that later changes have made useless. Otherwise the cache would grow
    /// to cover every slot while clients write.
    pub(super) fn forget_changed(&mut self, own: &SparseSummaries, others: &PeerSummaries) {
        self.pairs.retain(|(member, slot), pair| {
            let theirs = others
                .get(member)
                .map_or(pair.theirs, |held| held.summary(*slot));
            let ours = own.summary(*slot);
            (pair.theirs, pair.ours) == (theirs, ours) || pair.declined_blobs(theirs, ours) > 0
        });
        self.pairs.shrink_to(2 * self.pairs.len());
    }

    /// Returns for each slot a lower bound of the number of blobs that this node declined and that
    /// another member still holds. For a member that is not among `others`, its last known summary
    /// is used.
    pub(super) fn declined(
        &self,
        own: &SparseSummaries,
        others: &PeerSummaries,
    ) -> HashMap<Slot, u64> {
        let mut declined = HashMap::new();
        for ((member, slot), pair) in self.pairs.iter().filter(|(_, pair)| pair.declined) {
            let theirs = others.get(member).map(|held| held.summary(*slot));
            let blobs = pair.declined_blobs(theirs.unwrap_or(pair.theirs), own.summary(*slot));
            let highest: &mut u64 = declined.entry(*slot).or_default();
            *highest = (*highest).max(blobs.into());
        }
        declined
    }

    /// Forgets members that have left and slots that this node no longer owns.
    pub(crate) fn retain_for(&mut self, view: &View) {
        let Some(current) = view.current() else {
            *self = Self::default();
            return;
        };
        let is_owned = |slot: &Slot| current.owners(*slot).any(|owner| owner == view.me());
        self.pairs
            .retain(|(member, slot), _| view.member(*member).is_some() && is_owned(slot));
        self.ever_compared
            .retain(|member, _| view.member(*member).is_some());
        for slots in self.ever_compared.values_mut() {
            let mut owned = SlotSet::new();
            slots
                .iter()
                .filter(is_owned)
                .for_each(|slot| owned.insert(slot));
            *slots = owned;
        }
    }

    /// Forgets the comparisons of these slots in which blobs were declined, so that those blobs are
    /// considered again.
    pub(crate) fn forget_declined_of(&mut self, slots: &BTreeSet<Slot>) {
        if slots.is_empty() {
            return;
        }
        self.pairs
            .retain(|(_, slot), pair| !(pair.declined && slots.contains(slot)));
    }

    /// Forgets all comparisons in which blobs were declined. A blob may have been leased since,
    /// which summaries do not reflect.
    pub(crate) fn forget_declined(&mut self) {
        self.pairs.retain(|_, pair| !pair.declined);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_comparisons_that_can_still_spare_work_take_memory() {
        let slots: Vec<_> = Slot::all().take(5).collect();
        let summary = |blobs| Summary {
            blobs,
            ..Summary::default()
        };
        let held = |blobs: [u32; 5]| SparseSummaries {
            version: Version::default(),
            slots: slots.iter().copied().zip(blobs.map(summary)).collect(),
        };
        let member = NodeId(2);
        let silent = NodeId(3);
        let mut cache = ComparisonCache::default();
        for (slot, declined) in slots.iter().zip([false, false, false, true, true]) {
            cache.record(member, *slot, [summary(2), summary(1)], declined);
        }
        cache.record(silent, slots[0], [summary(2), summary(1)], false);
        let others = PeerSummaries::from([(member, Arc::new(held([2, 3, 2, 3, 0])))]);
        cache.forget_changed(&held([1, 1, 2, 1, 1]), &others);
        assert_eq!(
            BTreeSet::from_iter(cache.pairs.keys().copied()),
            [(member, slots[0]), (member, slots[3]), (silent, slots[0])].into()
        );
        assert!(slots.iter().all(|slot| cache.has_compared(member, *slot)));
        assert!(!cache.has_compared(silent, slots[1]));
    }
}
