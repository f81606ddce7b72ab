//! An in-memory ref store for simulations, with the same guarantees but without threads or files.

use std::{collections::BTreeMap, io, ops::Bound, sync::Arc};

use parking_lot::Mutex;
use weir_core::Error;
use weir_metadata::{
    ClusterState, Ref, RefKey, RefRows,
    records::{Record, RecordKey, Row, RowKey},
};

use super::{Batch, Position, RequestBatch, RowStore, RowStores, RowSum};
use crate::snapshot::{Reader, SnapshotHeader};

/// A callback that receives the applied state after each transaction.
pub(crate) type Watcher = Arc<dyn Fn(&Applied) + Send + Sync>;

/// An in-memory database, with a handle to the database that is current.
pub(crate) struct MemoryRefStore {
    content: Content,
    /// The current database. A blocking mutex, held only to clone or replace it.
    current: Arc<Mutex<Content>>,
    watcher: Watcher,
}

/// The shared contents of one database. A blocking mutex, held only for map operations.
type Content = Arc<Mutex<Applied>>;

/// The applied state held by an in-memory database.
#[derive(Clone, Default)]
pub(crate) struct Applied {
    position: Position,
    sum: RowSum,
    pub(crate) state: ClusterState,
    recent: BTreeMap<u64, RequestBatch>,
    pub(crate) refs: BTreeMap<RefKey, Ref>,
    pub(crate) records: BTreeMap<RecordKey, Record>,
}

impl Applied {
    pub(crate) fn index(&self) -> u64 {
        self.position.index()
    }

    /// Removes a ref, as damage that has gone into the sum of the rows.
    pub(crate) fn lose_ref(&mut self) {
        let (key, found) = self.refs.pop_first().expect("there is a ref");
        self.sum.remove(&RowKey::Ref(key), &Row::Ref(found));
    }
}

impl MemoryRefStore {
    pub(crate) fn new(applied: Applied, watcher: Watcher) -> Self {
        let content = Arc::new(Mutex::new(applied));
        let current = Arc::new(Mutex::new(Arc::clone(&content)));
        Self {
            content,
            current,
            watcher,
        }
    }

    /// Returns a copy of the current database's contents.
    pub(crate) fn applied(&self) -> Applied {
        self.current.lock().lock().clone()
    }

    fn over(&self, content: Content) -> Arc<Self> {
        Arc::new(Self {
            content,
            current: Arc::clone(&self.current),
            watcher: Arc::clone(&self.watcher),
        })
    }
}

impl RowStores for MemoryRefStore {
    fn open(&self) -> io::Result<Arc<dyn RowStore>> {
        let current = Arc::clone(&self.current.lock());
        Ok(self.over(current))
    }

    fn recreate(&self) -> io::Result<Arc<dyn RowStore>> {
        let rows = self.create_spare()?;
        rows.make_current()?;
        Ok(rows)
    }

    fn create_spare(&self) -> io::Result<Arc<dyn RowStore>> {
        Ok(self.over(Content::default()))
    }
}

impl RefRows for MemoryRefStore {
    fn get(&self, key: &RefKey) -> Result<Option<Ref>, Error> {
        Ok(self.content.lock().refs.get(key).cloned())
    }

    fn record(&self, key: &RecordKey) -> Result<Option<Record>, Error> {
        Ok(self.content.lock().records.get(key).cloned())
    }
}

impl RowStore for MemoryRefStore {
    fn position(&self) -> io::Result<Position> {
        Ok(self.content.lock().position.clone())
    }

    fn state(&self) -> io::Result<ClusterState> {
        Ok(self.content.lock().state.clone())
    }

    fn sum(&self) -> RowSum {
        self.content.lock().sum
    }

    fn recent(&self) -> io::Result<Vec<RequestBatch>> {
        Ok(self.content.lock().recent.values().cloned().collect())
    }

    fn write(&self, batch: &Batch, position: &Position) -> io::Result<()> {
        let mut applied = self.content.lock();
        for (key, row) in &batch.refs {
            match row {
                Some(row) => applied.refs.insert(key.clone(), row.clone()),
                None => applied.refs.remove(key),
            };
        }
        for (key, record) in &batch.records {
            match record {
                Some(record) => applied.records.insert(key.clone(), record.clone()),
                None => applied.records.remove(key),
            };
        }
        if let Some((last, _)) = batch.requests.last() {
            let requests = (*last, batch.requests.clone());
            applied.recent.insert(*last, requests);
        }
        if let Some(state) = &batch.state {
            applied.state.clone_from(state);
        }
        applied.position.clone_from(position);
        applied.sum = batch.sum;
        (self.watcher)(&applied);
        Ok(())
    }

    fn fill(&self, rows: Vec<(RowKey, Row)>) -> io::Result<()> {
        let mut applied = self.content.lock();
        for row in rows {
            applied.sum.add(&row.0, &row.1);
            match row {
                (RowKey::Ref(key), Row::Ref(found)) => applied.refs.extend([(key, found)]),
                (RowKey::Record(key), Row::Record(record)) => {
                    applied.records.extend([(key, record)])
                }
                row => panic!("the row does not match its key: {row:?}"),
            }
        }
        Ok(())
    }

    fn finish(&self, head: &SnapshotHeader) -> io::Result<()> {
        let mut applied = self.content.lock();
        let recent = head.recent.iter();
        applied.recent = recent.map(|batch| (batch.0, batch.clone())).collect();
        applied.state.clone_from(&head.state);
        applied.position.clone_from(&head.position);
        Ok(())
    }

    fn make_current(&self) -> io::Result<()> {
        *self.current.lock() = Arc::clone(&self.content);
        (self.watcher)(&self.content.lock());
        Ok(())
    }

    fn refs_after(&self, after: Option<&RefKey>, limit: usize) -> io::Result<Vec<(RefKey, Ref)>> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let applied = self.content.lock();
        let page = applied.refs.range::<RefKey, _>((from, Bound::Unbounded));
        let page = page.map(|(key, row)| (key.clone(), row.clone()));
        Ok(page.take(limit).collect())
    }

    fn records_after(
        &self,
        after: Option<&RecordKey>,
        limit: usize,
    ) -> io::Result<Vec<(RecordKey, Record)>> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let applied = self.content.lock();
        let page = applied
            .records
            .range::<RecordKey, _>((from, Bound::Unbounded));
        let page = page.map(|(key, record)| (key.clone(), record.clone()));
        Ok(page.take(limit).collect())
    }

    fn verify(&self) -> io::Result<()> {
        Ok(())
    }

    fn is_damaged(&self) -> bool {
        false
    }

    fn is_bloated(&self) -> bool {
        false
    }

    fn needs_snapshot(&self, _: u64) -> bool {
        false
    }

    fn should_compact(&self, _: &Position) -> io::Result<bool> {
        Ok(false)
    }

    fn compact(&self, _: &SnapshotHeader, _: Reader) -> io::Result<()> {
        Ok(())
    }

    fn close(&self) -> io::Result<()> {
        Ok(())
    }
}
