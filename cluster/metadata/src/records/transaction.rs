//! The rows that one command reads and writes.
//!
//! Every change of a ref passes through [`Transaction::write`], which keeps the releases
//! consistent with the refs. Nothing reaches the stored rows unless the whole command succeeds.

use std::collections::BTreeMap;

use weir_core::Error;

use super::{Record, RecordKey};
use crate::{Ref, RefKey, RefRows, consensus::RemovedRefs, history::Author};

/// Rows to write (`Some`) or to delete (`None`).
pub(crate) type Changes<K, V> = Vec<(K, Option<V>)>;

pub(crate) struct Transaction<'a> {
    /// The rows as they were before the command.
    pub(crate) rows: &'a dyn RefRows,
    /// The log index of the command.
    pub(crate) revision: u64,
    /// The author of the command, and its Unix time. If `None`, no history is written.
    pub(crate) author: Option<(Author, u64)>,
    /// The number of refs that each release has gained or lost.
    pub(crate) release_growth: BTreeMap<u64, i64>,
    /// Cache of the expiry times of releases, since many refs belong to the same thousands of
    /// releases.
    pub(crate) release_ends: BTreeMap<u64, u64>,
    /// The refs that the command has removed, grouped by reason.
    pub(crate) removed: Vec<RemovedRefs>,
    refs: BTreeMap<RefKey, Option<Ref>>,
    records: BTreeMap<RecordKey, Option<Record>>,
}

impl<'a> Transaction<'a> {
    pub(crate) fn new(rows: &'a dyn RefRows, revision: u64) -> Self {
        Self {
            rows,
            revision,
            author: None,
            release_growth: BTreeMap::new(),
            release_ends: BTreeMap::new(),
            removed: Vec::new(),
            refs: BTreeMap::new(),
            records: BTreeMap::new(),
        }
    }

    pub(crate) fn get(&self, key: &RefKey) -> Result<Option<Ref>, Error> {
        match self.refs.get(key) {
            Some(row) => Ok(row.clone()),
            None => self.rows.get(key),
        }
    }

    /// Returns a ref if it still has the revision that the proposer has seen.
    pub(crate) fn get_at(&self, key: &RefKey, revision: u64) -> Result<Option<Ref>, Error> {
        Ok(self.get(key)?.filter(|row| row.revision == revision))
    }

    /// Writes or removes a ref. `old` is what [`Self::get`] has returned for its key.
    pub(crate) fn write(
        &mut self,
        key: RefKey,
        old: Option<&Ref>,
        mut new: Option<Ref>,
    ) -> Result<(), Error> {
        if let Some(new) = &mut new {
            self.move_pins_to_releases(new)?;
        }
        self.count_memberships(old, new.as_ref());
        self.put(key, new);
        Ok(())
    }

    /// Writes a ref as it is. Its releases must be unchanged.
    pub(crate) fn put(&mut self, key: RefKey, row: Option<Ref>) {
        self.refs.insert(key, row);
    }

    pub(crate) fn record(&self, key: &RecordKey) -> Result<Option<Record>, Error> {
        match self.records.get(key) {
            Some(record) => Ok(record.clone()),
            None => self.rows.record(key),
        }
    }

    pub(crate) fn set_record(&mut self, key: RecordKey, record: Option<Record>) {
        self.records.insert(key, record);
    }

    /// Returns the changed refs, in the order of their keys.
    pub(crate) fn take_refs(&mut self) -> Changes<RefKey, Ref> {
        std::mem::take(&mut self.refs).into_iter().collect()
    }

    /// Returns the changed records, in the order of their keys.
    pub(crate) fn into_records(mut self) -> Result<Changes<RecordKey, Record>, Error> {
        self.update_release_counts()?;
        Ok(self.records.into_iter().collect())
    }
}
