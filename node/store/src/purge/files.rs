//! Erasure of large blobs: stored, quarantined, or being uploaded.

use std::{collections::BTreeSet, io, path::Path};

use weir_core::{Digest, Error};

use super::Eraser;
use crate::{files, purged::PurgedHashes};

/// The kind of files in a directory, which determines how they are named.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Contents {
    /// Stored blobs, whose files are named `KEY`.
    Blobs,
    /// Quarantined blobs, whose files are named `NUMBER-KEY`, like those of uploads.
    Quarantined,
    Uploads,
}

impl Eraser {
    pub(super) fn erase_files(&self, purges: &PurgedHashes) -> Result<(), Error> {
        let first_bytes: BTreeSet<u8> = purges.iter().map(|hash| hash[0]).collect();
        for first in first_bytes {
            self.erase_in(&files::directory(first), Contents::Blobs)?;
        }
        // Search the quarantine after the blobs, since a damaged blob may be moved there in the
        // meantime.
        self.erase_in(Path::new(files::QUARANTINE_DIR), Contents::Quarantined)?;
        self.erase_in(Path::new(files::TEMP_DIR), Contents::Uploads)
    }

    /// Removes a large blob from the index and subtracts it from the used space, if `condition`
    /// returns `true`.
    pub(super) fn remove_file_from_index(&self, digest: &Digest, condition: impl FnOnce() -> bool) {
        if let Some(extent) = self.index.remove_large_if(digest, |_| condition()) {
            self.volume.free(extent.stored_len());
        }
    }

    fn erase_in(&self, directory: &Path, contents: Contents) -> Result<(), Error> {
        let entries = match self.volume.disk.list(directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            listed => listed.map_err(|error| Error::io("cannot list the store's files", error))?,
        };
        for entry in entries {
            let key = match contents {
                Contents::Blobs => Some(&*entry.name),
                _ => entry.name.split_once('-').map(|(_, key)| key),
            };
            let Some(Ok(Some(digest))) = key.map(files::digest_of) else {
                continue;
            };
            if !self.purged.contains(&digest) {
                continue;
            }
            let _name = self.names.lock(&digest);
            // The purge may have been lifted meanwhile, and the blob uploaded again.
            if !self.purged.contains(&digest) {
                continue;
            }
            self.volume.check_writable()?;
            let path = directory.join(&entry.name);
            match contents {
                Contents::Blobs => self.remove_file_from_index(&digest, || true),
                Contents::Uploads => self.purged.void_upload(&path),
                Contents::Quarantined => {}
            }
            self.volume
                .remove_file(&path, "cannot remove a purged blob")?;
        }
        // Sync even if nothing was found, because a power cut could undo an earlier eviction.
        self.sync_removals(directory)
    }
}
