//! One database of the on-disk ref store: a [`Base`] table, and what has changed since.
//!
//! ```text
//!   refs.table     the rows, cluster state and recent requests of one snapshot
//!   state.changes  the changes of the cluster state
//!   sled's trees
//!     changes  RowKey (order-preserving)   → log index:u64, then the row unless it is removed
//!     recent   last log index of a batch   → its requests, for deduplication
//!     meta     "position"                  → 129, checksum of the two trees:u64, RowSum,
//!                                            length of state.changes:u64, Position
//!              "base"                      → log index of the oldest usable base
//! ```
//!
//! Nothing is ever removed from sled, which would not return the space. Instead, a compaction
//! [replaces](super::sled_store) the whole database. The cluster state is not in sled, because sled
//! rewrites a page after ten changes of any key in it, and leaks the files of large pages.
//!
//! Batches are atomic without using sled's transactions, each of which writes sled's log out twice.
//! Readers wait until a batch is complete, and "position" is empty from its first write to its
//! last. `state.changes` may be ahead of sled, and counts only as far as the position says.
//!
//! sled skips the rest of a damaged segment without an error, and keeps the later ones. So what it
//! recovers is verified against the checksum in the position.
//!
//! Release 1.4 stored 128 and no sums in the position. Earlier ones stored a bare position, and the
//! whole cluster state under "state". The sums of such a database are computed when it is opened.
//! Those releases cannot decode a later position, so they start again from the table and the
//! journal, as after a power cut.

use std::{
    io,
    ops::Range,
    path::Path,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use parking_lot::{Mutex, RwLock};
use weir_core::disk::{Disk, DiskFile, RealDisk, read_exact_at};
use weir_metadata::{
    ClusterState, Ref,
    records::{Record, Row, RowKey},
};

use super::{
    Batch, Position, RequestBatch, RowSum,
    base::{Base, BaseWriter},
    decode,
    directory::DatabaseDir,
    key_codec::{RECORDS, encode_key, encode_record_key},
    row_sum::hash,
    sled_handle::SledHandle,
};
use crate::{
    codec::{self, Codec},
    snapshot::SnapshotHeader,
    state_changes,
};

/// The changes may take this much disk space, plus half the size of the table, before the database
/// is bloated. A start reads them about twice. The share of the table bounds the cost of compactions
/// relative to the writes that cause them.
pub(super) const CHANGES_BYTES: u64 = 24 << 20;

/// Number of bytes of keys and values after which the size of the changes is measured again.
const MEASURE_INTERVAL_BYTES: usize = 64 << 10;

pub(super) const STATE_CHANGES: &str = "state.changes";

const POSITION: &[u8] = b"position";
const STATE: &[u8] = b"state";
const BASE: &[u8] = b"base";

/// The first byte of a stored position. It differs from [`codec::VERSION`].
const LAYOUT: u8 = 129;
const LAYOUT_WITHOUT_SUMS: u8 = 128;

/// Number of rows that are read at once to compute their sum.
const SUM_PAGE_ROWS: usize = 256;

/// One on-disk database of applied state. Dropping it can be slow, so do that in the background.
pub(super) struct Database {
    /// The base table, unless the database begins with the first log entry or is being filled.
    base: OnceLock<Base>,
    /// The writer of the base table, while the database is being filled.
    filling: Mutex<Option<BaseWriter>>,
    /// A blocking lock, held exclusively to write a batch and shared to read one row.
    latest: RwLock<Latest>,
    is_bloated: AtomicBool,
    state_changes: Arc<dyn DiskFile>,
    changes: sled::Tree,
    recent: sled::Tree,
    meta: sled::Tree,
    db: SledHandle,
    /// The database's directory. It is dropped last, so that its files are closed before they are
    /// removed.
    pub(super) directory: DatabaseDir,
}

/// What the last complete batch has left behind.
#[derive(Default)]
struct Latest {
    position: Position,
    state: ClusterState,
    sum: RowSum,
    /// The checksum of sled's trees `changes` and `recent`.
    tree_checksum: u64,
    /// Length of the part of `state.changes` that leads to `state`.
    state_bytes: u64,
    /// Number of bytes written since the size of the changes was measured.
    unmeasured_bytes: usize,
    /// Set while rows of another database are missing. No position is stored meanwhile, because
    /// sled may recover any prefix of its writes from a damaged file.
    is_copying: bool,
}

impl Latest {
    /// Writes to one of the trees that the checksum covers.
    fn insert(&mut self, tree: &sled::Tree, key: &[u8], value: &[u8]) -> io::Result<()> {
        let replaced = tree.insert(key, value)?.map_or(0, |old| hash(key, &old));
        let added = self.tree_checksum.wrapping_add(hash(key, value));
        self.tree_checksum = added.wrapping_sub(replaced);
        self.unmeasured_bytes += key.len() + value.len();
        Ok(())
    }
}

impl Database {
    /// Opens the database in a directory. If sled is still empty, it is initialized from the base
    /// table.
    pub(super) fn open(directory: DatabaseDir) -> io::Result<Self> {
        let db = SledHandle::open(&directory.path())?;
        let (base, head) = Base::open(&directory.path())?.unzip();
        let disk = RealDisk::new(directory.path());
        let name = Path::new(STATE_CHANGES);
        let state_changes = match disk.open(name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => disk.create(name)?,
            file => file?,
        };
        let rows = Self {
            base: base.map_or_else(OnceLock::new, OnceLock::from),
            filling: Mutex::default(),
            latest: RwLock::default(),
            is_bloated: AtomicBool::new(false),
            state_changes,
            changes: db.tree("changes")?,
            recent: db.tree("recent")?,
            meta: db.tree("meta")?,
            db,
            directory,
        };
        match head {
            Some(head) if rows.meta.is_empty() && rows.changes.is_empty() => {
                rows.begin_at(&head)?;
                let applied = head.position.index();
                tracing::info!(applied, "applied state is restored from its table of refs");
            }
            head => rows.resume(head.unwrap_or_default().state)?,
        }
        Ok(rows)
    }

    /// Initializes a new database from the snapshot header of its base table.
    fn begin_at(&self, head: &SnapshotHeader) -> io::Result<()> {
        let stored = self.base().map(Base::sum).transpose()?.flatten();
        let sum = stored.map_or_else(|| self.sum_rows(), Ok)?;
        let mut latest = self.latest.write();
        latest.sum = sum;
        latest.state.clone_from(&head.state);
        self.meta
            .insert(BASE, &head.position.index().to_be_bytes())?;
        self.end_batch(&mut latest, &head.position)?;
        self.flush()
    }

    /// Loads and checks what sled holds. `state` is the cluster state of the base table.
    fn resume(&self, mut state: ClusterState) -> io::Result<()> {
        let positioned = |bytes: &[u8]| -> io::Result<(u64, Position)> {
            Ok((number_at(bytes)?, decode(&bytes[size_of::<u64>()..])?))
        };
        let (sums, (state_bytes, position)) = match self.meta.get(POSITION)?.as_deref() {
            None => (Some(Default::default()), (0, Position::default())),
            Some([]) => {
                let reason = "the node stopped in the middle of a batch";
                return Err(io::Error::other(reason));
            }
            Some([LAYOUT, rest @ ..]) => {
                let tree_checksum = number_at(rest)?;
                let split = RowSum::split_off(&rest[size_of::<u64>()..]);
                let (sum, rest) = split.ok_or_else(|| invalid("the sum of the rows"))?;
                (Some((tree_checksum, sum)), positioned(rest)?)
            }
            Some([LAYOUT_WITHOUT_SUMS, rest @ ..]) => (None, positioned(rest)?),
            Some(bare) => (None, (0, decode(bare)?)),
        };
        let oldest = self.meta.get(BASE)?.map(|bytes| number_at(&bytes));
        if !(oldest.unwrap_or(Ok(0))?..=position.index()).contains(&self.base_index()) {
            return Err(invalid("the table that the changes are based on"));
        }
        if let Some(whole) = self.meta.get(STATE)? {
            state = decode(&whole)?;
            // An earlier release wrote this database, and may have leaked any amount of space.
            self.is_bloated.store(true, Ordering::Relaxed);
        }
        let records = read_exact_at(&*self.state_changes, state_bytes as usize, 0)?;
        state_changes::replay(&mut state, &records)?;
        // Read all of sled's data now, because corruption that is found later may end the process.
        let mut tree_checksum = 0_u64;
        for row in self.recent.iter().chain(&self.changes) {
            let (key, value) = row?;
            tree_checksum = tree_checksum.wrapping_add(hash(&key, &value));
        }
        let sum = match sums {
            Some((stored, sum)) if stored == tree_checksum => sum,
            Some(_) => return Err(mismatch("the changes of refs")),
            None => self.sum_rows()?,
        };
        *self.latest.write() = Latest {
            position,
            state,
            sum,
            tree_checksum,
            state_bytes,
            ..Latest::default()
        };
        self.measure(state_bytes)
    }

    /// Reads all rows, and fails unless they have the recorded sum. Nothing may be written meanwhile.
    pub(super) fn check_rows(&self) -> io::Result<()> {
        if self.sum_rows()? == self.sum() {
            Ok(())
        } else {
            Err(mismatch("the refs"))
        }
    }

    fn sum_rows(&self) -> io::Result<RowSum> {
        let mut sum = RowSum::default();
        self.add_rows::<Ref>(&mut sum, Vec::new(), RECORDS)?;
        self.add_rows::<Record>(&mut sum, vec![RECORDS], RECORDS + 1)?;
        Ok(sum)
    }

    /// Adds the rows from the key `start` to the keys that begin with `end`. They are encoded again,
    /// because an earlier release may have stored the same row in other bytes.
    fn add_rows<V: Codec>(&self, sum: &mut RowSum, mut start: Vec<u8>, end: u8) -> io::Result<()> {
        loop {
            let keys = &start[..]..&[end][..];
            let page: Vec<(_, V)> = self.page(keys, SUM_PAGE_ROWS, |key| Ok(key.to_vec()))?;
            for (key, row) in &page {
                sum.add_encoded(key, &codec::encode(row));
            }
            match page.last() {
                Some((last, _)) => start = [&last[..], &[0]].concat(),
                None => return Ok(()),
            }
        }
    }

    pub(super) fn sum(&self) -> RowSum {
        self.latest.read().sum
    }

    pub(super) fn base(&self) -> Option<&Base> {
        self.base.get()
    }

    /// Returns the log index of the base table, or 0 if there is none.
    pub(super) fn base_index(&self) -> u64 {
        self.base().map_or(0, |base| base.index)
    }

    /// Returns `true` if the changes take so much space that the database should be replaced.
    pub(super) fn is_bloated(&self) -> bool {
        self.is_bloated.load(Ordering::Relaxed)
    }

    pub(super) fn position(&self) -> Position {
        self.latest.read().position.clone()
    }

    pub(super) fn state(&self) -> ClusterState {
        self.latest.read().state.clone()
    }

    /// Returns the requests of the base table, followed by the later ones.
    pub(super) fn recent(&self) -> io::Result<Vec<RequestBatch>> {
        let head = self.base().map(Base::head).transpose()?;
        let mut batches = head.map(|head| head.recent).unwrap_or_default();
        let base = self.base_index();
        for row in self.recent.range((base + 1).to_be_bytes()..) {
            let (last, requests) = row?;
            batches.push((number_at(&last)?, decode(&requests)?));
        }
        Ok(batches)
    }

    /// Atomically writes a batch and the log position after it.
    pub(super) fn write(&self, batch: &Batch, position: &Position) -> io::Result<()> {
        let mut latest = self.latest.write();
        self.begin_batch(&mut latest, batch, position.index())?;
        self.end_batch(&mut latest, position)?;
        if latest.unmeasured_bytes >= MEASURE_INTERVAL_BYTES {
            latest.unmeasured_bytes = 0;
            self.measure(latest.state_bytes)?;
        }
        Ok(())
    }

    /// Clears the position and writes a batch, which [`Self::end_batch`] completes.
    fn begin_batch(&self, latest: &mut Latest, batch: &Batch, index: u64) -> io::Result<()> {
        self.meta.insert(POSITION, Vec::new())?;
        latest.sum = batch.sum;
        for (key, record) in &batch.records {
            let change = encode_change(index, record.as_ref());
            latest.insert(&self.changes, &encode_record_key(key), &change)?;
        }
        for (key, row) in &batch.refs {
            let change = encode_change(index, row.as_ref());
            latest.insert(&self.changes, &encode_key(key), &change)?;
        }
        if let Some((last, _)) = batch.requests.last() {
            let requests = codec::encode(&batch.requests);
            latest.insert(&self.recent, &last.to_be_bytes(), &requests)?;
        }
        if let Some(state) = &batch.state {
            let record = state_changes::record(&latest.state, state, index);
            self.state_changes.write_at(&record, latest.state_bytes)?;
            latest.state.clone_from(state);
            latest.state_bytes += record.len() as u64;
            latest.unmeasured_bytes += record.len();
        }
        Ok(())
    }

    fn end_batch(&self, latest: &mut Latest, position: &Position) -> io::Result<()> {
        latest.position.clone_from(position);
        self.store_position(latest)
    }

    fn store_position(&self, latest: &Latest) -> io::Result<()> {
        if !latest.is_copying {
            let stored = [
                &[LAYOUT][..],
                &latest.tree_checksum.to_be_bytes(),
                &latest.sum.to_bytes(),
                &latest.state_bytes.to_be_bytes(),
                &codec::encode(&latest.position),
            ];
            self.meta.insert(POSITION, stored.concat())?;
        }
        Ok(())
    }

    /// Notes whether the changes have outgrown their share of the disk.
    fn measure(&self, state_bytes: u64) -> io::Result<()> {
        let limit = CHANGES_BYTES + self.base().map_or(0, |base| base.bytes / 2);
        let is_bloated = self.db.bytes()? + state_bytes > limit;
        self.is_bloated.fetch_or(is_bloated, Ordering::Relaxed);
        Ok(())
    }

    /// Takes over the position and the cluster state of `old`, to which no batch may be written
    /// meanwhile. This database is incomplete until [`Self::copy_changes`] has returned.
    pub(super) fn begin_copy(&self, old: &Self) -> io::Result<()> {
        self.latest.write().is_copying = true;
        let batch = Batch {
            state: Some(old.state()),
            sum: old.sum(),
            ..Batch::default()
        };
        self.write(&batch, &old.position())
    }

    /// Copies the rows and requests that `old` has received after this database's base table, and
    /// calls `proceed` before each. A key that was written here in the meantime is newer, and stays.
    pub(super) fn copy_changes(
        &self,
        old: &Self,
        mut proceed: impl FnMut() -> io::Result<()>,
    ) -> io::Result<()> {
        let base = self.base_index();
        for row in old.recent.range((base + 1).to_be_bytes()..) {
            proceed()?;
            let (last, requests) = row?;
            self.latest.write().insert(&self.recent, &last, &requests)?;
        }
        for row in &old.changes {
            proceed()?;
            let (key, change) = row?;
            let mut latest = self.latest.write();
            if number_at(&change)? > base && !self.changes.contains_key(&key)? {
                latest.insert(&self.changes, &key, &change)?;
            }
        }
        let mut latest = self.latest.write();
        latest.is_copying = false;
        self.store_position(&latest)
    }

    pub(super) fn read<T: Codec>(&self, key: &[u8]) -> io::Result<Option<T>> {
        let change = {
            let _whole = self.latest.read();
            self.changes.get(key)?
        };
        match change {
            Some(change) => decode_change(&change),
            None => self.base().map_or(Ok(None), |base| base.get(key)),
        }
    }

    /// Returns the first `limit` rows in a range of encoded keys, merging the base with the
    /// changes.
    pub(super) fn page<K, V: Codec>(
        &self,
        keys: Range<&[u8]>,
        limit: usize,
        decode_key: fn(&[u8]) -> io::Result<K>,
    ) -> io::Result<Vec<(K, V)>> {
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
        if let Some(base) = self.base() {
            base.scan(keys.start, |key, row| {
                Ok(key < keys.end && merge(Some((key, row)))?)
            })?;
        }
        merge(None)?;
        Ok(page)
    }

    /// Appends rows to the base table of a new database.
    pub(super) fn fill(&self, rows: &[(RowKey, Row)]) -> io::Result<()> {
        let mut writer = self.take_filling()?;
        writer.extend(rows)?;
        *self.filling.lock() = Some(writer);
        Ok(())
    }

    /// Completes the base table, and moves the database to its log position.
    pub(super) fn finish(&self, head: &SnapshotHeader) -> io::Result<()> {
        let base = self.take_filling()?.finish(head)?;
        let filled_twice = |_| io::Error::other("the database has a table already");
        self.base.set(base).map_err(filled_twice)?;
        self.begin_at(head)
    }

    /// Takes the writer of the base table, or creates it.
    fn take_filling(&self) -> io::Result<BaseWriter> {
        let begun = self.filling.lock().take();
        begun.map_or_else(|| BaseWriter::create(&self.directory.path()), Ok)
    }

    pub(super) fn flush(&self) -> io::Result<()> {
        self.db.flush()
    }
}

#[cfg(test)]
impl Database {
    /// Returns the number of rows in sled.
    pub(super) fn changes(&self) -> usize {
        self.changes.len()
    }

    /// Loses one change, as sled does after damage.
    pub(super) fn lose_change(&self) {
        self.changes.pop_min().unwrap().unwrap();
    }

    /// Makes the next change of the cluster state fail, while sled continues to work.
    pub(super) fn break_state_changes(&self) {
        self.latest.write().state_bytes = u64::MAX;
    }

    /// Writes a batch without completing it.
    pub(super) fn write_half(&self, batch: &Batch, index: u64) -> io::Result<()> {
        self.begin_batch(&mut self.latest.write(), batch, index)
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

/// Decodes the log index or length at the start of `bytes`.
fn number_at(bytes: &[u8]) -> io::Result<u64> {
    let number = bytes.first_chunk().ok_or_else(|| invalid("a number"))?;
    Ok(u64::from_be_bytes(*number))
}

fn mismatch(what: &str) -> io::Error {
    let message = format!("{what} do not match their checksum");
    io::Error::new(io::ErrorKind::InvalidData, message)
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{what} cannot be read"))
}
