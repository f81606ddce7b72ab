//! Repair plan: the blobs to fetch next, and the condition for the handoff mark.
//!
//! These functions are pure: the same view, summaries and lists give the same plan. Tests over a
//! model of several nodes check these guarantees:
//!
//! - A blob is fetched once by each owner that is missing it, and by no other node.
//! - Slots with the fewest live owners come first, and within them the blobs with the fewest
//!   known copies.
//! - The work in progress is bounded in slots, blobs and bytes.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use weir_core::{
    Digest, NodeId, Slot, SlotSet,
    blob::{Held, SMALL_BLOB_BYTES},
    types::ids::SLOTS,
};
use weir_metadata::placement::view::View;

use super::{
    peer_summaries::{ComparisonCache, PeerSummaries, SparseSummaries},
    surplus,
};

/// Maximum number of slots in one batch. A peer accepts requests for twice as many.
const MAX_BATCH_SLOTS: usize = 512;
/// Maximum number of list entries in one batch, which take 6 MiB. A slot is never split, so a slot
/// with more entries forms a batch of its own.
const MAX_BATCH_ENTRIES: u64 = 128 << 10;
/// Maximum bytes, and maximum number of blobs, in one message of copies.
pub const BATCH_BYTES: u64 = 4 << 20;
pub const BATCH_BLOBS: usize = 4 << 10;

/// A slot to compare, and the members to compare it with.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Comparison {
    pub slot: Slot,
    pub members: Vec<NodeId>,
    /// Number of blobs that this node is missing, estimated from the blob counts.
    pub lacking: u64,
    /// Number of owners that respond and hold at least one blob of the slot.
    pub(super) live_owners: usize,
    /// Total number of entries in the lists to compare.
    entries: u64,
}

/// Returns the slots to query other members about: those that this node owns, and those in which it
/// holds surplus blobs. In a large cluster these are a small share of all slots.
#[must_use]
pub(crate) fn slots_to_ask(view: &View, own: &SparseSummaries) -> SlotSet {
    let current = view.current();
    let owns = |slot: &Slot| {
        current.is_some_and(|current| current.owners(*slot).any(|owner| owner == view.me()))
    };
    let surplus = surplus::surplus_slots(view, own).map(|(slot, _)| slot);
    Slot::all().filter(owns).chain(surplus).collect()
}

/// Returns this node's slots in which another member may hold a blob that is missing here. Slots
/// with the fewest live owners come first.
#[must_use]
pub fn comparisons(
    view: &View,
    own: &SparseSummaries,
    others: &PeerSummaries,
    compared: &ComparisonCache,
) -> Vec<Comparison> {
    let Some(current) = view.current() else {
        return Vec::new();
    };
    let mut filled = vec![false; SLOTS];
    for (slot, _) in others.values().flat_map(|held| held.slots()) {
        filled[slot.index()] = true;
    }
    let mut found = Vec::new();
    for slot in Slot::all().filter(|slot| filled[slot.index()]) {
        if !current.owners(slot).any(|owner| owner == view.me()) {
            continue;
        }
        let ours = own.summary(slot);
        let mut comparison = Comparison {
            slot,
            members: Vec::new(),
            lacking: 0,
            live_owners: 0,
            entries: u64::from(ours.blobs),
        };
        for (member, held) in others {
            let theirs = held.summary(slot);
            if theirs.blobs > 0
                && theirs != ours
                && !compared.is_unchanged(*member, slot, theirs, ours)
            {
                comparison.members.push(*member);
                comparison.entries += u64::from(theirs.blobs);
                let more = theirs.blobs.saturating_sub(ours.blobs);
                comparison.lacking = comparison.lacking.max(u64::from(more));
            }
        }
        if comparison.members.is_empty() {
            continue;
        }
        let holds = |owner: NodeId| match others.get(&owner) {
            Some(held) => held.summary(slot).blobs > 0,
            None => owner == view.me() && ours.blobs > 0,
        };
        comparison.live_owners = current.owners(slot).filter(|owner| holds(*owner)).count();
        found.push(comparison);
    }
    found.sort_by_key(|comparison| (comparison.live_owners, comparison.slot));
    found
}

/// Removes the slots that have only just begun to differ from the plan, and returns them.
///
/// While clients write, some slots always differ by uploads in progress, and fetching those blobs
/// would transfer them twice. So a slot is repaired only if it still differs in the next round.
/// Slots that are `urgent` are never deferred, and neither is any slot in a round that may set this
/// node's handoff mark. While epochs change, only slots that were compared before are deferred.
pub(crate) fn defer(
    view: &View,
    others: &PeerSummaries,
    compared: &ComparisonCache,
    plan: &mut Vec<Comparison>,
    differed: &BTreeSet<Slot>,
    urgent: &BTreeSet<Slot>,
) -> BTreeSet<Slot> {
    let mut deferred = BTreeSet::new();
    if lacks_handoff_mark(view) && all_answered(view, others) {
        return deferred;
    }
    let is_epoch_changing = lacks_handoff_mark(view) || view.placements().len() > 1;
    let was_compared = |slot: Slot, members: &[NodeId]| {
        members
            .iter()
            .all(|member| compared.has_compared(*member, slot))
    };
    plan.retain(|Comparison { slot, members, .. }| {
        let is_due = differed.contains(slot)
            || urgent.contains(slot)
            || is_epoch_changing && !was_compared(*slot, members);
        if !is_due {
            deferred.insert(*slot);
        }
        is_due
    });
    deferred
}

/// Splits a plan into batches of bounded size.
#[must_use]
pub fn batches<T>(plan: Vec<T>, entries: impl Fn(&T) -> u64) -> Vec<Vec<T>> {
    let mut batches = Vec::new();
    let mut batch = Vec::new();
    let mut sum = 0;
    for item in plan {
        let size = entries(&item);
        let full = batch.len() >= MAX_BATCH_SLOTS || sum + size > MAX_BATCH_ENTRIES;
        if full && !batch.is_empty() {
            batches.push(std::mem::take(&mut batch));
            sum = 0;
        }
        sum += size;
        batch.push(item);
    }
    if !batch.is_empty() {
        batches.push(batch);
    }
    batches
}

impl Comparison {
    #[must_use]
    pub fn entries(&self) -> u64 {
        self.entries
    }
}

/// A blob to fetch, and the members that have it, best first.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Wanted {
    pub blob: Held,
    pub sources: Vec<NodeId>,
}

impl Wanted {
    /// Adds a member's copy. The new copy gets the most recent use, the longest lease and the
    /// latest mark of all known copies.
    pub(super) fn add_copy(&mut self, member: NodeId, copy: &Held) {
        self.blob.idle_seconds = self.blob.idle_seconds.min(copy.idle_seconds);
        self.blob.lease_seconds = self.blob.lease_seconds.max(copy.lease_seconds);
        self.blob.pass = self.blob.pass.max(copy.pass);
        if !self.sources.contains(&member) {
            self.sources.push(member);
        }
    }
}

/// Result of comparing lists.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct MissingBlobs {
    /// Blobs to fetch, those with the fewest known copies first.
    pub wanted: Vec<Wanted>,
    /// Slots in which something was declined.
    pub declined: BTreeSet<Slot>,
}

/// Finds the blobs in other members' lists that are missing on this node. Entries outside the
/// requested slots are ignored.
#[must_use]
pub(crate) fn compare_lists(
    view: &View,
    batch: &[Comparison],
    own: &[Held],
    lists: &BTreeMap<NodeId, Vec<Held>>,
    declines: impl Fn(&Held) -> bool,
) -> MissingBlobs {
    let slots: HashSet<Slot> = batch.iter().map(|comparison| comparison.slot).collect();
    let held: HashSet<Digest> = own.iter().map(|blob| blob.digest).collect();
    let mut missing: BTreeMap<Digest, Wanted> = BTreeMap::new();
    for (member, list) in lists {
        for blob in list {
            let digest = blob.digest;
            let ours = view.owns(view.me(), digest) && slots.contains(&digest.slot());
            if !ours || held.contains(&digest) || digest.is_empty_blob() {
                continue;
            }
            let wanted = missing.entry(digest).or_insert_with(|| Wanted {
                blob: *blob,
                sources: Vec::new(),
            });
            wanted.add_copy(*member, blob);
        }
    }
    let mut found = MissingBlobs::default();
    for mut wanted in missing.into_values() {
        if declines(&wanted.blob) {
            found.declined.insert(wanted.blob.digest.slot());
            continue;
        }
        // Rotate equally near sources by slot, to spread the load over all of them.
        let rotation = wanted.blob.digest.slot().index() % wanted.sources.len();
        wanted.sources.rotate_left(rotation);
        let own_zone = view.zone(view.me());
        wanted
            .sources
            .sort_by_key(|node| view.zone(*node) != own_zone);
        found.wanted.push(wanted);
    }
    found
        .wanted
        .sort_by_key(|wanted| (wanted.sources.len(), wanted.blob.digest));
    found
}

/// Blobs to fetch from one node together: many small ones, or a single large one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Transfer {
    pub from: NodeId,
    pub blobs: Vec<Wanted>,
}

impl Transfer {
    /// Returns `true` if the transfer is a single blob that is too large for a message.
    #[must_use]
    pub(crate) fn is_stream(&self) -> bool {
        matches!(&*self.blobs, [only] if only.blob.digest.size > SMALL_BLOB_BYTES)
    }
}

/// Groups blobs by their best source into messages of bounded size, ordered by the first blob of
/// each message. Blobs without a source are left out.
#[must_use]
pub fn transfers(wanted: Vec<Wanted>) -> Vec<Transfer> {
    let mut transfers: Vec<Transfer> = Vec::new();
    // For each source, the index and the bytes of the transfer that is being filled.
    let mut open: HashMap<NodeId, (usize, u64)> = HashMap::new();
    for wanted in wanted {
        let Some(from) = wanted.sources.first().copied() else {
            continue;
        };
        let size = wanted.blob.digest.size;
        let next = transfers.len();
        if size > SMALL_BLOB_BYTES {
            let blobs = vec![wanted];
            transfers.push(Transfer { from, blobs });
            continue;
        }
        let (index, bytes) = open.entry(from).or_insert((next, 0));
        let full = |transfer: &Transfer| transfer.blobs.len() >= BATCH_BLOBS;
        if *bytes + size > BATCH_BYTES || transfers.get(*index).is_some_and(full) {
            (*index, *bytes) = (next, 0);
        }
        *bytes += size;
        match transfers.get_mut(*index) {
            Some(transfer) => transfer.blobs.push(wanted),
            None => transfers.push(Transfer {
                from,
                blobs: vec![wanted],
            }),
        }
    }
    transfers
}

/// Returns the other members that may hold blobs. Repair needs the summaries of each of them.
pub(crate) fn members_to_ask(view: &View) -> impl Iterator<Item = NodeId> + '_ {
    let members = view.state().members.keys().copied();
    members.filter(|member| *member != view.me() && view.may_hold(*member))
}

/// Returns `true` if every member that may hold blobs has sent its summaries, so that no member can
/// hold a blob that this node does not know of.
#[must_use]
pub(crate) fn all_answered(view: &View, others: &PeerSummaries) -> bool {
    members_to_ask(view).all(|member| others.contains_key(&member))
}

/// Returns `true` if this node may set its handoff mark after a round that left `unsettled` of its
/// slots unsettled.
///
/// A member that is down may hold the only copy of a blob that was written under an older epoch.
/// Querying only the owners of live epochs would overlook fallback replicas. So every member must
/// respond, and the operator removes those that are permanently lost.
#[must_use]
pub(crate) fn may_mark_handoff(view: &View, others: &PeerSummaries, unsettled: usize) -> bool {
    let owns = view
        .current()
        .is_some_and(|current| current.contains(view.me()));
    owns && unsettled == 0 && all_answered(view, others)
}

/// Returns `true` if this node has not set its handoff mark for the current epoch.
#[must_use]
pub(crate) fn lacks_handoff_mark(view: &View) -> bool {
    let plan = view.state().epochs.last();
    plan.is_some_and(|plan| !plan.handed_off.contains(&view.me()))
}
