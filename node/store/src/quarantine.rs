//! Quarantine: damaged replicas are taken out of the index, set aside and reported.

use std::{
    collections::VecDeque,
    fmt, io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use parking_lot::Mutex;
use tokio::sync::Notify;
use weir_core::{
    Digest, Error,
    disk::{DiskFile, is_process_limit},
};

use crate::{
    files::{self, FileNames},
    index::Index,
    layout::{Location, trailer},
    volume::Volume,
};

/// Damaged blobs that are remembered by digest; a volume with more of them
/// than this needs a new disk, not a longer list.
const REMEMBERED_MAX: usize = 10_000;

/// Reason why a replica counts as damaged.
#[derive(Debug)]
pub(crate) enum Defect {
    /// The disk gave other bytes than were stored; the text names the check that
    /// failed.
    Bytes(&'static str),
    /// The disk could not read.
    Unread(io::Error),
}

impl Defect {
    /// A checksum that was written with the bytes does not match them.
    pub(crate) const CHECKSUM: Self = Self::Bytes("checksum does not match");
    /// The bytes do not hash to the digest.
    pub(crate) const HASH: Self = Self::Bytes("hash does not match");
}

impl fmt::Display for Defect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Defect::Bytes(seen) => f.write_str(seen),
            Defect::Unread(error) => error.fmt(f),
        }
    }
}

/// Removes damaged replicas from service, and lists those found since startup.
pub(crate) struct Quarantine {
    volume: Arc<Volume>,
    index: Arc<Index>,
    names: Arc<FileNames>,
    // A blocking mutex: held for list operations only, never across an await.
    held: Mutex<VecDeque<Digest>>,
    total: AtomicU64,
    noted: Arc<Notify>,
}

impl Quarantine {
    pub(crate) fn new(volume: Arc<Volume>, index: Arc<Index>, names: Arc<FileNames>) -> Self {
        Self {
            volume,
            index,
            names,
            held: Mutex::default(),
            total: AtomicU64::new(0),
            noted: Arc::default(),
        }
    }

    /// Reports a damaged replica; `digest` is `None` if it is not known whose.
    pub(crate) fn note(&self, digest: Option<Digest>, place: &str) {
        match digest {
            Some(digest) => tracing::error!(%digest, place, "damaged copy set aside"),
            None => tracing::error!(place, "damaged bytes passed over"),
        }
        self.total.fetch_add(1, Relaxed);
        {
            let mut held = self.held.lock();
            if let Some(digest) = digest
                && !held.contains(&digest)
            {
                if held.len() == REMEMBERED_MAX {
                    held.pop_front();
                }
                held.push_back(digest);
            }
        }
        self.noted.notify_one();
    }

    /// The digests that are remembered, oldest first.
    #[cfg(test)]
    pub(crate) fn digests(&self) -> Vec<Digest> {
        self.held.lock().iter().copied().collect()
    }

    /// Number of damages reported since the start.
    pub(crate) fn total(&self) -> u64 {
        self.total.load(Relaxed)
    }

    /// Notified after each report.
    pub(crate) fn notify(&self) -> Arc<Notify> {
        self.noted.clone()
    }

    /// Quarantines a damaged small replica, if it is still the one at `location`.
    /// Returns the error for the reader: [`Error::Corrupt`], or that the volume is
    /// fenced, and then no replica is given up.
    pub(crate) fn small(&self, digest: &Digest, location: Location, defect: &Defect) -> Error {
        if let Err(fenced) = self.check_defect(defect) {
            return fenced;
        }
        if self.index.remove_small_if(digest, location, |_| true) {
            let place = format!(
                "segment {} unit {}: {defect}",
                location.segment, location.offset
            );
            self.note(Some(*digest), &place);
        }
        Error::Corrupt(*digest)
    }

    /// Quarantines a damaged large replica: the file that was read, if one could be
    /// opened. Returns an error as [`Self::small`].
    pub(crate) fn large(
        &self,
        digest: &Digest,
        read: Option<&dyn DiskFile>,
        defect: &Defect,
    ) -> Error {
        if let Err(fenced) = self.check_defect(defect) {
            return fenced;
        }
        let _name = self.names.lock(digest);
        // Meanwhile the replica may have been evicted and a good one stored under
        // its name, whose upload was acknowledged.
        let now = self.volume.disk.open(&files::path(digest));
        let is_another = now.and_then(|now| match read {
            Some(read) => Ok(now.id()? != read.id()?),
            None => Ok(trailer::read(&*now, digest)?.is_some()),
        });
        // Without a descriptor that cannot be told; the next read finds the damage again.
        let stays = is_another.unwrap_or_else(|error| is_process_limit(&error));
        if !stays && let Some(extent) = self.index.remove_large_if(digest, |_| true) {
            self.volume.free(extent.stored_len());
            self.move_file(digest, &defect.to_string());
        }
        Error::Corrupt(*digest)
    }

    /// Fences the volume if it has failed as a whole. Otherwise what the disk could
    /// not read is damaged. Of a failed volume nobody knows what it holds, and the
    /// tempting answer, to set it aside as well, would have every owner say
    /// NOT_FOUND of what a power cut took from all of them at once.
    fn check_defect(&self, defect: &Defect) -> Result<(), Error> {
        match defect {
            Defect::Bytes(_) => Ok(()),
            Defect::Unread(error) if is_process_limit(error) => {
                let error = io::Error::new(error.kind(), error.to_string());
                Err(Error::io("cannot read a blob", error))
            }
            Defect::Unread(error) if error.kind() == io::ErrorKind::NotFound => {
                self.volume.check_root()
            }
            Defect::Unread(_) => self.volume.check_alive(&self.names.temporary()),
        }
    }

    /// Moves a damaged file into the quarantine directory. Best effort: where the
    /// volume cannot be written to, the file stays and is found damaged again.
    pub(crate) fn move_file(&self, digest: &Digest, why: &str) {
        self.note(Some(*digest), &format!("file: {why}"));
        if self.volume.fenced().is_some() {
            return;
        }
        if let Err(error) = files::quarantine(&*self.volume.disk, digest) {
            tracing::warn!(%digest, %error, "cannot move a damaged file");
        }
    }
}
