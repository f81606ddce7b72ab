//! Purges: blobs that the store neither serves nor stores, and their erasure from the disk.
//!
//! A purge takes effect immediately, in memory ([`Purged`]). [`Eraser::erase`] then
//! removes the bytes from the files, and is the only code that knows where they may be.
//!
//! ```text
//! files/        the blob's file, in each namespace       removed
//! quarantine/   damaged copies                           removed
//! tmp/          uploads under way                        removed; the upload stores nothing
//! segments/     live, dead and damaged records           the segment is rewritten without them
//! memory        decompressed copies                      dropped
//! ```
//!
//! The store does not persist purges: its owner sets them at each start. Erasure can be interrupted
//! at any point and repeated.
//!
//! Writers check for a purge when they commit: the appender when it plans a group, and a large
//! upload while it holds the lock on its file name. Erasure waits for both before it searches. It
//! also pauses the compressor, which then removes its temporary file and cannot move a blob out of
//! the search's reach.

mod files;
mod segments;

use std::{io, path::Path, sync::Arc};

use weir_core::{Error, blob::SMALL_BLOB_BYTES};

use crate::{
    compressor_control::CompressorControl,
    eviction::removal::Remover,
    files::{FileNames, sync_directory},
    index::Index,
    maintenance_queue::MaintenanceQueue,
    purged::Purged,
    read::decoded::DecodedCache,
    segments::{Segments, queue::Queue},
    volume::Volume,
};

/// Removes purged blobs from the index and the disk.
pub(crate) struct Eraser {
    pub(crate) volume: Arc<Volume>,
    pub(crate) index: Arc<Index>,
    pub(crate) names: Arc<FileNames>,
    pub(crate) segments: Arc<Segments>,
    pub(crate) queue: Arc<Queue>,
    pub(crate) purged: Arc<Purged>,
    pub(crate) remover: Arc<Remover>,
    pub(crate) maintenance: Arc<MaintenanceQueue>,
    pub(crate) decoded: Arc<DecodedCache>,
    pub(crate) compressor: Arc<CompressorControl>,
}

impl Eraser {
    /// Removes all purged blobs from the disk. Blocks.
    pub(crate) fn erase(&self) -> Result<(), Error> {
        self.volume.check_writable()?;
        let _paused = self.compressor.pause();
        self.names.wait_for_changes();
        // A compaction that began before the purge may have copied purged blobs.
        let first_clean = {
            let _no_moves = self.remover.emptying.lock();
            self.queue.seal()?
        };
        // Writes that had already passed their purge check may have added purged blobs since.
        self.remove_from_index();
        let purges = self.purged.snapshot();
        // Erase files first, because on a full disk that frees space for rewriting segments.
        self.erase_files(&purges)?;
        self.erase_segments(&purges, first_clean)?;
        self.decoded.clear();
        self.volume.check_root()
    }

    /// Removes all purged blobs from the index. Returns `true` if there were any.
    pub(crate) fn remove_from_index(&self) -> bool {
        let index = &self.index;
        let purges = self.purged.snapshot();
        let mut is_any_found = false;
        for digest in purges.iter().flat_map(|hash| index.with_hash(hash)) {
            is_any_found = true;
            if digest.size > SMALL_BLOB_BYTES {
                self.remove_file_from_index(&digest, || self.purged.contains(&digest));
            } else if let Some(location) = index.locate(&digest) {
                // If the blob is being moved right now, the call from `erase` finds it at its new
                // location.
                index.remove_small_if(&digest, location, |_| self.purged.contains(&digest));
            }
        }
        is_any_found
    }

    /// Makes the removals in a directory durable.
    fn sync_removals(&self, directory: &Path) -> Result<(), Error> {
        let doing = "cannot sync the removal of a purged blob";
        match sync_directory(&*self.volume.disk, directory) {
            // The directory was empty, and was synced before it was removed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.volume.check_root(),
            synced => synced.map_err(|error| self.volume.failed(doing, &error)),
        }
    }
}
