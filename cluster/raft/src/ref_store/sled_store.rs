//! The on-disk ref store: one [`Database`], which each compaction replaces with a new one.
//!
//! ```text
//!   1. fill     the snapshot becomes the table of a new database, next to the current one
//!   2. mirror   the new one takes over the position and the state, and gets every later batch too
//!   3. copy     it gets the rows and requests that changed between the snapshot and step 2
//!   4. switch   the marker names it, and the old directory is removed
//! ```
//!
//! Until the marker changes, the old database is complete and the next start removes the new one.
//! Afterwards the opposite holds. Readers never wait, and batches wait only for steps 2 and 4.
//!
//! The tempting alternative to the copy is to replay the log on the new table. But under load the
//! log is purged while a large table is written, and no compaction would ever finish.

use std::{io, mem, sync::Arc, thread, time::Duration};

use parking_lot::{Mutex, MutexGuard, RwLock};
use weir_core::{Error, blocking::Throttle};
use weir_metadata::{
    ClusterState, Ref, RefKey, RefRows,
    records::{Record, RecordKey, Row, RowKey},
};

use super::{
    Batch, Position, RequestBatch, RowStore, RowSum,
    base::Base,
    database::Database,
    directory::DatabaseDir,
    key_codec::{RECORDS, decode_key, decode_record_key, encode_key, encode_record_key},
};
use crate::snapshot::{Reader, SnapshotHeader};

/// Pause between checks of whether a replaced database still has readers.
const READER_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The applied state on disk. Dropping it can be slow, so do that in the background.
pub(super) struct SledRefStore {
    /// A blocking lock, held only to clone or replace the database.
    database: RwLock<Arc<Database>>,
    /// A blocking mutex, held to write a batch and to replace or close the database.
    writer: Mutex<Writer>,
}

#[derive(Default)]
struct Writer {
    /// The database that a compaction is preparing, or the error of a batch that it has missed.
    mirror: Option<io::Result<Arc<Database>>>,
    /// Set by `close`, and by a failed batch, part of which a compaction would otherwise copy.
    has_stopped: bool,
}

/// A compaction in progress. If it is dropped before the switch, the new database is removed.
pub(super) struct Replacement<'a> {
    store: &'a SledRefStore,
    old: Arc<Database>,
    new: Arc<Database>,
    throttle: Throttle,
}

impl SledRefStore {
    pub(super) fn open(directory: DatabaseDir) -> io::Result<Self> {
        Ok(Self {
            database: RwLock::new(Arc::new(Database::open(directory)?)),
            writer: Mutex::default(),
        })
    }

    pub(super) fn database(&self) -> Arc<Database> {
        Arc::clone(&self.database.read())
    }

    /// Begins a compaction with an empty database.
    pub(super) fn replacement(&self) -> io::Result<Replacement<'_>> {
        drop(self.open_writer()?);
        let old = self.database();
        Ok(Replacement {
            store: self,
            new: Arc::new(Database::open(old.directory.sibling())?),
            old,
            throttle: Throttle::start(),
        })
    }

    /// Locks the writer for a step of a compaction, or fails if the store has stopped.
    fn open_writer(&self) -> io::Result<MutexGuard<'_, Writer>> {
        let writer = self.writer.lock();
        if writer.has_stopped {
            Err(io::Error::other(
                "the database has been closed or has failed",
            ))
        } else {
            Ok(writer)
        }
    }
}

impl Replacement<'_> {
    pub(super) fn fill(&mut self, head: &SnapshotHeader, refs: Reader) -> io::Result<()> {
        for frame in refs {
            drop(self.store.open_writer()?);
            self.new.fill(&frame?)?;
            self.throttle.pause();
        }
        self.new.finish(head)
    }

    pub(super) fn mirror(&self) -> io::Result<()> {
        let mut writer = self.store.open_writer()?;
        self.new.begin_copy(&self.old)?;
        writer.mirror = Some(Ok(Arc::clone(&self.new)));
        Ok(())
    }

    pub(super) fn copy(&mut self) -> io::Result<()> {
        self.new.copy_changes(&self.old, || {
            self.throttle.pause();
            self.store.open_writer().map(drop)
        })?;
        // Otherwise a kill right after the switch would cost a replay of the log.
        self.new.flush()
    }

    /// Makes the new database the current one, and returns the old one. Returns `None` if another
    /// store has become the current one, because a snapshot was installed or this store has failed.
    pub(super) fn switch(self) -> io::Result<Option<Arc<Database>>> {
        let mut writer = self.store.open_writer()?;
        let not_mirrored = || io::Error::other("the new database has not received every batch");
        let new = writer.mirror.take().ok_or_else(not_mirrored)??;
        if !new.directory.succeed(&self.old.directory)? {
            return Ok(None);
        }
        Ok(Some(mem::replace(&mut *self.store.database.write(), new)))
    }
}

impl Drop for Replacement<'_> {
    fn drop(&mut self) {
        self.store.writer.lock().mirror = None;
    }
}

impl RowStore for SledRefStore {
    fn position(&self) -> io::Result<Position> {
        Ok(self.database().position())
    }

    fn state(&self) -> io::Result<ClusterState> {
        Ok(self.database().state())
    }

    fn sum(&self) -> RowSum {
        self.database().sum()
    }

    fn recent(&self) -> io::Result<Vec<RequestBatch>> {
        self.database().recent()
    }

    fn write(&self, batch: &Batch, position: &Position) -> io::Result<()> {
        let mut writer = self.writer.lock();
        let written = self.database().write(batch, position);
        written.inspect_err(|_| writer.has_stopped = true)?;
        let mirrored = |new: Arc<Database>| new.write(batch, position).map(|()| new);
        writer.mirror = writer.mirror.take().map(|result| result.and_then(mirrored));
        Ok(())
    }

    fn fill(&self, rows: Vec<(RowKey, Row)>) -> io::Result<()> {
        self.database().fill(&rows)
    }

    fn finish(&self, head: &SnapshotHeader) -> io::Result<()> {
        self.database().finish(head)
    }

    fn make_current(&self) -> io::Result<()> {
        self.database().directory.make_current()
    }

    fn refs_after(&self, after: Option<&RefKey>, limit: usize) -> io::Result<Vec<(RefKey, Ref)>> {
        let start_key = after.map_or_else(Vec::new, |key| [encode_key(key), vec![0]].concat());
        let keys = &start_key[..]..&[RECORDS][..];
        self.database().page(keys, limit, decode_key)
    }

    fn records_after(
        &self,
        after: Option<&RecordKey>,
        limit: usize,
    ) -> io::Result<Vec<(RecordKey, Record)>> {
        let start_key = after.map_or(vec![RECORDS], |key| {
            [encode_record_key(key), vec![0]].concat()
        });
        let keys = &start_key[..]..&[RECORDS + 1][..];
        self.database().page(keys, limit, decode_record_key)
    }

    fn verify(&self) -> io::Result<()> {
        self.database().base().map_or(Ok(()), Base::verify)
    }

    fn is_damaged(&self) -> bool {
        self.database().base().is_some_and(Base::is_damaged)
    }

    fn is_bloated(&self) -> bool {
        self.database().is_bloated()
    }

    fn needs_snapshot(&self, newest: u64) -> bool {
        let database = self.database();
        database.is_bloated() && database.base_index() >= newest
    }

    fn should_compact(&self, snapshot: &Position) -> io::Result<bool> {
        let database = self.database();
        let oldest = database.base_index() + u64::from(!self.is_damaged());
        Ok((oldest..=database.position().index()).contains(&snapshot.index()))
    }

    fn compact(&self, head: &SnapshotHeader, refs: Reader) -> io::Result<()> {
        let mut replacement = self.replacement()?;
        replacement.fill(head, refs)?;
        replacement.mirror()?;
        replacement.copy()?;
        if let Some(old) = replacement.switch()? {
            // Whoever drops the database last removes its files, which must not delay a request.
            while Arc::strong_count(&old) > 1 {
                thread::sleep(READER_POLL_INTERVAL);
            }
        }
        Ok(())
    }

    fn close(&self) -> io::Result<()> {
        self.writer.lock().has_stopped = true;
        let database = self.database();
        database.flush()?;
        database.directory.close()
    }
}

impl RefRows for SledRefStore {
    fn get(&self, key: &RefKey) -> Result<Option<Ref>, Error> {
        let row = self.database().read(&encode_key(key));
        row.map_err(|error| Error::io("cannot read a ref from applied state", error))
    }

    fn record(&self, key: &RecordKey) -> Result<Option<Record>, Error> {
        let record = self.database().read(&encode_record_key(key));
        record.map_err(|error| Error::io("cannot read a record from applied state", error))
    }
}
