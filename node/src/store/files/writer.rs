//! File of a large upload: written under a temporary name, sealed with a trailer,
//! synced, renamed.

use std::{io, path::PathBuf, sync::Arc};

use tokio::sync::OwnedSemaphorePermit;
use weir_cluster::{
    Digest, Error,
    blob::{Stage, Staged},
    journal::disk::DiskFile,
};

use super::trailer;
use crate::store::{
    Durability,
    checksums::Checksums,
    core::Core,
    index::{
        Renewal,
        retention::{Retention, Source},
    },
    volume::Reservation,
};

/// Bytes reserved ahead of those that have arrived. So a client that declares a
/// large blob and goes away evicts little, and blocks little space. To reserve so
/// much takes far less time than to write it.
pub(crate) const STEP_BYTES: u64 = 16 << 20;

/// Digest, size and reserved space of an upload.
pub(crate) struct NewFile {
    pub(crate) digest: Digest,
    pub(crate) len: u64,
    /// Bytes of the file that are reserved, from its beginning.
    pub(crate) reserved: u64,
    /// Reservation of these bytes.
    pub(crate) reservation: Reservation,
    pub(crate) source: Source,
    /// Counts the file among those that are open.
    pub(crate) _permit: OwnedSemaphorePermit,
}

/// Open temporary file of an upload, with the hash and checksums of its bytes so
/// far.
pub(crate) struct FileWriter {
    file: Arc<dyn DiskFile>,
    stage: Stage,
    checksums: Checksums,
    // Last: the file is closed before it is removed.
    temporary: TemporaryFile,
}

/// Temporary file, removed when this is dropped before it was published.
struct TemporaryFile {
    core: Arc<Core>,
    path: PathBuf,
    /// Reserved until the file is removed; none once it is published.
    new: Option<NewFile>,
}

impl NewFile {
    /// Reserves space for the first `end` bytes, in steps. Blocks while others are
    /// evicted.
    fn reserve(&mut self, core: &Core, file: &dyn DiskFile, end: u64) -> Result<(), Error> {
        while self.reserved < end {
            let step = STEP_BYTES.min(self.len - self.reserved);
            let reservation = core.admit(step, self.source);
            let reservation = futures::executor::block_on(reservation);
            // The room that this upload now gives back does not end the refusal.
            let reservation = reservation.inspect_err(|_| core.volume.go_on_refusing())?;
            self.reservation.merge(reservation);
            self.reserved += step;
            file.allocate(self.reserved)
                .map_err(|error| core.volume.failed("cannot reserve room for a file", &error))?;
        }
        Ok(())
    }
}

impl FileWriter {
    pub(super) fn begin(core: Arc<Core>, new: NewFile) -> Result<Self, Error> {
        let volume = core.volume.clone();
        volume.check_root()?;
        let (digest, reserved) = (new.digest, new.reserved);
        let path = core.names.temporary_for(&digest);
        let created = volume.disk.create(&path);
        let file = created.map_err(|error| volume.failed("cannot create a file", &error))?;
        let temporary = TemporaryFile {
            core,
            path,
            new: Some(new),
        };
        file.allocate(reserved)
            .map_err(|error| volume.failed("cannot reserve room for a file", &error))?;
        volume.file_created();
        Ok(Self {
            file,
            stage: Stage::new(digest),
            checksums: Checksums::new(trailer::CHUNK as usize),
            temporary,
        })
    }

    pub(super) fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        let TemporaryFile { core, new, path } = &mut self.temporary;
        let volume = &core.volume;
        let at = self.stage.received();
        self.stage.update(bytes)?;
        self.checksums.update(bytes);
        volume.check_writable()?;
        if let Some(new) = new {
            if core.purged.contains(&new.digest) {
                core.purged.void_upload(path);
                return Ok(());
            }
            new.reserve(core, &*self.file, self.stage.received())?;
        }
        let written = self.file.write_at(bytes, at);
        written.map_err(|error| volume.failed("cannot write a file", &error))
    }

    /// Bytes received so far.
    pub(super) fn received(&self) -> u64 {
        self.stage.received()
    }

    /// Work that makes durable what was received, while more is written.
    pub(super) fn sync(&self) -> impl FnOnce() -> Result<(), Error> + Send + 'static {
        let (file, core) = (self.file.clone(), self.temporary.core.clone());
        move || sync(&core, &*file)
    }

    /// Verifies the hash, makes the file durable, and then visible.
    pub(super) fn commit(self) -> Result<(), Error> {
        let Self {
            file,
            stage,
            checksums,
            mut temporary,
        } = self;
        let staged = stage.finish()?;
        let core = temporary.core.clone();
        let Some(new) = &mut temporary.new else {
            return Err(Error::Internal("an upload was published twice".into()));
        };
        let retention = seal(&core, new, &*file, checksums)?;
        drop(file);
        publish(&core, &mut temporary, &staged, retention)
    }
}

/// Writes the trailer and syncs the file; returns last use and lease.
fn seal(
    core: &Core,
    new: &mut NewFile,
    file: &dyn DiskFile,
    checksums: Checksums,
) -> Result<Retention, Error> {
    let (volume, digest) = (&core.volume, new.digest);
    volume.check_writable()?;
    new.reserve(core, file, new.len)?;
    let now = core.clock.now();
    let retention = new.source.retention(now, core.index.grant(now));
    let trailer = trailer::encode(&digest, now, retention, &checksums.finish());
    file.write_at(&trailer, digest.size)
        .map_err(|error| volume.failed("cannot write a file", &error))?;
    sync(core, file)?;
    Ok(retention)
}

/// Makes a file durable, as configured.
fn sync(core: &Core, file: &dyn DiskFile) -> Result<(), Error> {
    if core.config.durability == Durability::Fsync {
        file.sync()
            .map_err(|error| core.volume.fence("cannot sync a file", &error))?;
    }
    Ok(())
}

/// Gives the file its name and adds the blob to the index, unless another upload
/// has stored it meanwhile, or it is purged.
fn publish(
    core: &Core,
    temporary: &mut TemporaryFile,
    staged: &Staged,
    retention: Retention,
) -> Result<(), Error> {
    let Some(new) = &temporary.new else {
        return Err(Error::Internal("an upload was published twice".into()));
    };
    let (digest, len) = (staged.digest(), new.len);
    let volume = &core.volume;
    let mut name = core.names.lock(&digest);
    volume.check_writable()?;
    if core.purged.contains(&digest) {
        return Ok(());
    }
    if core.purged.take_voided(&temporary.path) {
        let why = io::Error::other("it was purged for a part of its upload; upload it again");
        return Err(Error::io(format!("cannot store blob {digest}"), why));
    }
    let now = core.clock.now();
    let here = core.index.renew(&digest, new.source, now);
    if here.is_present() {
        drop(name);
        return core.persist_leases_blocking(here.renewal().as_slice());
    }
    super::publish(&*volume.disk, &temporary.path, staged, &mut name)
        .map_err(|error| volume.failed("cannot name a file", &error))?;
    if let Some(mut new) = temporary.new.take() {
        new.reservation.keep(u64::MAX);
    }
    core.index.put_large(digest, retention);
    core.leases.wrote(now, retention.lease_end);
    core.statistics.add_written(now, len);
    core.candidates.add_file(&digest, retention);
    core.maintenance.file_added();
    drop(name);
    // The trailer has no mark of a retention pass.
    let mark = Renewal::of_mark(digest, retention);
    core.persist_leases_blocking(mark.as_slice())
}

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        if self.new.is_none() {
            return;
        }
        self.core.purged.take_voided(&self.path);
        // Best effort: what stays in this folder is swept at the next start.
        if let Err(error) = self.core.volume.disk.remove(&self.path)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%error, "cannot remove an unfinished upload");
        }
    }
}
