//! The state on which the readable log is replayed: a snapshot, or a copy of the applied state.

use std::{fs, io, iter, path::Path, sync::Arc};

use weir_core::disk::Disk;
use weir_journal::dry_run::DryRun;
use weir_metadata::records::{Row, RowKey};

use crate::{
    ref_store::{RefStoreDirectory, RowStore, RowStores},
    snapshot::{SnapshotFile, SnapshotHeader, Snapshots},
    state_machine::AppliedState,
};

/// Number of refs read from the applied state in one page.
const PAGE_REFS: usize = 1_024;

pub(super) struct Base {
    pub(super) head: SnapshotHeader,
    source: Source,
}

enum Source {
    Empty,
    Snapshot(Snapshots, SnapshotFile),
    RefStore(Arc<dyn RowStore>),
}

type Boxed<T> = Box<dyn Iterator<Item = io::Result<T>>>;

impl Base {
    /// Returns the empty state that precedes the first log entry.
    pub(super) fn empty() -> Self {
        Self {
            head: SnapshotHeader::default(),
            source: Source::Empty,
        }
    }

    /// Opens the newest snapshot, or returns the empty state if the node has no snapshot yet.
    pub(super) fn snapshot(disk: Arc<dyn Disk>) -> io::Result<Self> {
        let snapshots = Snapshots::open(Arc::new(DryRun(disk)))?;
        match snapshots.newest()? {
            Some((file, head)) => Ok(Self {
                head,
                source: Source::Snapshot(snapshots, file),
            }),
            None => snapshots.find_damage()?.map_or(Ok(Self::empty()), Err),
        }
    }

    /// Opens the applied state in `dir`. It is first copied to `copy`, because sled writes to a
    /// database when opening it.
    pub(super) fn applied(dir: &Path, copy: &Path) -> io::Result<Self> {
        copy_tree(dir, copy)?;
        let applied = AppliedState::of(RefStoreDirectory::open(copy)?.open()?)?;
        Ok(Self {
            head: applied.head(),
            source: Source::RefStore(applied.rows),
        })
    }

    /// Iterates over all rows in key order, verifying them as they are read.
    pub(super) fn rows(&self) -> io::Result<Boxed<(RowKey, Row)>> {
        let pages: Boxed<Vec<(RowKey, Row)>> = match &self.source {
            Source::Empty => Box::new(iter::empty()),
            Source::Snapshot(snapshots, file) => Box::new(snapshots.read(file)?.1),
            Source::RefStore(rows) => {
                let rows = Arc::clone(rows);
                let mut after = None;
                Box::new(iter::from_fn(move || {
                    let page = rows.rows_after(after.as_ref(), PAGE_REFS);
                    if let Ok(page) = &page {
                        after = Some(page.last()?.0.clone());
                    }
                    Some(page)
                }))
            }
        };
        Ok(Box::new(pages.flat_map(|page| {
            let (page, error) = match page {
                Ok(page) => (page, None),
                Err(error) => (Vec::new(), Some(Err(error))),
            };
            page.into_iter().map(Ok).chain(error)
        })))
    }
}

pub(crate) fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    let entries = fs::read_dir(from)?;
    fs::create_dir_all(to)?;
    for entry in entries {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_tree(&entry.path(), &target)?
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
