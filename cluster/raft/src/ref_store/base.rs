//! The base layer of the ref store: the refs of one snapshot, in a sorted table.
//!
//! The file is written under a temporary name, synced and renamed. Unlike sled, it can be trusted
//! after a power failure, and it contains everything needed to restore the ref store at its log
//! position.

use std::{
    io,
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
};

use weir_core::{
    blocking::Throttle,
    disk::{Disk, RealDisk},
};
use weir_metadata::records::{Row, RowKey};

use super::{
    RowSum, decode,
    row_sum::encode_row,
    table::{Table, TableWriter},
};
use crate::{
    codec::{self, Codec},
    snapshot::SnapshotHeader,
};

/// File name of the base table, within the directory of its database.
pub(super) const NAME: &str = "refs.table";
/// File name of the base table while it is being written. Such a file may be removed at any time.
const TEMPORARY: &str = "refs.temporary";

/// The key of the table's last entry, which is the sum of its rows. No row has such a key.
const SUM: &[u8] = &[0xff];

/// An immutable table of the refs as of one log index.
pub(super) struct Base {
    table: Table,
    pub(super) index: u64,
    /// Size of the file.
    pub(super) bytes: u64,
    is_damaged: AtomicBool,
}

/// The inner error of a read that found damage in the base table. Compaction repairs such damage.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub(crate) struct DamagedBase(io::Error);

/// Writes a new base table. If it is dropped before it is finished, the partial file is removed.
pub(super) struct BaseWriter {
    table: TableWriter,
    sum: RowSum,
    directory: TemporaryFileGuard,
}

/// A database directory whose temporary file is removed when this value is dropped.
struct TemporaryFileGuard(RealDisk);

impl Base {
    /// Opens the base table in `dir`, and returns it with the header of its snapshot. Returns
    /// `None` if the file does not exist.
    pub(super) fn open(dir: &Path) -> io::Result<Option<(Self, SnapshotHeader)>> {
        // A crash may have left a temporary file.
        let directory = TemporaryFileGuard(RealDisk::new(dir));
        let table = match directory.0.open(Path::new(NAME)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => Table::open(file?)?,
        };
        let head = decode(&table.head()?)?;
        Ok(Some((Self::of(table, &head)?, head)))
    }

    fn of(table: Table, head: &SnapshotHeader) -> io::Result<Self> {
        Ok(Self {
            bytes: table.bytes()?,
            table,
            index: head.position.index(),
            is_damaged: AtomicBool::new(false),
        })
    }

    /// Reads the header of the table's snapshot.
    pub(super) fn head(&self) -> io::Result<SnapshotHeader> {
        decode(&self.table.head()?)
    }

    /// Reads the sum of the table's rows, unless a release before 2.0 has written the table.
    pub(super) fn sum(&self) -> io::Result<Option<RowSum>> {
        let mut cursor = self.table.seek(SUM)?;
        let entry = cursor.next()?;
        Ok(entry.and_then(|(_, sum)| Some(RowSum::split_off(sum)?.0)))
    }

    /// Returns `true` if a read of the table has failed.
    pub(super) fn is_damaged(&self) -> bool {
        self.is_damaged.load(Ordering::Relaxed)
    }

    pub(super) fn get<T: Codec>(&self, key: &[u8]) -> io::Result<Option<T>> {
        let mut found = None;
        self.scan(key, |first, row| {
            found = (first == key).then(|| decode(row)).transpose()?;
            Ok(false)
        })?;
        Ok(found)
    }

    /// Calls `visit` with each encoded key and row, starting at the key `start_key`, until it
    /// returns `false`.
    pub(super) fn scan(
        &self,
        start_key: &[u8],
        mut visit: impl FnMut(&[u8], &[u8]) -> io::Result<bool>,
    ) -> io::Result<()> {
        let note = |error: io::Error| {
            self.is_damaged.store(true, Ordering::Relaxed);
            io::Error::new(error.kind(), DamagedBase(error))
        };
        let mut cursor = self.table.seek(start_key).map_err(note)?;
        while let Some((key, row)) = cursor.next().map_err(note)?
            && visit(key, row)?
        {}
        Ok(())
    }

    /// Reads the whole table at a throttled pace, to detect damage before a client does.
    pub(super) fn verify(&self) -> io::Result<()> {
        let mut throttle = Throttle::start();
        self.scan(&[], |_, _| {
            throttle.pause();
            Ok(true)
        })
    }
}

impl BaseWriter {
    pub(super) fn create(dir: &Path) -> io::Result<Self> {
        let directory = TemporaryFileGuard(RealDisk::new(dir));
        let table = TableWriter::new(directory.0.create(Path::new(TEMPORARY))?);
        Ok(Self {
            table,
            sum: RowSum::default(),
            directory,
        })
    }

    /// Appends rows, which must be in ascending key order.
    pub(super) fn extend(&mut self, rows: &[(RowKey, Row)]) -> io::Result<()> {
        rows.iter().try_for_each(|(key, row)| {
            let (key, row) = encode_row(key, row);
            self.sum.add_encoded(&key, &row);
            self.table.push(&key, &row)
        })
    }

    /// Finishes the file, and durably installs it as the base table of its directory.
    pub(super) fn finish(mut self, head: &SnapshotHeader) -> io::Result<Base> {
        self.table.push(SUM, &self.sum.to_bytes())?;
        let table = self.table.finish(&codec::encode(head))?;
        let directory = &self.directory.0;
        directory.rename(Path::new(TEMPORARY), Path::new(NAME))?;
        directory.sync_dir(Path::new(""))?;
        Base::of(table, head)
    }
}

impl Drop for TemporaryFileGuard {
    fn drop(&mut self) {
        // Usually the file does not exist. If the removal fails, the next writer or restart retries
        // it.
        let _ = self.0.remove(Path::new(TEMPORARY));
    }
}
