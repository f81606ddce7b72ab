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
use weir_cluster::{
    Digest, Error,
    journal::disk::{DiskFile, is_process_limit},
};

use super::{
    core::Core,
    files::{self, trailer},
    index::Location,
};

/// Damaged blobs that are remembered by digest; a volume with more of them
/// than this needs a new disk, not a longer list.
const REMEMBERED_MAX: usize = 10_000;

/// Reason why a replica counts as damaged.
#[derive(Debug)]
pub(super) enum Defect {
    /// The disk gave other bytes than were stored; the text names the check that
    /// failed.
    Bytes(&'static str),
    /// The disk could not read.
    Unread(io::Error),
}

impl Defect {
    /// A checksum that was written with the bytes does not match them.
    pub(super) const CHECKSUM: Self = Self::Bytes("checksum does not match");
    /// The bytes do not hash to the digest.
    pub(super) const HASH: Self = Self::Bytes("hash does not match");
}

impl fmt::Display for Defect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Defect::Bytes(seen) => f.write_str(seen),
            Defect::Unread(error) => error.fmt(f),
        }
    }
}

/// List of the replicas found damaged since the start.
#[derive(Default)]
pub(super) struct Quarantine {
    // A blocking mutex: held for list operations only, never across an await.
    held: Mutex<VecDeque<Digest>>,
    total: AtomicU64,
    noted: Arc<Notify>,
}

impl Quarantine {
    /// Reports a damaged replica; `digest` is `None` if it is not known whose.
    pub(super) fn note(&self, digest: Option<Digest>, place: &str) {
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
    pub(super) fn digests(&self) -> Vec<Digest> {
        self.held.lock().iter().copied().collect()
    }

    /// Number of damages reported since the start.
    pub(super) fn total(&self) -> u64 {
        self.total.load(Relaxed)
    }

    /// Notified after each report.
    pub(super) fn notify(&self) -> Arc<Notify> {
        self.noted.clone()
    }
}

impl Core {
    /// Quarantines a damaged small replica, if it is still the one at `location`.
    /// Returns the error for the reader: [`Error::Corrupt`], or that the volume is
    /// fenced, and then no replica is given up.
    pub(super) fn quarantine_small(
        &self,
        digest: &Digest,
        location: Location,
        defect: &Defect,
    ) -> Error {
        if let Err(fenced) = self.check_defect(defect) {
            return fenced;
        }
        if self.index.remove_small_if(digest, location, |_| true) {
            let place = format!(
                "segment {} unit {}: {defect}",
                location.segment, location.offset
            );
            self.quarantine.note(Some(*digest), &place);
        }
        Error::Corrupt(*digest)
    }

    /// Quarantines a damaged large replica: the file that was read, if one could be
    /// opened. Returns an error as [`Self::quarantine_small`].
    pub(super) fn quarantine_large(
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
        if !stays && self.index.remove_large_if(digest, |_| true) {
            if let Some(len) = files::file_len(digest.size) {
                self.volume.free(len);
            }
            self.quarantine_file(digest, &defect.to_string());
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

    /// Moves a damaged file into the quarantine folder. Best effort: where the
    /// volume cannot be written to, the file stays and is found damaged again.
    pub(super) fn quarantine_file(&self, digest: &Digest, why: &str) {
        self.quarantine.note(Some(*digest), &format!("file: {why}"));
        if self.volume.fenced().is_some() {
            return;
        }
        if let Err(error) = files::quarantine(&*self.volume.disk, digest) {
            tracing::warn!(%digest, %error, "cannot move a damaged file");
        }
    }
}
