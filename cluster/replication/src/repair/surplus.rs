//! Surplus copies: a non-owner may drop those that every owner holds or declines.
//!
//! Pure. Promised, and pinned by a test over all answers: a blob is dropped
//! only on the word of every current owner, each counted once, and never by a
//! node that owns it.

use std::collections::BTreeMap;

use weir_core::{
    NodeId, Slot,
    blob::{Held, OfferVerdict, Summary},
};
use weir_state::placement::{REPLICA_LIMIT, view::View};

use super::peer_summaries::{PeerSummaries, SparseSummaries};

/// Set of owners, with one bit for each.
type Owners = u8;
const _: () = assert!(REPLICA_LIMIT <= Owners::BITS as usize);

/// Blobs that this node holds for others, and the verdicts of their owners.
pub struct SurplusCopies {
    blobs: Vec<Held>,
    /// For each blob, the owners that do not need this copy.
    released: Vec<Owners>,
}

impl SurplusCopies {
    /// Collects those of the blobs that this node does not own.
    #[must_use]
    pub fn new(view: &View, mut blobs: Vec<Held>) -> Self {
        blobs.retain(|blob| !view.owns(view.me(), blob.digest));
        Self {
            released: vec![0; blobs.len()],
            blobs,
        }
    }

    #[must_use]
    pub fn blobs(&self) -> &[Held] {
        &self.blobs
    }

    /// Blobs to offer to each owner, as indices into [`Self::blobs`].
    #[must_use]
    pub fn offers(&self, view: &View) -> BTreeMap<NodeId, Vec<usize>> {
        let mut offers: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
        for (place, blob) in self.blobs.iter().enumerate() {
            for owner in view.owners(blob.digest) {
                offers.entry(owner).or_default().push(place);
            }
        }
        offers
    }

    /// Records an owner's verdicts on the blobs at these indices.
    pub fn record(
        &mut self,
        view: &View,
        owner: NodeId,
        places: &[usize],
        verdicts: &[OfferVerdict],
    ) {
        for (place, verdict) in places.iter().zip(verdicts) {
            let mut owners = view.owners(self.blobs[*place].digest);
            let bit = owners.position(|node| node == owner);
            if let (Some(bit), OfferVerdict::Holds | OfferVerdict::Declines) = (bit, verdict) {
                self.released[*place] |= 1 << bit;
            }
        }
    }

    /// Copies that no owner needs.
    #[must_use]
    pub fn droppable(&self, view: &View) -> Vec<Held> {
        let needless = |(blob, released): &(&Held, &Owners)| {
            let owners = view.owners(blob.digest).len() as u32;
            owners > 0 && released.count_ones() == owners
        };
        let pairs = self.blobs.iter().zip(&self.released);
        pairs.filter(needless).map(|(blob, _)| *blob).collect()
    }
}

/// Summaries of a slot on this node and its owners, each with the number of the
/// store's opening. An owner whose volume is fenced wants what it has; when it is
/// back it has the same, and is to be asked again.
pub type SlotState = Vec<(u64, Summary)>;

/// A slot whose blobs are to be offered, and its state at that time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Offer {
    pub slot: Slot,
    pub blobs: u32,
    pub state: SlotState,
}

/// Surplus slots to offer: those where every owner answers, except where
/// `was_offered` says that they were offered not long ago, in the same state.
///
/// Offering to the owners that answer would let nothing be dropped, and tell them
/// nothing: they compare with everybody by themselves.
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

/// Slots that this node holds blobs of and does not own.
pub fn surplus_slots<'a>(
    view: &'a View,
    own: &'a SparseSummaries,
) -> impl Iterator<Item = (Slot, Summary)> + 'a {
    let owned = |slot: Slot| {
        let current = view.current();
        current.is_none_or(|current| current.owners(slot).any(|owner| owner == view.me()))
    };
    own.slots().filter(move |(slot, _)| !owned(*slot))
}
