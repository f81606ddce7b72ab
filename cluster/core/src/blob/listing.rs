//! Finds the differences between two nodes' inventories of a slot by comparing parts of the slot.
//!
//! Two owners of a slot hold nearly the same blobs. The requesting node sends a summary of each
//! part, and the other node lists only the parts whose summaries differ from its own. The cost is
//! therefore proportional to the difference. Listing the whole slot instead would take 10 MB to
//! find one blob among 200,000.
//!
//! This module does no I/O.

use std::collections::HashMap;

use super::{Held, Summary};
use crate::{Digest, Slot};

/// Number of parts into which a slot is divided. Their summaries take 3 KiB. If one of 200,000
/// blobs differs, about 800 are listed, which takes 38 KB.
pub const PARTS: usize = 256;
/// Maximum number of blobs for which a slot is listed in full, without comparing parts. Such a list
/// takes 6 KiB.
const MAX_BLOBS_LISTED_IN_FULL: usize = 128;

/// A request to list the blobs in those parts of a slot that differ from the requester's.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SlotQuery {
    pub slot: Slot,
    /// Summaries of the requesting node's blobs in each of the [`PARTS`]. If empty, the whole slot
    /// is listed.
    pub parts: Vec<Summary>,
}

/// The response to a set of slot queries.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Listing {
    /// Summary of each slot that was queried.
    pub summaries: Vec<Summary>,
    /// The blobs in the parts that differ, in no particular order.
    pub blobs: Vec<Held>,
}

/// Builds the queries for `slots` from the requesting node's own blobs in them.
#[must_use]
pub fn queries(slots: &[Slot], own: &[Held]) -> Vec<SlotQuery> {
    let mut counts: HashMap<Slot, usize> = HashMap::new();
    for blob in own {
        *counts.entry(blob.digest.slot()).or_default() += 1;
    }
    let is_large = |slot: &Slot| {
        counts
            .get(slot)
            .is_some_and(|count| *count > MAX_BLOBS_LISTED_IN_FULL)
    };
    let parts = |slot: &Slot| {
        if is_large(slot) {
            vec![Summary::default(); PARTS]
        } else {
            Vec::new()
        }
    };
    let queries = slots.iter().map(|slot| SlotQuery {
        slot: *slot,
        parts: parts(slot),
    });
    let mut queries: Vec<_> = queries.collect();
    let index_by_slot = index_by_slot(&queries);
    for Held { digest, .. } in own {
        let query = index_by_slot
            .get(&digest.slot())
            .map(|index| &mut queries[*index]);
        if let Some(part) = query.and_then(|query| query.parts.get_mut(part_of(digest))) {
            part.add(digest);
        }
    }
    queries
}

/// Builds the response to slot queries from the blobs that this node holds in those slots.
#[must_use]
pub fn answer(queries: &[SlotQuery], mut held: Vec<Held>) -> Listing {
    let index_by_slot = index_by_slot(queries);
    let mut summaries = vec![Summary::default(); queries.len()];
    let parts = |query: &SlotQuery| vec![Summary::default(); query.parts.len()];
    let mut ours: Vec<Vec<Summary>> = queries.iter().map(parts).collect();
    for Held { digest, .. } in &held {
        if let Some(index) = index_by_slot.get(&digest.slot()) {
            summaries[*index].add(digest);
            if let Some(part) = ours[*index].get_mut(part_of(digest)) {
                part.add(digest);
            }
        }
    }
    held.retain(|Held { digest, .. }| {
        let part = part_of(digest);
        index_by_slot.get(&digest.slot()).is_some_and(|index| {
            let theirs = queries[*index].parts.get(part);
            theirs.is_none() || theirs != ours[*index].get(part)
        })
    });
    Listing {
        summaries,
        blobs: held,
    }
}

fn index_by_slot(queries: &[SlotQuery]) -> HashMap<Slot, usize> {
    let slots = queries.iter().map(|query| query.slot);
    slots.zip(0..).collect()
}

/// Returns the index of the part that a digest belongs to: the eight hash bits after the slot bits.
fn part_of(digest: &Digest) -> usize {
    usize::from(digest.hash[1] & 3) << 6 | usize::from(digest.hash[2] >> 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns test blobs that all fall into the first two slots.
    fn held(numbers: std::ops::Range<u32>) -> Vec<Held> {
        let digest = |number: u32| {
            let mut digest = Digest::of(&number.to_be_bytes());
            digest.hash[0] = 0;
            digest.hash[1] &= 7;
            digest
        };
        let held = |number| Held {
            digest: digest(number),
            idle_seconds: 0,
            lease_seconds: 0,
            pass: 0,
        };
        numbers.map(held).collect()
    }

    #[test]
    fn a_list_is_as_long_as_what_differs() {
        let slots: Vec<_> = Slot::all().take(3).collect();
        let theirs = held(0..20_000);
        for missing in [0, 1, 2] {
            let ours = &theirs[missing..];
            let listing = answer(&queries(&slots, ours), theirs.clone());
            for blob in &theirs[..missing] {
                assert!(listing.blobs.contains(blob));
            }
            // Two slots of 256 parts.
            let max_listed = missing * 20_000 / 512 * 2;
            assert!(listing.blobs.len() <= max_listed, "{}", listing.blobs.len());
            let sum: u32 = listing.summaries.iter().map(|summary| summary.blobs).sum();
            assert_eq!(sum, 20_000);
            assert_eq!(listing.summaries[2], Summary::default());
        }
    }

    #[test]
    fn a_blob_of_another_size_is_listed_and_changes_the_summary() {
        let slots: Vec<_> = Slot::all().take(2).collect();
        let ours = held(0..2_000);
        let mut theirs = ours.clone();
        let same = answer(&queries(&slots, &ours), theirs.clone());
        assert_eq!(same.blobs, []);
        theirs[7].digest.size += 1;
        let listing = answer(&queries(&slots, &ours), theirs.clone());
        assert!(listing.blobs.contains(&theirs[7]));
        assert_ne!(listing.summaries, same.summaries);
    }

    #[test]
    fn small_slots_are_listed_whole_and_no_others_at_all() {
        let slots: Vec<_> = Slot::all().take(1).collect();
        let theirs = held(0..100);
        let in_first = theirs.iter().filter(|blob| blob.digest.slot() == slots[0]);
        let in_first: Vec<_> = in_first.copied().collect();
        let listing = answer(&queries(&slots, &theirs), theirs.clone());
        assert_eq!(listing.blobs, in_first);
    }
}
