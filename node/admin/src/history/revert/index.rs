//! Finds the history entries of a ref without holding the history in memory.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher, RandomState},
    sync::Arc,
};

use weir_core::Error;
use weir_metadata::{
    Ref, RefKey,
    blocks::is_blocked_exactly,
    consensus::Consensus,
    history::{
        Entry, Event,
        reader::{Cursor, HistoryReader, Place},
    },
};

use super::plan::{Cause, PinChange, REVERTED, Target, Timeline, ValueChange, Writer};

/// An index of the history by ref. It takes less than 100 bytes for each change, so the limits of
/// the lanes bound its size.
#[derive(Default)]
pub(super) struct ChangeIndex {
    /// The changes, keyed by the hash of the ref's key and the id of the history entry.
    changes: BTreeMap<(u64, u64), Indexed>,
    /// Hasher for ref keys. It is seeded randomly, so that a writer cannot choose keys that
    /// collide.
    hasher: RandomState,
    cursor: Cursor,
    /// The number of the writer's administrative changes.
    pub(super) admin_changes: u64,
}

enum Indexed {
    Value { place: Place, involves_writer: bool },
    Pin(Target, Arc<PinChange>),
}

impl ChangeIndex {
    /// Adds the entries that were written since the last call.
    pub(super) async fn catch_up(
        &mut self,
        consensus: &dyn Consensus,
        writer: &Writer,
    ) -> Result<(), Error> {
        let mut reader = HistoryReader::new(consensus, self.cursor)?;
        while let Some((place, entry)) = reader.next().await? {
            let involves_writer = involves(&entry, writer);
            match entry.event {
                Event::Ref { key, .. } => {
                    let indexed = Indexed::Value {
                        place,
                        involves_writer,
                    };
                    self.changes.insert((self.hash(&key), entry.id), indexed);
                }
                Event::Pins { id, old, new, refs } if entry.at >= writer.since => {
                    let change = Arc::new(PinChange {
                        id,
                        old,
                        new,
                        is_by_writer: involves_writer,
                    });
                    for (key, digest) in refs {
                        let indexed = Indexed::Pin(digest.into(), Arc::clone(&change));
                        self.changes.insert((self.hash(&key), entry.id), indexed);
                    }
                }
                Event::Admin(_) => self.admin_changes += u64::from(involves_writer),
                Event::Pins { .. } | Event::Dropped { .. } => {}
            }
        }
        self.cursor = reader.cursor();
        Ok(())
    }

    /// Drops the changes of a ref that needs no more work.
    pub(super) fn forget(&mut self, key: &RefKey) {
        let hash = self.hash(key);
        while let Some((&found, _)) = self.changes.range((hash, 0)..=(hash, u64::MAX)).next() {
            self.changes.remove(&found);
        }
    }

    pub(super) fn involves_writer(&self, key: &RefKey) -> bool {
        self.changes_of(key).any(|indexed| match indexed {
            Indexed::Value {
                involves_writer, ..
            } => *involves_writer,
            Indexed::Pin(_, change) => change.is_by_writer,
        })
    }

    pub(super) fn timeline(
        &self,
        consensus: &dyn Consensus,
        key: &RefKey,
        current: Option<&Ref>,
        writer: &Writer,
    ) -> Result<Timeline, Error> {
        let mut timeline = Timeline {
            key: key.clone(),
            values: Vec::new(),
            pins: Vec::new(),
            blocked: BTreeSet::new(),
        };
        for indexed in self.changes_of(key) {
            match indexed {
                Indexed::Pin(target, change) => timeline.pins.push((*target, Arc::clone(change))),
                Indexed::Value { place, .. } => {
                    let entry = place.read(consensus)?.filter(|entry| entry.keys() == [key]);
                    timeline
                        .values
                        .extend(entry.and_then(|entry| value_change(*entry, writer)));
                }
            }
        }
        let values = timeline
            .values
            .iter()
            .filter_map(|change| change.old.as_deref());
        for digest in values.chain(current).map(|value| value.value.digest) {
            if is_blocked_exactly(consensus, key, digest)? {
                timeline.blocked.insert(digest);
            }
        }
        Ok(timeline)
    }

    pub(super) fn hash(&self, key: &RefKey) -> u64 {
        self.hasher.hash_one(key)
    }

    fn changes_of(&self, key: &RefKey) -> impl Iterator<Item = &Indexed> {
        let hash = self.hash(key);
        self.changes
            .range((hash, 0)..=(hash, u64::MAX))
            .map(|(_, indexed)| indexed)
    }
}

/// Returns whether the writer made a change, or pushed the value that it replaced.
pub(super) fn involves(entry: &Entry, writer: &Writer) -> bool {
    writer.made(entry)
        || matches!(&entry.event, Event::Ref { key, old: Some(old), .. } if writer.pushed(key, old))
}

fn value_change(entry: Entry, writer: &Writer) -> Option<ValueChange> {
    let is_by_writer = writer.made(&entry);
    let Event::Ref { old, new, why, .. } = entry.event else {
        return None;
    };
    let cause = match () {
        () if why.starts_with(REVERTED) => Cause::Revert,
        () if is_by_writer => Cause::Writer,
        () if entry.author.is_cluster() => Cause::Cluster,
        () => Cause::Other,
    };
    Some(ValueChange { old, new, cause })
}
