//! Surplus copies: a non-owner may drop those that every owner holds or declines.
//!
//! These functions are pure. A test over all combinations of verdicts checks that a blob is dropped
//! only after every current owner, each counted once, has released it, and never by a node that
//! owns it.

use std::collections::BTreeMap;

use weir_core::{
    NodeId, Slot,
    blob::{Held, OfferVerdict, Summary},
};
use weir_metadata::placement::{REPLICA_LIMIT, view::View};

use super::peer_summaries::{PeerSummaries, SparseSummaries};

/// Set of owners, with one bit for each.
type Owners = u8;
const _: () = assert!(REPLICA_LIMIT <= Owners::BITS as usize);

/// Blobs that this node holds for others, and the verdicts of their owners.
pub(crate) struct SurplusCopies {
    blobs: Vec<Held>,
    /// For each blob, the owners that do not need this copy.
    released: Vec<Owners>,
}

impl SurplusCopies {
    /// Collects the blobs that this node does not own, and ignores the others.
    #[must_use]
    pub(crate) fn new(view: &View, mut blobs: Vec<Held>) -> Self {
        blobs.retain(|blob| !view.owns(view.me(), blob.digest));
        Self {
            released: vec![0; blobs.len()],
            blobs,
        }
    }

    #[must_use]
    pub(crate) fn blobs(&self) -> &[Held] {
        &self.blobs
    }

    /// Returns the blobs to offer to each owner, as indices into [`Self::blobs`].
    #[must_use]
    pub(crate) fn offers(&self, view: &View) -> BTreeMap<NodeId, Vec<usize>> {
        let mut offers: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
        for (index, blob) in self.blobs.iter().enumerate() {
            for owner in view.owners(blob.digest) {
                offers.entry(owner).or_default().push(index);
            }
        }
        offers
    }

    /// Records an owner's verdicts on the blobs at these indices.
    pub(crate) fn record(
        &mut self,
        view: &View,
        owner: NodeId,
        indices: &[usize],
        verdicts: &[OfferVerdict],
    ) {
        for (index, verdict) in indices.iter().zip(verdicts) {
            let mut owners = view.owners(self.blobs[*index].digest);
            let bit = owners.position(|node| node == owner);
            if let (Some(bit), OfferVerdict::Holds | OfferVerdict::Declines) = (bit, verdict) {
                self.released[*index] |= 1 << bit;
            }
        }
    }

    /// Returns the copies that no owner needs.
    #[must_use]
    pub(crate) fn droppable(&self, view: &View) -> Vec<Held> {
        let is_released = |(blob, released): &(&Held, &Owners)| {
            let owners = view.owners(blob.digest).len() as u32;
            owners > 0 && released.count_ones() == owners
        };
        let pairs = self.blobs.iter().zip(&self.released);
        pairs.filter(is_released).map(|(blob, _)| *blob).collect()
    }
}

/// Summaries of a slot on this node and on its owners, each with the number that identifies the
/// opening of the store. An owner whose volume is fenced responds that it wants even the blobs that
/// it holds. When the volume is back, its summaries are unchanged, but the blobs must be offered
/// again.
pub type SlotState = Vec<(u64, Summary)>;

/// A slot whose blobs are to be offered, and its state at that time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Offer {
    pub slot: Slot,
    pub blobs: u32,
    pub state: SlotState,
}

/// Returns the surplus slots to offer: those whose owners have all responded, unless `was_offered`
/// reports a recent offer in the same state.
///
/// Offering only to the owners that respond would achieve nothing. No copy could be dropped, and
/// those owners compare their slots with every member anyway.
#[must_use]
pub fn offers(
    view: &View,
    own: &SparseSummaries,
    others: &PeerSummaries,
    was_offered: impl Fn(&Offer) -> bool,
) -> Vec<Offer> {
    let Some(current) = view.current() else {
        return Vec::new();
    };
    let mut found = Vec::new();
    for (slot, ours) in surplus_slots(view, own) {
        let theirs = current
            .owners(slot)
            .map(|owner| others.get(&owner).map(|held| held.state(slot)));
        let Some(theirs) = theirs.collect::<Option<Vec<_>>>() else {
            continue;
        };
        let state = [vec![(own.version.opened, ours)], theirs].concat();
        let offer = Offer {
            slot,
            blobs: ours.blobs,
            state,
        };
        if !was_offered(&offer) {
            found.push(offer);
        }
    }
    found
}

/// Returns the slots that this node holds blobs of and does not own.
pub(crate) fn surplus_slots<'a>(
    view: &'a View,
    own: &'a SparseSummaries,
) -> impl Iterator<Item = (Slot, Summary)> + 'a {
    let owned = |slot: Slot| {
        let current = view.current();
        current.is_none_or(|current| current.owners(slot).any(|owner| owner == view.me()))
    };
    own.slots().filter(move |(slot, _)| !owned(*slot))
}
