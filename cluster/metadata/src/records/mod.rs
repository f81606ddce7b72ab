//! Records: agreed data other than refs that is too large for [`ClusterState`](crate::ClusterState).
//!
//! The cluster state is copied and written in full whenever it changes. There can be tens of
//! thousands of releases, history entries and blocks, so each is stored as a separate row, like a
//! ref, and a command only writes the rows that it changes.

mod founding;
pub(crate) mod transaction;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use weir_core::{Digest, Error};

pub use self::founding::Founding;
use crate::{
    Effects, PinId, Ref, RefKey, RefRows,
    history::{Entry, HistoryIndex, Lane},
    push::Block,
    releases::{Release, ReleaseSet, ReleaseTotals},
};

/// The key of a record. Records are stored and listed in the order of this type.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum RecordKey {
    /// A block on pushing one target under one key. Blocks come first in a listing.
    Block(RefKey, Digest),
    HistoryIndex,
    /// A history entry, by its position in its lane. Positions begin at 1.
    Entry(Lane, u64),
    ReleaseTotals,
    /// A release, by its number. Numbers begin at 1, and are never reused.
    Release(u64),
    /// The numbers of the releases that have this name and owner.
    ReleaseName(PinId),
}

/// The value of a record. Each variant belongs to the [`RecordKey`] variant of the same name.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Record {
    Block(Block),
    HistoryIndex(HistoryIndex),
    Entry(Box<Entry>),
    ReleaseTotals(ReleaseTotals),
    Release(Release),
    ReleaseName(ReleaseSet),
}

/// The key of any stored row. All refs sort before all records.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum RowKey {
    Ref(RefKey),
    Record(RecordKey),
}

/// The value of any stored row. Each variant belongs to the [`RowKey`] variant of the same name.
#[derive(Clone, PartialEq, Eq, Debug)]
#[allow(clippy::large_enum_variant, reason = "nearly all rows are refs")]
pub enum Row {
    Ref(Ref),
    Record(Record),
}

impl Row {
    #[must_use]
    pub fn of_ref((key, found): (RefKey, Ref)) -> (RowKey, Self) {
        (RowKey::Ref(key), Self::Ref(found))
    }

    #[must_use]
    pub fn of_record((key, record): (RecordKey, Record)) -> (RowKey, Self) {
        (RowKey::Record(key), Self::Record(record))
    }
}

/// An in-memory table of refs and records.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MemoryRows {
    pub refs: BTreeMap<RefKey, Ref>,
    pub records: BTreeMap<RecordKey, Record>,
}

impl MemoryRows {
    /// Writes the rows that a command has changed.
    pub fn write(&mut self, effects: &Effects) {
        write_changes(&mut self.refs, &effects.rows);
        write_changes(&mut self.records, &effects.records);
    }
}

impl RefRows for MemoryRows {
    fn get(&self, key: &RefKey) -> Result<Option<Ref>, Error> {
        Ok(self.refs.get(key).cloned())
    }

    fn record(&self, key: &RecordKey) -> Result<Option<Record>, Error> {
        Ok(self.records.get(key).cloned())
    }
}

fn write_changes<K: Ord + Clone, V: Clone>(rows: &mut BTreeMap<K, V>, changes: &[(K, Option<V>)]) {
    for (key, row) in changes {
        match row {
            Some(row) => rows.insert(key.clone(), row.clone()),
            None => rows.remove(key),
        };
    }
}
