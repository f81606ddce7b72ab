//! The history entries of the refs of an instance.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, VecDeque},
    hash::{BuildHasher, RandomState},
};

use weir_core::Error;
use weir_metadata::{
    Ref, RefKey,
    consensus::Consensus,
    history::{
        Entry, Event, Lane,
        reader::{Cursor, HistoryReader, Place, find_entry},
    },
};

use super::Instance;

/// Index from refs to their history entries, so that a page does not have to read the whole
/// history. The index is built when the first page needs it, and takes about 5 MB when all lanes
/// are full.
#[derive(Default)]
pub(super) struct EntryIndex {
    /// For each lane, pairs of an entry's position and the hash of one of its ref keys, oldest
    /// first.
    lanes: BTreeMap<Lane, VecDeque<(u64, u64)>>,
    hasher: RandomState,
    cursor: Cursor,
}

impl EntryIndex {
    /// Updates the index with new and discarded history entries. If this is cancelled, the next
    /// call continues where it stopped.
    async fn catch_up(&mut self, consensus: &dyn Consensus) -> Result<(), Error> {
        let mut reader = HistoryReader::new(consensus, self.cursor)?;
        for (lane, bounds) in &reader.index().lanes {
            let keys = self.lanes.entry(*lane).or_default();
            keys.drain(..keys.partition_point(|(position, _)| *position <= bounds.discarded));
        }
        while let Some((Place { lane, position }, entry)) = reader.next().await? {
            let hashes = entry
                .keys()
                .into_iter()
                .map(|key| (position, self.hasher.hash_one(key)));
            self.lanes.entry(lane).or_default().extend(hashes);
            self.cursor = reader.cursor();
        }
        Ok(())
    }
}

impl Instance {
    /// Returns the newest `count` entries about a ref of this instance, newest first.
    pub(crate) async fn history(&self, key: &RefKey, count: usize) -> Result<Vec<Entry>, Error> {
        let consensus = &*self.parts().consensus;
        let mut index = self.browser.history.lock().await;
        index.catch_up(consensus).await?;
        let hash = index.hasher.hash_one(key);
        let mut entries = Vec::new();
        for (&lane, keys) in &index.lanes {
            for &(position, _) in keys.iter().rev().filter(|key| key.1 == hash).take(count) {
                let entry = Place { lane, position }.read(consensus)?;
                entries.extend(
                    entry
                        .filter(|entry| entry.keys().contains(&key))
                        .map(|entry| *entry),
                );
            }
        }
        entries.sort_by_key(|entry| Reverse(entry.id));
        entries.truncate(count);
        Ok(entries)
    }

    /// Returns the ref that an entry replaced or removed, if it was in this instance.
    pub fn replaced_by(&self, id: u64) -> Result<Option<(RefKey, Ref)>, Error> {
        Ok(
            match find_entry(&*self.parts().consensus, id)?.map(|entry| entry.event) {
                Some(Event::Ref { key, old, .. }) if key.instance == self.name() => {
                    old.map(|old| (key, *old))
                }
                _ => None,
            },
        )
    }
}
