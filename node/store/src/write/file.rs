//! File of a large upload: written under a temporary name, sealed with a trailer,
//! synced, renamed.

use std::{io, path::PathBuf, sync::Arc};

use tokio::sync::OwnedSemaphorePermit;
use weir_core::{
    Digest, Error,
    blob::{CheckedFrame, Stage, Staged},
    disk::DiskFile,
};

use crate::{
    admission::Admission,
    clock::Clock,
    config::Durability,
    eviction::candidates::CandidateList,
    files::{self, FileNames},
    format_guard::FormatGuard,
    index::Index,
    layout::{FileExtent, trailer::NewTrailer},
    lease_state::{LeaseState, Renewal, Source},
    leases::Leases,
    maintenance_queue::MaintenanceQueue,
    purged::Purged,
    statistics::Statistics,
    volume::{Reservation, Volume},
};

/// The space reserved when an upload starts. Each later step reserves as much as has arrived so
/// far, up to `STEP_BYTES`. A client that declares a large blob and disconnects therefore evicts
/// little and ties up little space. Reserving the space takes far less time than writing it.
pub(super) const FIRST_STEP_BYTES: u64 = 4 << 20;
const STEP_BYTES: u64 = 16 << 20;

/// Reserves space for the files of uploads, seals them, and adds them to the store.
pub(crate) struct FilePublisher {
    pub(crate) durability: Durability,
    pub(crate) volume: Arc<Volume>,
    pub(crate) clock: Arc<Clock>,
    pub(crate) index: Arc<Index>,
    pub(crate) statistics: Arc<Statistics>,
    pub(crate) names: Arc<FileNames>,
    pub(crate) leases: Arc<Leases>,
    pub(crate) purged: Arc<Purged>,
    pub(crate) maintenance: Arc<MaintenanceQueue>,
    pub(crate) candidates: Arc<CandidateList>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) guard: Arc<FormatGuard>,
}

/// The digest, extent and reserved space of an upload.
pub(crate) struct NewFile {
    pub(crate) digest: Digest,
    /// The extent of the uncompressed file. It is replaced by the actual extent when the file is
    /// sealed.
    pub(crate) extent: FileExtent,
    /// The number of bytes reserved so far, counted from the start of the file.
    pub(crate) reserved: u64,
    /// The volume's reservation for the `reserved` bytes.
    pub(crate) reservation: Reservation,
    pub(crate) source: Source,
    /// The permit that counts this file towards the limit of open files.
    pub(crate) _permit: OwnedSemaphorePermit,
}

/// The open temporary file of an upload, with the hash and checksums of the bytes received so far.
pub(crate) struct FileWriter {
    file: Arc<dyn DiskFile>,
    stage: Stage,
    trailer: NewTrailer,
    // Declared last, so that the file is closed before it is removed.
    temporary: TemporaryFile,
}

/// A guard that removes an upload's temporary file on drop, unless the file was published.
struct TemporaryFile {
    publisher: Arc<FilePublisher>,
    path: PathBuf,
    /// The upload's reservation, held until the file is removed. It is `None` once the file is
    /// published.
    new: Option<NewFile>,
}

impl FileWriter {
    pub(super) fn begin(publisher: Arc<FilePublisher>, new: NewFile) -> Result<Self, Error> {
        let volume = publisher.volume.clone();
        volume.check_root()?;
        let digest = new.digest;
        let reserved = new.reserved;
        let path = publisher.names.temporary_for(&digest);
        let created = volume.disk.create(&path);
        let file = created.map_err(|error| volume.failed("cannot create a file", &error))?;
        let temporary = TemporaryFile {
            publisher,
            path,
            new: Some(new),
        };
        file.allocate(reserved)
            .map_err(|error| volume.failed("cannot reserve space for a file", &error))?;
        volume.file_created();
        Ok(Self {
            file,
            stage: Stage::new(digest),
            trailer: NewTrailer::new(digest),
            temporary,
        })
    }

    pub(super) fn write(&mut self, frame: &CheckedFrame) -> Result<(), Error> {
        let TemporaryFile {
            publisher,
            new,
            path,
        } = &mut self.temporary;
        let volume = &publisher.volume;
        let offset = self.stage.received();
        self.stage.update(frame.plain())?;
        let at = self.trailer.stored_offset(offset);
        let allows_frames = || publisher.guard.allows_frames_blocking();
        let bytes = self.trailer.add(offset, frame, allows_frames);
        volume.check_writable()?;
        if let Some(new) = new {
            if publisher.purged.contains(&new.digest) {
                publisher.purged.void_upload(path);
                return Ok(());
            }
            publisher.reserve(new, &*self.file, at + bytes.len() as u64)?;
        }
        let written = self.file.write_at(bytes, at);
        written.map_err(|error| volume.failed("cannot write a file", &error))
    }

    /// Returns the number of bytes received so far.
    pub(super) fn received(&self) -> u64 {
        self.stage.received()
    }

    /// Returns a closure that syncs the bytes received so far. It may run while more are written.
    pub(super) fn sync(&self) -> impl FnOnce() -> Result<(), Error> + Send + 'static {
        let file = self.file.clone();
        let publisher = self.temporary.publisher.clone();
        move || publisher.sync(&*file)
    }

    /// Verifies the hash, makes the file durable, and then publishes it.
    pub(super) fn commit(self) -> Result<(), Error> {
        let Self {
            file,
            stage,
            trailer,
            mut temporary,
        } = self;
        let staged = stage.finish()?;
        let publisher = temporary.publisher.clone();
        let Some(new) = &mut temporary.new else {
            return Err(Error::Internal("an upload was published twice".into()));
        };
        let lease_state = publisher.seal(new, &*file, trailer)?;
        drop(file);
        publisher.publish(&mut temporary, &staged, lease_state)
    }
}

impl FilePublisher {
    /// Reserves space for the first `end` bytes of the file, in steps. Blocks while other blobs are
    /// evicted.
    fn reserve(&self, new: &mut NewFile, file: &dyn DiskFile, end: u64) -> Result<(), Error> {
        while new.reserved < end {
            let step = new.reserved.min(STEP_BYTES);
            let step = step.min(new.extent.stored_len() - new.reserved);
            let reservation = self.admission.admit(step, new.source);
            let reservation = weir_core::blocking::block_on(reservation);
            // Keep reporting the rejection, even though this failed upload now releases its space.
            let reservation = reservation.inspect_err(|_| self.volume.keep_rejecting())?;
            new.reservation.merge(reservation);
            new.reserved += step;
            file.allocate(new.reserved).map_err(|error| {
                self.volume
                    .failed("cannot reserve space for a file", &error)
            })?;
        }
        Ok(())
    }

    /// Writes the trailer and syncs the file. Returns the blob's initial last use and lease.
    fn seal(
        &self,
        new: &mut NewFile,
        file: &dyn DiskFile,
        trailer: NewTrailer,
    ) -> Result<LeaseState, Error> {
        let volume = &self.volume;
        volume.check_writable()?;
        new.extent = trailer.compressed_extent().unwrap_or(new.extent);
        self.reserve(new, file, new.extent.stored_len())?;
        let now = self.clock.now();
        let lease_state = new.source.lease_state(now, self.index.grant(now));
        trailer
            .write(file, now, lease_state)
            .map_err(|error| volume.failed("cannot write a file", &error))?;
        self.sync(file)?;
        Ok(lease_state)
    }

    /// Syncs a file, if the durability setting requires it.
    fn sync(&self, file: &dyn DiskFile) -> Result<(), Error> {
        if self.durability == Durability::Fsync {
            file.sync()
                .map_err(|error| self.volume.fence("cannot sync a file", &error))?;
        }
        Ok(())
    }

    /// Renames the file to its final name and adds the blob to the index, unless the blob is purged
    /// or another upload has stored it in the meantime.
    fn publish(
        &self,
        temporary: &mut TemporaryFile,
        staged: &Staged,
        lease_state: LeaseState,
    ) -> Result<(), Error> {
        let Some(new) = &temporary.new else {
            return Err(Error::Internal("an upload was published twice".into()));
        };
        let digest = staged.digest();
        let extent = new.extent;
        let volume = &self.volume;
        let mut name = self.names.lock(&digest);
        volume.check_writable()?;
        if self.purged.contains(&digest) {
            return Ok(());
        }
        if self.purged.take_voided(&temporary.path) {
            let cause = io::Error::other("it was purged during the upload; upload it again");
            return Err(Error::io(format!("cannot store blob {digest}"), cause));
        }
        let now = self.clock.now();
        let here = self.index.renew(&digest, new.source, now);
        if here.is_present() {
            drop(name);
            return self.leases.persist_blocking(here.renewal().as_slice());
        }
        files::publish(&*volume.disk, &temporary.path, staged, &mut name)
            .map_err(|error| volume.failed("cannot rename an uploaded file", &error))?;
        if let Some(mut new) = temporary.new.take() {
            new.reservation.commit(extent.stored_len());
        }
        self.index.put_large(digest, extent, lease_state);
        self.leases.wrote(now, lease_state.lease_end);
        self.statistics.add_written(now, extent.stored_len());
        self.candidates.add_file(&digest, lease_state);
        self.maintenance.wake();
        drop(name);
        // The trailer does not store the retention mark, so write that to the journal.
        let mark = Renewal::of_mark(digest, lease_state);
        self.leases.persist_blocking(mark.as_slice())
    }
}

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        if self.new.is_none() {
            return;
        }
        self.publisher.purged.take_voided(&self.path);
        // Best effort: what stays in this directory is swept at the next start.
        if let Err(error) = self.publisher.volume.disk.remove(&self.path)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%error, "cannot remove an unfinished upload");
        }
    }
}
