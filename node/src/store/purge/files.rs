//! Erasure of large blobs: stored, quarantined, or being uploaded.

use std::{collections::BTreeSet, io, path::Path};

use weir_cluster::{Digest, Error};

use super::{PurgedHashes, sync_removals};
use crate::store::{core::Core, eviction::remove_path, files};

pub(super) fn erase(core: &Core, purges: &PurgedHashes) -> Result<(), Error> {
    let first_bytes: BTreeSet<u8> = purges.iter().map(|hash| hash[0]).collect();
    for first in first_bytes {
        erase_in(core, &files::folder(first), Contents::Blobs)?;
    }
    // After the blobs, since a damaged one may move to the quarantine meanwhile.
    erase_in(
        core,
        Path::new(files::QUARANTINE_DIR),
        Contents::Quarantined,
    )?;
    erase_in(core, Path::new(files::TEMP_DIR), Contents::Uploads)
}

/// Takes a large blob out of the index and of the used space, if `condition` holds.
pub(super) fn remove_from_index(core: &Core, digest: &Digest, condition: impl FnOnce() -> bool) {
    if core.index.remove_large_if(digest, |_| condition()) {
        core.volume.free(files::file_len(digest.size).unwrap_or(0));
    }
}

/// What a directory holds.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Contents {
    /// Named `KEY`.
    Blobs,
    /// Named `NUMBER-KEY`, as are uploads.
    Quarantined,
    Uploads,
}

fn erase_in(core: &Core, directory: &Path, contents: Contents) -> Result<(), Error> {
    let entries = match core.volume.disk.list(directory) {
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
        if !core.purged.contains(&digest) {
            continue;
        }
        let _name = core.names.lock(&digest);
        // The purge may have been lifted meanwhile, and the blob uploaded again.
        if !core.purged.contains(&digest) {
            continue;
        }
        core.volume.check_writable()?;
        let path = directory.join(&entry.name);
        match contents {
            Contents::Blobs => remove_from_index(core, &digest, || true),
            Contents::Uploads => core.purged.void_upload(&path),
            Contents::Quarantined => {}
        }
        remove_path(&core.volume, &path, "cannot remove a purged blob")?;
    }
    // Even if nothing was found: a power cut could undo an earlier eviction.
    sync_removals(core, directory)
}
