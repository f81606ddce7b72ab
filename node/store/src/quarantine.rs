//! Quarantine: removes damaged replicas from the index, moves their files away and reports them.
//!
//! It also counts every event that may have lost a blob, until the node has checked the pinned refs
//! after it.

use std::{
    collections::VecDeque,
    fmt, io,
    sync::{
        Arc,
        atomic::{
            AtomicU64,
            Ordering::{Relaxed, SeqCst},
        },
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
    maintenance_queue::MaintenanceQueue,
    volume::Volume,
};

/// Maximum number of damaged blobs whose digests are remembered. A volume with more than this needs
/// a new disk, not a longer list.
const REMEMBERED_MAX: usize = 10_000;

/// The reason why a replica counts as damaged.
#[derive(Debug)]
pub(crate) enum Defect {
    /// The bytes read differ from those that were stored. The text names the check that failed.
    Bytes(&'static str),
    /// The disk returned a read error.
    Unread(io::Error),
}

impl Defect {
    /// The bytes do not match the checksum that was written with them.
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
    maintenance: Arc<MaintenanceQueue>,
    // A blocking mutex: held for list operations only, never across an await.
    held: Mutex<VecDeque<Digest>>,
    total: AtomicU64,
    /// The number of possible losses since startup. The first `checked_losses` have been checked.
    losses: AtomicU64,
    checked_losses: AtomicU64,
    noted: Arc<Notify>,
}

impl Quarantine {
    pub(crate) fn new(
        volume: Arc<Volume>,
        index: Arc<Index>,
        names: Arc<FileNames>,
        maintenance: Arc<MaintenanceQueue>,
    ) -> Self {
        Self {
            volume,
            index,
            names,
            maintenance,
            held: Mutex::default(),
            total: AtomicU64::new(0),
            losses: AtomicU64::new(0),
            checked_losses: AtomicU64::new(0),
            noted: Arc::default(),
        }
    }

    /// Logs and counts a damaged replica. `digest` is `None` if it is not known which blob the
    /// damaged bytes belong to.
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
        self.suspect_loss();
        self.noted.notify_one();
    }

    /// Counts segments and files that a start has found missing or truncated.
    pub(crate) fn note_lost(&self, count: u64) {
        self.total.fetch_add(count, Relaxed);
        self.suspect_loss();
    }

    /// Records that blobs may have been lost, without counting that as damage.
    pub(crate) fn suspect_loss(&self) {
        self.losses.fetch_add(1, SeqCst);
    }

    /// Returns the number of the latest possible loss, unless it has been checked.
    pub(crate) fn unchecked_loss(&self) -> Option<u64> {
        Some(self.losses.load(SeqCst)).filter(|losses| *losses > self.checked_losses.load(SeqCst))
    }

    /// Records that the losses up to this number have been checked.
    pub(crate) fn set_checked(&self, loss: u64) {
        self.checked_losses.fetch_max(loss, SeqCst);
    }

    /// Returns the remembered digests, oldest first.
    #[cfg(test)]
    pub(crate) fn digests(&self) -> Vec<Digest> {
        self.held.lock().iter().copied().collect()
    }

    /// Returns the number of damage reports since startup.
    pub(crate) fn total(&self) -> u64 {
        self.total.load(Relaxed)
    }

    /// Returns a `Notify` that fires after each damage report.
    pub(crate) fn notify(&self) -> Arc<Notify> {
        self.noted.clone()
    }

    /// Quarantines a damaged small replica, if it is still at `location`. Returns the error for the
    /// reader: [`Error::Corrupt`], or the volume's error if the whole volume has failed, in which
    /// case the replica stays.
    pub(crate) fn small(&self, digest: &Digest, location: Location, defect: &Defect) -> Error {
        if let Err(fenced) = self.check_defect(defect) {
            return fenced;
        }
        if self.index.remove_small_if(digest, location, |_| true) {
            // The record stays in its segment, so only a new checkpoint makes its removal durable.
            self.index.unsaved_damage.fetch_add(1, SeqCst);
            self.maintenance.wake();
            let place = format!(
                "segment {} unit {}: {defect}",
                location.segment, location.offset
            );
            self.note(Some(*digest), &place);
        }
        Error::Corrupt(*digest)
    }

    /// Quarantines a damaged large replica. `read` is the file that was read, if it could be
    /// opened. Returns the same errors as [`Self::small`].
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
        // In the meantime, the replica may have been evicted and an acknowledged, intact one stored
        // under the same name.
        let now = self.volume.disk.open(&files::path(digest));
        let is_another = now.and_then(|now| match read {
            Some(read) => Ok(now.id()? != read.id()?),
            None => Ok(trailer::read(&*now, digest)?.is_some()),
        });
        // Without a free file descriptor this cannot be checked. The next read finds the damage
        // again.
        let stays = is_another.unwrap_or_else(|error| is_process_limit(&error));
        if !stays && let Some(extent) = self.index.remove_large_if(digest, |_| true) {
            self.volume.free(extent.stored_len());
            self.move_file(digest, &defect.to_string());
        }
        Error::Corrupt(*digest)
    }

    /// Decides whether a defect belongs to one replica or to the whole volume, and fences the
    /// volume in the latter case. The contents of a failed volume are unknown. Quarantining its
    /// replicas too is tempting, but if a power cut hit all owners at the same time, each of them
    /// would then respond with NOT_FOUND.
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

    /// Moves a damaged file into the quarantine directory. This is best effort: if the volume is
    /// not writable, the file stays and is found damaged again.
    pub(crate) fn move_file(&self, digest: &Digest, reason: &str) {
        self.note(Some(*digest), &format!("file: {reason}"));
        if self.volume.fenced().is_some() {
            return;
        }
        if let Err(error) = files::quarantine(&*self.volume.disk, digest) {
            tracing::warn!(%digest, %error, "cannot move a damaged file");
        }
    }
}
