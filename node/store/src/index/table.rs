//! Compact hash table of the small blobs in one shard: a dense list of entries, and
//! a hash table of indices into it.
//!
//! The tempting alternative, to store the entries in the hash table itself, leaves up to half of
//! the slots empty, at 64 bytes each. Here the hash table holds only 4-byte indices, and the list
//! grows by an eighth at a time. A blob thus takes about 75 bytes instead of up to 130.
//!
//! Invariant: `places` holds each index of `entries` once.

use hashbrown::HashTable;
use weir_core::Digest;

use super::SmallEntry;

/// A compact hash table of small blobs; see the [module](self). The caller computes each key as a
/// hash of the entry's digest, and must always use the same key for the same digest.
#[derive(Default)]
pub(crate) struct Table {
    entries: Vec<SmallEntry>,
    places: HashTable<u32>,
}

impl Table {
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &SmallEntry> {
        self.entries.iter()
    }

    /// Reserves capacity for `more` entries, plus an eighth. Unused capacity costs no memory, and
    /// without it the first uploads after a start would reallocate the whole index.
    pub(crate) fn reserve(&mut self, more: usize, key: impl Fn(&SmallEntry) -> u64) {
        let Self { entries, places } = self;
        entries.reserve_exact(more + more / 8);
        places.reserve(more, |place| key(&entries[*place as usize]));
    }

    pub(crate) fn find(
        &self,
        key: u64,
        is_it: impl Fn(&SmallEntry) -> bool,
    ) -> Option<&SmallEntry> {
        self.place(key, is_it).map(|place| &self.entries[place])
    }

    /// Returns the entries with this key, and possibly some others.
    pub(crate) fn iter_key(&self, key: u64) -> impl Iterator<Item = &SmallEntry> {
        let places = self.places.iter_hash(key);
        places.map(|place| &self.entries[*place as usize])
    }

    pub(crate) fn find_mut(&mut self, key: u64, digest: &Digest) -> Option<&mut SmallEntry> {
        let place = self.place(key, |entry| entry.is(digest))?;
        Some(&mut self.entries[place])
    }

    /// Adds an entry whose digest is not in the table yet.
    pub(crate) fn insert(&mut self, entry: SmallEntry, key: impl Fn(&SmallEntry) -> u64) {
        let Self { entries, places } = self;
        let Ok(place) = u32::try_from(entries.len()) else {
            // This needs more than four billion entries in one of 64 shards, and no volume holds
            // that many records.
            tracing::error!("the index of a shard is full");
            return;
        };
        if entries.len() == entries.capacity() {
            entries.reserve_exact(entries.len() / 8 + 16);
        }
        let own_key = key(&entry);
        entries.push(entry);
        places.insert_unique(own_key, place, |place| key(&entries[*place as usize]));
    }

    /// Removes the entry with this digest, if there is one.
    pub(crate) fn remove(
        &mut self,
        key: u64,
        digest: &Digest,
        key_of: impl Fn(&SmallEntry) -> u64,
    ) {
        let Self { entries, places } = self;
        let found = places.find_entry(key, |place| entries[*place as usize].is(digest));
        let Ok(found) = found else { return };
        let (place, _) = found.remove();
        let last = (entries.len() - 1) as u32;
        if place != last {
            // `swap_remove` moves the last entry into the gap, so update its index.
            let moved = key_of(&entries[last as usize]);
            if let Some(at) = places.find_mut(moved, |at| *at == last) {
                *at = place;
            }
        }
        entries.swap_remove(place as usize);
    }

    fn place(&self, key: u64, is_it: impl Fn(&SmallEntry) -> bool) -> Option<usize> {
        let is_it = |place: &u32| is_it(&self.entries[*place as usize]);
        self.places.find(key, is_it).map(|place| *place as usize)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::{
        layout::{Extent, Location, SmallKey},
        lease_state::LeaseState,
    };

    fn digest(number: u8) -> Digest {
        Digest::of(&[number])
    }

    /// Returns a key that often collides with others.
    fn key(digest: &Digest) -> u64 {
        u64::from(digest.hash[0] % 4)
    }

    #[test]
    fn a_table_that_was_loaded_takes_more_without_being_copied() {
        let mut table = Table::default();
        table.reserve(200, |_| 0);
        let capacity = table.entries.capacity();
        for number in 0..220 {
            let location = Location {
                segment: 0,
                offset: 0,
            };
            table.insert(
                SmallEntry::new(
                    SmallKey::of(&digest(number)),
                    Extent::example(location),
                    LeaseState::default(),
                ),
                |_| 0,
            );
        }
        assert_eq!(table.entries.capacity(), capacity);
    }

    proptest! {
        #[test]
        fn a_table_is_what_a_map_would_be(steps: Vec<(bool, u8)>) {
            let mut table = Table::default();
            let mut map = BTreeMap::new();
            for (offset, (insert, number)) in (0..).zip(steps) {
                let digest = digest(number);
                let of = |entry: &SmallEntry| key(&entry.digest());
                if !insert {
                    table.remove(key(&digest), &digest, of);
                    map.remove(&digest);
                } else if let Some(entry) = table.find_mut(key(&digest), &digest) {
                    entry.extent.location.offset = offset;
                    map.insert(digest, offset);
                } else {
                    let location = Location { segment: 0, offset };
                    let packed = SmallKey::of(&digest);
                    let extent = Extent::example(location);
                    let entry = SmallEntry::new(packed, extent, LeaseState::default());
                    table.insert(entry, of);
                    map.insert(digest, offset);
                }
                prop_assert_eq!(table.len(), map.len());
            }
            for number in 0..=u8::MAX {
                let digest = digest(number);
                let found = table.find(key(&digest), |entry| entry.is(&digest));
                let found = found.map(|entry| entry.extent.location.offset);
                prop_assert_eq!(found, map.get(&digest).copied());
            }
        }
    }
}
