//! The repair of a store in which the check has found damage.
//!
//! The repair opens the store, which loads the leases and marks as any start does, moves the intact
//! blobs out of the damaged segments, and stops cleanly. Deleting the checkpoint instead is
//! tempting, because the index can be rebuilt. But the leases cannot, and a full store that does not
//! know them rejects uploads for hours.

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering::SeqCst},
};

use weir_core::{Digest, disk::Disk};

use super::lent_disk::lend;
use crate::{
    clean_stop, config::StoreConfig, error::OpenError, files, leases::marker,
    local_store::LocalStore,
};

/// The directory for files that are not the store's. They may be an operator's, so they are never
/// deleted.
const FOREIGN_DIR: &str = "foreign";

/// What a repair has to remove.
#[derive(Default)]
pub(super) struct Defects {
    /// The segments with invalid bytes. Those that a power cut explains are included, because the
    /// explanation may not hold once the repair has added newer segments.
    pub(super) segments: BTreeSet<u32>,
    pub(super) files: Vec<Digest>,
    /// The files among the segments and blobs whose names the store does not know.
    pub(super) foreign: Vec<PathBuf>,
}

impl Defects {
    /// Removes the defects. An interruption at any point is like a crash of the store.
    pub(super) fn repair(&self, disk: &dyn Disk) -> Result<(), OpenError> {
        self.move_files(disk)
            .map_err(OpenError::io("cannot set a damaged file aside"))?;
        lend(disk, |disk| self.rewrite(&disk))
    }

    /// Replaces the damaged segments and the checkpoint.
    fn rewrite(&self, disk: &Arc<dyn Disk>) -> Result<(), OpenError> {
        // A member evicts nothing without a permit, so the configured capacity does not matter.
        let store = LocalStore::open_member(StoreConfig::default(), disk.clone())?;
        // An increment could not remove entries from the checkpoint.
        store.index.unsaved_damage.fetch_add(1, SeqCst);
        let mut segments = self.segments.iter();
        let rewritten = segments.try_for_each(|segments| store.remover.rewrite_segment(*segments));
        store.close();
        if store.index.has_crashed() {
            // The leases were unknown before. Only the node knows how long they may last, so its
            // start must find that out again.
            marker::remove(&**disk).map_err(OpenError::io("cannot remove the lease marker"))?;
        }
        rewritten
            .map_err(io::Error::other)
            .map_err(OpenError::io("cannot rewrite a damaged segment"))?;
        let failed = || io::Error::other("the volume is full or does not accept writes");
        clean_stop::read(&**disk)
            .and_then(|number| number.map(drop).ok_or_else(failed))
            .map_err(OpenError::io("cannot save the index"))
    }

    fn move_files(&self, disk: &dyn Disk) -> io::Result<()> {
        let sync = |from: &Path, to: &str| {
            disk.sync_dir(Path::new(to))?;
            disk.sync_dir(from.parent().unwrap_or(from))
        };
        for digest in &self.files {
            disk.create_dir(Path::new(files::QUARANTINE_DIR))?;
            files::quarantine(disk, digest)?;
            sync(&files::path(digest), files::QUARANTINE_DIR)?;
        }
        let directory = Path::new(FOREIGN_DIR);
        for path in &self.foreign {
            disk.create_dir(directory)?;
            disk.sync_dir(Path::new(""))?;
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let taken = super::names(disk, directory).map_err(io::Error::other)?;
            let mut free = name.into_owned();
            while taken.contains(&free) {
                free.push('~');
            }
            disk.rename(path, &directory.join(free))?;
            sync(path, FOREIGN_DIR)?;
        }
        Ok(())
    }
}
