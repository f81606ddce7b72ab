//! Base of the rows: the refs of one snapshot, in a sorted table.
//!
//! The file is written under a temporary name, synced and renamed. Unlike sled it can be
//! trusted after a power cut, and it has all that rows need to begin again at its position.

use std::{
    io,
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
};

use weir_core::{
    blocking::Throttle,
    disk::{Disk, RealDisk},
};
use weir_state::records::{Row, RowKey};

use super::{
    decode,
    key_codec::{encode_key, encode_record_key},
    table::{Table, TableWriter},
};
use crate::raft::{
    codec::{self, Codec},
    snapshot::SnapshotHeader,
};

/// Name of the file, in the directory of its database.
pub(super) const NAME: &str = "refs.table";
/// Its name while it is written; such a file may be gone at any time.
pub(super) const TEMPORARY: &str = "refs.temporary";

/// The refs as of one log index; by default none, as of the beginning.
#[derive(Default)]
pub(super) struct Base {
    table: Option<Table>,
    pub(super) index: u64,
    is_damaged: AtomicBool,
}

/// The inner error of a read that has met damage in the base, which compaction mends.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub(crate) struct DamagedBase(io::Error);

/// Writer of a base. Dropped before it is finished, it leaves nothing.
pub(super) struct BaseWriter {
    table: TableWriter,
    folder: Scratch,
}

/// Directory whose temporary file is removed with this value.
struct Scratch(RealDisk);

impl Base {
    /// Opens the base in a directory, with the header of its snapshot; none if there is no file.
    pub(super) fn open(dir: &Path) -> io::Result<Option<(Self, SnapshotHeader)>> {
        // A crash may have left a temporary file.
        let directory = Scratch(RealDisk::new(dir));
        let table = match directory.0.open(Path::new(NAME)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => Table::open(file?)?,
        };
        let head = decode(&table.head()?)?;
        Ok(Some((Self::of(table, &head), head)))
    }

    fn of(table: Table, head: &SnapshotHeader) -> Self {
        Self {
            table: Some(table),
            index: head.position.index(),
            is_damaged: AtomicBool::new(false),
        }
    }

    /// `true` once a read has failed.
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

    /// Visits encoded keys and refs from `least` on, for as long as `visit` returns `true`.
    pub(super) fn scan(
        &self,
        least: &[u8],
        mut visit: impl FnMut(&[u8], &[u8]) -> io::Result<bool>,
    ) -> io::Result<()> {
        let Some(table) = &self.table else {
            return Ok(());
        };
        let note = |error: io::Error| {
            self.is_damaged.store(true, Ordering::Relaxed);
            io::Error::new(error.kind(), DamagedBase(error))
        };
        let mut cursor = table.seek(least).map_err(note)?;
        while let Some((key, row)) = cursor.next().map_err(note)?
            && visit(key, row)?
        {}
        Ok(())
    }

    /// Reads all refs, slowly, to find damage before a client does.
    pub(super) fn verify(&self) -> io::Result<()> {
        let mut throttle = Throttle::start();
        self.scan(&[], |_, _| {
            throttle.rest();
            Ok(true)
        })
    }
}

impl BaseWriter {
    pub(super) fn create(dir: &Path) -> io::Result<Self> {
        let folder = Scratch(RealDisk::new(dir));
        let table = TableWriter::new(folder.0.create(Path::new(TEMPORARY))?);
        Ok(Self { table, folder })
    }

    /// Adds rows, which have to come in the order of their keys.
    pub(super) fn extend(&mut self, rows: &[(RowKey, Row)]) -> io::Result<()> {
        rows.iter().try_for_each(|(key, row)| {
            let key = match key {
                RowKey::Ref(key) => encode_key(key),
                RowKey::Record(key) => encode_record_key(key),
            };
            let row = match row {
                Row::Ref(found) => codec::encode(found),
                Row::Record(record) => codec::encode(record),
            };
            self.table.push(&key, &row)
        })
    }

    /// Makes the file the base of its directory, durably.
    pub(super) fn finish(self, head: &SnapshotHeader) -> io::Result<Base> {
        let table = self.table.finish(&codec::encode(head))?;
        let folder = &self.folder.0;
        folder.rename(Path::new(TEMPORARY), Path::new(NAME))?;
        folder.sync_dir(Path::new(""))?;
        Ok(Base::of(table, head))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // Mostly there is none. One that stays is removed by the next writer or start.
        let _ = self.0.remove(Path::new(TEMPORARY));
    }
}
