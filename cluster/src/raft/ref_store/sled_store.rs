//! The on-disk ref store: a [`Base`] table, and a sled database with the changes since then.
//!
//! ```text
//!   changes  RowKey (order-preserving)       → log index:u64, then the row unless it is removed
//!   recent   last log index of a batch       → its requests, for deduplication
//!   meta     "position"                      → Position: last applied, membership
//!            "state"                         → ClusterState
//!            "base"                          → log index of the oldest usable base
//! ```
//!
//! Invariant: sled holds the last change of every ref that changed after the base. It may also hold
//! older changes, which agree with the base. Compaction therefore replaces the base first and then
//! prunes the changes, and can safely be interrupted at any point.
//!
//! Batches are atomic without using sled's transactions, each of which writes sled's log out twice.
//! Readers wait until a batch is complete, and "position" is empty from its first write to its
//! last. sled recovers writes in order, so if a position is found at startup, all batches are
//! complete.

use std::{fs::File, io, mem, ops::Range, sync::Arc, time::Duration};

use parking_lot::{Mutex, RwLock};
use weir_core::{Error, blocking::Throttle, disk::is_full, memory};
use weir_state::{
    ClusterState, Ref, RefKey, RefRows,
    records::{Record, RecordKey, Row, RowKey},
};

use super::{
    Batch, Position, RequestBatch, RowStore,
    base::{Base, BaseWriter},
    decode,
    directory::DatabaseDir,
    key_codec::{RECORDS, decode_key, decode_record_key, encode_key, encode_record_key},
};
use crate::raft::{
    codec::{self, Codec},
    snapshot::{Reader, SnapshotHeader},
};

/// Size of sled's page cache. sled's actual memory use is several times this.
const CACHE_BYTES: usize = 32 << 20;

/// Timeout of each attempt to lock the base for replacement. New readers are blocked during the
/// attempt, and an existing reader may take long to skip a run of removed refs.
const SWAP_TIMEOUT: Duration = Duration::from_millis(5);

const POSITION: &[u8] = b"position";
const STATE: &[u8] = b"state";
const BASE: &[u8] = b"base";

/// One on-disk database of applied state. Dropping it can be slow, so do that in the background.
pub(super) struct SledRefStore {
    /// The base table. Readers hold this blocking lock while they read both layers, so that a
    /// change missing from their base is not pruned.
    base: RwLock<Arc<Base>>,
    /// The writer of a new database's first base table, while it is being filled.
    filling: Mutex<Option<BaseWriter>>,
    /// Set by `close`, which stops a compaction. A blocking mutex, held for each write of a
    /// compaction.
    is_closed: Mutex<bool>,
    /// A blocking lock, held exclusively to write a batch and shared to read one row.
    batch: RwLock<()>,
    changes: sled::Tree,
    recent: sled::Tree,
    meta: sled::Tree,
    db: sled::Db,
    /// sled's data file, used to detect a disk error before sled does.
    db_file: File,
    /// The database's directory. It is dropped last, so that its files are closed before they are
    /// removed.
    directory: DatabaseDir,
}

impl SledRefStore {
    /// Opens the database in a directory. If sled is still empty, it is initialized from the base
    /// table.
    pub(super) fn open(directory: DatabaseDir) -> io::Result<Self> {
        let db = sled::Config::new()
            .path(directory.path())
            .cache_capacity(memory::scaled(CACHE_BYTES) as u64)
            .flush_every_ms(Some(1_000))
            .open()?;
        let (base, head) = Base::open(&directory.path())?.unzip();
        let rows = Self {
            base: RwLock::new(Arc::new(base.unwrap_or_default())),
            filling: Mutex::default(),
            is_closed: Mutex::default(),
            batch: RwLock::default(),
            changes: db.open_tree("changes")?,
            recent: db.open_tree("recent")?,
            meta: db.open_tree("meta")?,
            db,
            db_file: File::open(directory.path().join("db"))?,
            directory,
        };
        if let Some(head) = head.filter(|_| rows.meta.is_empty() && rows.changes.is_empty()) {
            rows.begin_at(&head)?;
            let applied = head.position.index();
            tracing::info!(applied, "applied state is restored from its table of refs");
        }
        let oldest = rows.meta.get(BASE)?.map(|bytes| index_of(&bytes));
        let fitting = oldest.unwrap_or(Ok(0))?..=rows.position()?.index();
        if !fitting.contains(&rows.base.read().index) {
            return Err(invalid("the table that the changes are based on"));
        }
        // Read all of sled's data now, because corruption that is found later may end the process.
        rows.state()?;
        rows.recent()?;
        rows.changes.iter().try_for_each(|row| row.map(drop))?;
        Ok(rows)
    }

    /// Initializes a new database from the snapshot header of its base table.
    fn begin_at(&self, head: &SnapshotHeader) -> io::Result<()> {
        self.meta
            .insert(BASE, &head.position.index().to_be_bytes())?;
        for (last, requests) in &head.recent {
            let requests = codec::encode(requests);
            self.recent.insert(last.to_be_bytes(), requests)?;
        }
        self.meta.insert(STATE, codec::encode(&head.state))?;
        // The position is written last, so that a restart that finds it can trust the other keys.
        self.meta.insert(POSITION, codec::encode(&head.position))?;
        self.db.flush()?;
        Ok(())
    }

    /// Clears the position and writes a batch. The caller completes the batch by writing the new
    /// position.
    pub(super) fn begin_batch(&self, batch: &Batch, index: u64) -> io::Result<()> {
        self.meta.insert(POSITION, Vec::new())?;
        for (key, record) in &batch.records {
            self.changes.insert(
                encode_record_key(key),
                encode_change(index, record.as_ref()),
            )?;
        }
        for (key, row) in &batch.refs {
            self.changes
                .insert(encode_key(key), encode_change(index, row.as_ref()))?;
        }
        if let Some((last, _)) = batch.requests.last() {
            self.recent
                .insert(last.to_be_bytes(), codec::encode(&batch.requests))?;
        }
        for last in &batch.forget {
            self.recent.remove(last.to_be_bytes())?;
        }
        if let Some(state) = &batch.state {
            self.meta.insert(STATE, codec::encode(state))?;
        }
        Ok(())
    }

    fn read<T: Codec>(&self, key: &[u8]) -> io::Result<Option<T>> {
        let base = self.base.read();
        let change = {
            let _whole = self.batch.read();
            self.changes.get(key)?
        };
        change.map_or_else(|| base.get(key), |change| decode_change(&change))
    }

    /// Returns the first `limit` rows in a range of encoded keys, merging the base with the
    /// changes.
    fn page<K, V: Codec>(
        &self,
        keys: Range<&[u8]>,
        limit: usize,
        decode_key: fn(&[u8]) -> io::Result<K>,
    ) -> io::Result<Vec<(K, V)>> {
        let base = self.base.read();
        let mut changes = self.changes.range(keys.clone());
        let mut next = changes.next().transpose()?;
        let mut page = Vec::new();
        // Adds the changes up to the given base row, and then that row unless a change overrides
        // it.
        let mut merge = |old: Option<(&[u8], &[u8])>| -> io::Result<bool> {
            let mut unchanged = old;
            while page.len() < limit
                && let Some((key, change)) =
                    next.take_if(|(key, _)| old.is_none_or(|(old, _)| &key[..] <= old))
            {
                unchanged.take_if(|(old, _)| *old == &key[..]);
                if let Some(row) = decode_change(&change)? {
                    page.push((decode_key(&key)?, row));
                }
                next = changes.next().transpose()?;
            }
            if let Some((key, row)) = unchanged.filter(|_| page.len() < limit) {
                page.push((decode_key(key)?, decode(row)?));
            }
            Ok(page.len() < limit)
        };
        base.scan(keys.start, |key, row| {
            Ok(key < keys.end && merge(Some((key, row)))?)
        })?;
        merge(None)?;
        Ok(page)
    }

    /// Takes the writer of the first base table, or creates it.
    fn take_filling(&self) -> io::Result<BaseWriter> {
        let begun = self.filling.lock().take();
        begun.map_or_else(|| BaseWriter::create(&self.directory.path()), Ok)
    }

    /// Runs one step of a compaction, or fails if the database has been closed.
    fn while_open<T>(&self, step: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        match *self.is_closed.lock() {
            true => Err(io::Error::other("the node is stopping")),
            false => step(),
        }
    }

    /// Removes the changes up to log index `index`, which the base table now includes.
    fn prune(&self, index: u64, throttle: &mut Throttle) -> io::Result<()> {
        self.while_open(|| Ok(self.meta.insert(BASE, &index.to_be_bytes())?))?;
        for row in &self.changes {
            let (key, change) = row?;
            if index_of(&change)? <= index {
                // Remove rows one at a time, because a batch blocks all readers. A row that has
                // changed again is retained.
                let remove = || {
                    self.changes
                        .compare_and_swap(key, Some(change), None::<&[u8]>)
                };
                self.while_open(|| Ok(remove()?.is_ok()))?;
            }
            throttle.pause();
        }
        Ok(())
    }

    /// Returns the number of changes stored in sled.
    #[cfg(test)]
    pub(super) fn changes(&self) -> usize {
        self.changes.len()
    }

    fn meta<T: Codec + Default>(&self, key: &[u8]) -> io::Result<T> {
        let _whole = self.batch.read();
        match self.meta.get(key)? {
            Some(bytes) if bytes.is_empty() => Err(io::Error::other(
                "the node stopped in the middle of a batch",
            )),
            Some(bytes) => decode(&bytes),
            None => Ok(T::default()),
        }
    }
}

impl RowStore for SledRefStore {
    fn position(&self) -> io::Result<Position> {
        self.meta(POSITION)
    }

    fn state(&self) -> io::Result<ClusterState> {
        self.meta(STATE)
    }

    fn recent(&self) -> io::Result<Vec<RequestBatch>> {
        self.recent
            .iter()
            .map(|row| {
                let (key, value) = row?;
                Ok((index_of(&key)?, decode(&value)?))
            })
            .collect()
    }

    fn write(&self, batch: &Batch, position: &Position) -> io::Result<()> {
        let _alone = self.batch.write();
        self.begin_batch(batch, position.index())?;
        self.meta.insert(POSITION, codec::encode(position))?;
        Ok(())
    }

    fn fill(&self, rows: Vec<(RowKey, Row)>) -> io::Result<()> {
        let mut writer = self.take_filling()?;
        writer.extend(&rows)?;
        *self.filling.lock() = Some(writer);
        Ok(())
    }

    fn finish(&self, head: &SnapshotHeader) -> io::Result<()> {
        *self.base.write() = Arc::new(self.take_filling()?.finish(head)?);
        self.begin_at(head)
    }

    fn make_current(&self) -> io::Result<()> {
        self.directory.make_current()
    }

    fn refs_after(&self, after: Option<&RefKey>, limit: usize) -> io::Result<Vec<(RefKey, Ref)>> {
        let start_key = after.map_or_else(Vec::new, |key| [encode_key(key), vec![0]].concat());
        self.page(&start_key[..]..&[RECORDS], limit, decode_key)
    }

    fn records_after(
        &self,
        after: Option<&RecordKey>,
        limit: usize,
    ) -> io::Result<Vec<(RecordKey, Record)>> {
        let start_key = after.map_or(vec![RECORDS], |key| {
            [encode_record_key(key), vec![0]].concat()
        });
        self.page(&start_key[..]..&[RECORDS + 1], limit, decode_record_key)
    }

    fn verify(&self) -> io::Result<()> {
        let base = Arc::clone(&self.base.read());
        base.verify()
    }

    fn is_damaged(&self) -> bool {
        self.base.read().is_damaged()
    }

    fn should_compact(&self, snapshot: &Position) -> io::Result<bool> {
        let base = self.base.read();
        let oldest = base.index + u64::from(!base.is_damaged());
        Ok((oldest..=self.position()?.index()).contains(&snapshot.index()))
    }

    fn compact(&self, head: &SnapshotHeader, refs: Reader) -> io::Result<()> {
        let mut throttle = Throttle::start();
        let mut writer = BaseWriter::create(&self.directory.path())?;
        for frame in refs {
            self.while_open(|| writer.extend(&frame?))?;
            throttle.pause();
        }
        // sled buffers its writes. If the process were killed, a base that is ahead of them would
        // look like damage.
        self.while_open(|| Ok(self.db.flush()?))?;
        let new = Arc::new(self.while_open(|| writer.finish(head))?);
        let old = loop {
            match self.base.try_write_for(SWAP_TIMEOUT) {
                Some(mut base) => break mem::replace(&mut *base, new),
                None => throttle.pause(),
            }
        };
        // Drop the old base outside the lock, because the file system now frees the whole file.
        drop(old);
        self.prune(head.position.index(), &mut throttle)
    }

    fn close(&self) -> io::Result<()> {
        *self.is_closed.lock() = true;
        self.db.flush()?;
        self.directory.close()
    }
}

impl Drop for SledRefStore {
    /// sled syncs when it is dropped, and panics if that fails. A node must survive the failure of
    /// its volume (guarantee P10), so sled is leaked in that case. On a full volume it is still
    /// closed, to free its space.
    fn drop(&mut self) {
        // sled logs a failure itself.
        let _ = self.db.flush();
        if let Err(error) = self.db_file.sync_all()
            && !is_full(&error)
        {
            tracing::warn!(%error, "cannot sync applied state; leaving its database open");
            mem::forget(self.db.clone());
        }
    }
}

impl RefRows for SledRefStore {
    fn get(&self, key: &RefKey) -> Result<Option<Ref>, Error> {
        let row = self.read(&encode_key(key));
        row.map_err(|error| Error::io("cannot read a ref from applied state", error))
    }

    fn record(&self, key: &RecordKey) -> Result<Option<Record>, Error> {
        let record = self.read(&encode_record_key(key));
        record.map_err(|error| Error::io("cannot read a record from applied state", error))
    }
}

fn encode_change(index: u64, row: Option<&impl Codec>) -> Vec<u8> {
    let row = row.map(codec::encode).unwrap_or_default();
    [&index.to_be_bytes()[..], &row].concat()
}

fn decode_change<T: Codec>(change: &[u8]) -> io::Result<Option<T>> {
    match change.get(size_of::<u64>()..) {
        None => Err(invalid("a change of a ref")),
        Some([]) => Ok(None),
        Some(row) => decode(row).map(Some),
    }
}

/// Decodes the log index at the start of `bytes`.
fn index_of(bytes: &[u8]) -> io::Result<u64> {
    let index = bytes.first_chunk().ok_or_else(|| invalid("a log index"))?;
    Ok(u64::from_be_bytes(*index))
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{what} cannot be read"))
}
