//! Purges: blobs that the store neither serves nor stores, and their erasure from the disk.
//!
//! [`LocalStore::set_purges`] takes effect in memory, at once. [`LocalStore::erase_purged`] then
//! removes the bytes from the files, and is the only code that knows where they may be.
//!
//! ```text
//! files/        the blob's file, in each namespace       removed
//! quarantine/   damaged copies                           removed
//! tmp/          uploads under way                        removed; the upload stores nothing
//! segments/     live, dead and damaged records           the segment is rewritten without them
//! ```
//!
//! The store keeps no record of purges: its owner sets them at each start. Erasure can be
//! interrupted at any point and repeated.
//!
//! Writers check for a purge where they commit: the appender when it plans a group, a large upload
//! under the lock of its name. Erasure waits for both before it searches.

mod files;
mod segments;

use std::{
    collections::{BTreeSet, HashSet},
    path::{Path, PathBuf},
    sync::Arc,
};

use arc_swap::{ArcSwap, Guard};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use weir_cluster::{
    Digest, Error, blob::SMALL_BLOB_BYTES, results::stored_inlines_purged, words::key::BlobKind,
};

use super::{
    LocalStore,
    blob_store::blocking,
    core::Core,
    files::sync_folder,
    segments::{
        queue::{Job, stopped},
        record::NewRecord,
    },
};

/// Hashes of purged blobs, by any digest function.
type PurgedHashes = BTreeSet<[u8; 32]>;

/// The purges in force in a store.
#[derive(Default)]
pub(super) struct Purged {
    purges: ArcSwap<PurgedHashes>,
    /// Temporary files that lack bytes because of a purge. They must not be published, even if
    /// the purge is lifted before the upload ends. A blocking mutex: held for one set operation.
    voided_uploads: Mutex<HashSet<PathBuf>>,
}

impl LocalStore {
    /// Sets the hashes that are purged. Their blobs are absent from now on, and uploads of them succeed
    /// without being stored. Returns `true` if the store was serving one. Never waits for the disk.
    pub fn set_purges(&self, hashes: BTreeSet<[u8; 32]>) -> bool {
        self.core.purged.purges.store(Arc::new(hashes));
        remove_from_index(&self.core)
    }

    /// Removes all purged blobs from the disk, and the action results and values that have one
    /// inside. On OK no file of the store contains them, also after a power cut.
    ///
    /// Reads the table of each segment and all action results. Needs free space for one segment,
    /// which a full store has in reserve.
    pub async fn erase_purged(&self) -> Result<(), Error> {
        let core = self.core.clone();
        blocking(move || erase(&core)).await?
    }
}

impl Purged {
    pub(super) fn load(&self) -> Guard<Arc<PurgedHashes>> {
        self.purges.load()
    }

    pub(super) fn contains(&self, digest: &Digest) -> bool {
        self.load().contains(&digest.hash)
    }

    pub(super) fn void_upload(&self, path: &Path) {
        self.voided_uploads.lock().insert(path.to_owned());
    }

    /// `true` if an upload was voided, which is forgotten then.
    pub(super) fn take_voided(&self, path: &Path) -> bool {
        self.voided_uploads.lock().remove(path)
    }
}

/// `true` if a record must not be written.
pub(super) fn covers(purges: &PurgedHashes, record: &NewRecord) -> bool {
    !purges.is_empty()
        && (purges.contains(&record.digest.hash)
            || (record.digest.space.kind == BlobKind::ActionResult
                && stored_inlines_purged(&record.body.concat().into(), |hash| {
                    purges.contains(hash)
                })))
}

fn erase(core: &Core) -> Result<(), Error> {
    core.volume.check_writable()?;
    core.names.wait_for_changes();
    let (answer, answered) = oneshot::channel();
    core.queue.push(Job::Seal { answer });
    let first_clean = answered.blocking_recv().map_err(|_| stopped())??;
    // Writes that had passed their check may have added some since.
    remove_from_index(core);
    let purges = core.purged.purges.load_full();
    // Files first: on a full disk they make room for the rewriting of segments.
    files::erase(core, &purges)?;
    segments::erase(core, &purges, first_clean)?;
    core.volume.check_root()
}

/// Returns `true` if the index had a purged blob.
fn remove_from_index(core: &Core) -> bool {
    let (index, purges) = (&core.index, core.purged.purges.load_full());
    let mut is_any_found = false;
    for digest in purges.iter().flat_map(|hash| index.with_hash(hash)) {
        is_any_found = true;
        if digest.size > SMALL_BLOB_BYTES {
            files::remove_from_index(core, &digest, || core.purged.contains(&digest));
        } else if let Some(location) = index.locate(&digest) {
            // If it is being moved right now, the call from `erase` finds it at its new place.
            index.remove_small_if(&digest, location, |_| core.purged.contains(&digest));
        }
    }
    is_any_found
}

/// Makes the removals in a directory durable.
fn sync_removals(core: &Core, directory: &Path) -> Result<(), Error> {
    let doing = "cannot sync the removal of a purged blob";
    sync_folder(&*core.volume.disk, directory).map_err(|error| core.volume.failed(doing, &error))
}
