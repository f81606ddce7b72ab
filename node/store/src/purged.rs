//! The set of purged hashes, which writers check before they commit. See [`crate::purge`].

use std::{
    collections::{BTreeSet, HashSet},
    path::{Path, PathBuf},
    sync::Arc,
};

use arc_swap::{ArcSwap, Guard};
use parking_lot::Mutex;
use weir_core::{Digest, types::key::BlobKind};
use weir_metadata::action_records::stored_inlines_purged;

use crate::layout::record::NewRecord;

/// The hashes of purged blobs, regardless of their digest function.
pub(crate) type PurgedHashes = BTreeSet<[u8; 32]>;

/// The set of purged hashes that a store currently enforces.
#[derive(Default)]
pub(crate) struct Purged {
    purges: ArcSwap<PurgedHashes>,
    /// Temporary files of uploads that are missing bytes because of a purge. They must not be
    /// published, even if the purge is lifted before the upload ends. The blocking mutex is held
    /// for one set operation at a time.
    voided_uploads: Mutex<HashSet<PathBuf>>,
}

impl Purged {
    pub(crate) fn set(&self, hashes: PurgedHashes) {
        self.purges.store(Arc::new(hashes));
    }

    /// Like [`Self::load`], for a caller that holds the set for a long time.
    pub(crate) fn snapshot(&self) -> Arc<PurgedHashes> {
        self.purges.load_full()
    }

    pub(crate) fn load(&self) -> Guard<Arc<PurgedHashes>> {
        self.purges.load()
    }

    pub(crate) fn contains(&self, digest: &Digest) -> bool {
        self.load().contains(&digest.hash)
    }

    pub(crate) fn void_upload(&self, path: &Path) {
        self.voided_uploads.lock().insert(path.to_owned());
    }

    /// Returns `true` if the upload at `path` was voided by a purge, and clears that state.
    pub(crate) fn take_voided(&self, path: &Path) -> bool {
        self.voided_uploads.lock().remove(path)
    }
}

/// Returns `true` if a record must not be written, because it is a purged blob or contains one
/// inline.
pub(crate) fn covers(purges: &PurgedHashes, record: &NewRecord) -> bool {
    !purges.is_empty()
        && (purges.contains(&record.digest.hash)
            || (record.digest.space.kind == BlobKind::ActionResult
                && record
                    .blob()
                    .is_none_or(|blob| stored_inlines_purged(&blob, |hash| purges.contains(hash)))))
}
