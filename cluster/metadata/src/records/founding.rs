//! The records of a cluster that starts from a backup.

use std::collections::BTreeMap;

use weir_core::{Digest, Error};

use super::{Record, RecordKey, transaction::Transaction};
use crate::{
    Pin, PinId, Ref, RefKey,
    history::{Entry, Lane},
    push::Block,
};

static NO_ROWS: BTreeMap<RefKey, Ref> = BTreeMap::new();

/// Builds the records of a restored cluster in memory, using the same rules as commands. Release
/// numbers and counts are derived from the refs, because a backup is not a point-in-time snapshot
/// of all rows.
pub struct Founding(
    Transaction<'static>,
    /// The number of each release, by its position in the backup.
    Vec<u64>,
);

impl Default for Founding {
    fn default() -> Self {
        Self(Transaction::new(&NO_ROWS, 0), Vec::new())
    }
}

impl Founding {
    /// Adds a ref to the releases at `positions` in the backup's release table. Call this once per
    /// ref, always with the same table, and store the modified ref afterwards.
    pub fn add_ref(
        &mut self,
        found: &mut Ref,
        table: &[(PinId, Pin)],
        positions: impl Iterator<Item = u32>,
    ) -> Result<(), Error> {
        let Self(rows, numbers) = self;
        for (id, pin) in table.iter().skip(numbers.len()) {
            numbers.push(rows.find_or_create_release(id.clone(), pin.clone())?);
        }
        let release = |at: u32| Some((*numbers.get(at as usize)?, table.get(at as usize)?.1.end()));
        found.releases.add_all(positions.filter_map(release));
        self.0.count_memberships(None, Some(found));
        Ok(())
    }

    /// Appends a history entry, preserving its ID. The entries of a lane must be added oldest
    /// first.
    pub fn add_entry(&mut self, lane: Lane, entry: Entry) -> Result<(), Error> {
        self.0.append(lane, |_| entry)
    }

    /// Records that a lane had already discarded its entries up to the Unix time `at`.
    pub fn set_discarded_until(&mut self, lane: Lane, at: u64) -> Result<(), Error> {
        let mut index = self.0.history_index()?;
        index.lanes.entry(lane).or_default().discarded_until = Some(at);
        self.0
            .set_record(RecordKey::HistoryIndex, Some(Record::HistoryIndex(index)));
        Ok(())
    }

    /// Adds a block. The caller counts it in [`ClusterState::blocks`](crate::ClusterState::blocks).
    pub fn add_block(&mut self, key: RefKey, target: Digest, block: Block) {
        self.0
            .set_record(RecordKey::Block(key, target), Some(Record::Block(block)));
    }

    /// Returns the records in the order of their keys.
    pub fn finish(self) -> Result<Vec<(RecordKey, Record)>, Error> {
        let records = self.0.into_records()?.into_iter();
        Ok(records
            .filter_map(|(key, record)| Some((key, record?)))
            .collect())
    }
}
