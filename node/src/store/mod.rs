//! Local blob store: segments for small blobs, files for large ones, an index in
//! memory.
//!
//! ```text
//!  put_batch, small uploads ─▶ queue ─▶ appender ─▶ segments/   one write and
//!                                          │                    one sync for all
//!                                          ▼                    that wait
//!  find_missing ─────────────────────▶ index (memory)
//!                                          ▲
//!  large uploads ─▶ tmp/ ─▶ sync ─▶ rename ─▶ files/   a file each
//! ```
//!
//! Promised:
//!
//! - a blob is in the index only when it is durable (as configured), and a put
//!   is answered only after that;
//! - bytes are checked against checksums each time they are read;
//! - a leased blob is never evicted, and a crash forgets no lease that was
//!   promised; when nothing else is left, writes are refused with
//!   `Error::Exhausted`;
//! - the first write or sync that fails fences the volume: later writes fail
//!   with `Error::Fenced`, reads go on;
//! - while the disk hangs, writes fail in the same way instead of waiting (see `stall`);
//! - a purged blob is neither served nor stored, whatever its lease (see `purge`);
//! - the index can be rebuilt from the files alone;
//! - all replicas are verified once per interval, if one is set (see `scrub`);
//! - everything is done in the folder that was opened, and the volume is fenced
//!   when its path leads elsewhere.
//!
//! The folders: `segments` and `files` hold the bytes, `index` and `leases` what is
//! known of them, `eviction` makes space, `maintenance` and `scrub` are background
//! threads, `inventory` answers to repair, `fsck` checks a store that is not open.
//!
//! Not promised: that two processes may open the same folder.

mod blob_store;
mod capacity;
mod checksums;
mod clean_stop;
mod config;
mod core;
mod eviction;
mod files;
pub mod fsck;
mod index;
mod inventory;
mod leases;
pub(crate) mod leaving;
mod maintenance;
mod purge;
mod quarantine;
mod recovery;
mod scrub;
mod segments;
mod stall;
#[cfg(test)]
mod tests;
mod volume;

use std::{
    collections::HashMap,
    io,
    sync::Arc,
    thread::{self, JoinHandle},
};

use parking_lot::Mutex;
use weir_cluster::{
    blob::Lease,
    journal::disk::Disk,
    peer::{Report, VolumeState},
    results::ResultEvents,
    words::key::UnknownKeyspace,
};

pub use self::{
    capacity::Capacity,
    config::{Durability, StoreConfig},
};
use self::{
    core::Core,
    index::{Location, checkpoint},
    segments::appender,
    volume::Volume,
};
use crate::open_files::OpenFiles;

/// Error of opening a store.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("{0}")]
    Config(String),
    #[error("the store was written by another version of weir; start it with that one: {0}")]
    Unknown(#[from] UnknownFormat),
    #[error("{doing}")]
    Io {
        doing: &'static str,
        #[source]
        source: io::Error,
    },
}

/// Intact data that this version does not read. It is left as it is, and never taken for
/// damage or for a blob of another keyspace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UnknownFormat {
    #[error("format {0} is not read here")]
    Version(u32),
    #[error(transparent)]
    Keyspace(#[from] UnknownKeyspace),
}

/// Blob store on one volume. See the [module](self).
pub struct LocalStore {
    core: Arc<Core>,
    // Held to take the handles at the end.
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl LocalStore {
    /// Opens the store in the root folder of `disk`, or begins an empty one.
    /// Blocks: it reads what was written since the last checkpoint.
    pub fn open(config: StoreConfig, disk: Arc<dyn Disk>) -> Result<Arc<Self>, OpenError> {
        Self::open_within(config, disk, OpenFiles::of_process())
    }

    fn open_within(
        config: StoreConfig,
        disk: Arc<dyn Disk>,
        open_files: OpenFiles,
    ) -> Result<Arc<Self>, OpenError> {
        config.check()?;
        let total = disk.total_bytes();
        let total = total.map_err(OpenError::io("cannot read the size of the volume"))?;
        let config = config.fitted_to(total);
        let volume = Volume::new(disk, &config);
        let mut core = Core::new(config, volume, open_files);
        recovery::create_folders(&core)?;
        recovery::recover(&mut core)?;
        core.refresh_limit();
        let core = Arc::new(core);
        let appender = core.clone();
        let maintenance = core.clone();
        let scrub = core.clone();
        let stall = core.volume.stall.clone();
        let threads = vec![
            spawn("store-maintain", move || maintenance::run(&maintenance))?,
            spawn("store-scrub", move || scrub::run(&scrub))?,
            spawn("store-append", move || appender::run(appender))?,
            spawn("store-watchdog", move || stall.run())?,
        ];
        Ok(Arc::new(Self {
            core,
            threads: Mutex::new(threads),
        }))
    }

    /// Status report: blobs, space, health of the volume, progress of scrubbing. Never waits
    /// for the disk.
    #[must_use]
    pub fn report(&self) -> Report {
        let volume = &self.core.volume;
        let (blobs, bytes) = self.core.index.counts().totals();
        let (state, why) = match (volume.fenced(), volume.stalled(), volume.refuses()) {
            (Some(why), ..) => (VolumeState::Fenced, why.to_owned()),
            (_, Some(why), _) => (VolumeState::Stalled, why),
            (.., Some(why)) => (VolumeState::Refusing, why),
            _ => (VolumeState::Ok, String::new()),
        };
        let now = self.core.clock.now();
        let usage = self
            .core
            .statistics
            .usage(now, volume.used(), volume.high_water());
        Report {
            blobs,
            bytes,
            capacity_bytes: volume.capacity(),
            volume: state,
            why,
            oldest_write_ms: volume.stall.oldest().as_millis() as u64,
            usage,
            version: env!("CARGO_PKG_VERSION").into(),
            scrub: self.scrub_report(),
            ..Report::default()
        }
    }

    /// Memory of what became of action results. The store notes which it evicts.
    #[must_use]
    pub fn result_events(&self) -> ResultEvents {
        self.core.results.clone()
    }

    /// Digests of replicas found damaged since the start, oldest first.
    #[cfg(test)]
    pub(crate) fn quarantined(&self) -> Vec<weir_cluster::Digest> {
        self.core.quarantine.digests()
    }

    /// Closes the store: refuses new writes, finishes those that are with the
    /// appender, and writes a checkpoint. Blocks. Reads go on. Dropping a store
    /// that was not closed is like a crash: it is recovered at the next start.
    pub fn close(&self) {
        self.core.volume.close();
        if !self.stop(true) || self.core.volume.fenced().is_some() {
            return;
        }
        // The appender has sealed its segment: all that is there is covered.
        let position = Location {
            segment: self.core.segments.next(),
            offset: 0,
        };
        // No file that the checkpoint lists may be removed after it.
        self.core.names.wait_for_changes();
        match checkpoint::write(&self.core, position) {
            Ok(number) => {
                if let Err(error) = clean_stop::write(&*self.core.volume.disk, number) {
                    tracing::warn!(%error, "cannot mark the store as stopped cleanly");
                }
            }
            Err(error) => {
                tracing::warn!(%error, "closed without a checkpoint; the next start reads more");
            }
        }
        self.core.leases.close();
    }

    /// Stops the threads; `true` if they were running.
    fn stop(&self, drain: bool) -> bool {
        // Maintenance first: it waits for the appender's answers.
        self.core.maintenance.stop();
        self.core.scrub.stop(drain);
        let threads = std::mem::take(&mut *self.threads.lock());
        let running = !threads.is_empty();
        let mut threads = threads.into_iter();
        if let Some(maintenance) = threads.next() {
            join(maintenance);
        }
        self.core.queue.stop(drain);
        self.core.volume.stall.stop();
        threads.for_each(join);
        running
    }

    /// Tells that the cluster runs retention passes. Then blobs may have had marks even if no
    /// pass has reached this node yet, as they come with pushes and copies. Call it before
    /// [`Self::set_retention_pass`].
    pub fn expect_retention_passes(&self) {
        self.core.index.expect_passes();
    }

    /// Tells the last retention pass that has reached this node whole: what only earlier
    /// ones kept may be evicted from now on.
    pub fn set_retention_pass(&self, pass: u32) {
        if self.core.index.set_pass(pass) {
            self.core.candidates.release();
        }
    }

    /// Sets the shares of isolated instances: percent of this store, by namespace.
    pub fn set_shares(&self, percent: HashMap<u32, u8>) {
        self.core.shares.set(percent);
    }

    /// Sets what a refused upload says of the space that retention keeps, such as `pins 3 GiB`.
    pub fn set_kept_text(&self, kept: String) {
        *self.core.kept.lock() = kept;
    }

    /// `true` after a crash that has lost what retention passes keep. Nothing is evicted
    /// before another one has ended.
    #[must_use]
    pub fn lacks_retention(&self) -> bool {
        self.core.index.lacks_marks()
    }

    /// Sets the lease that uploads and reads grant from now on; older leases stay
    /// as they are. [`Lease::SHORT`] before this is called.
    pub fn set_lease(&self, lease: Lease) {
        self.core.index.set_lease(lease);
    }
}

impl Drop for LocalStore {
    fn drop(&mut self) {
        self.core.volume.close();
        self.stop(false);
    }
}

impl OpenError {
    fn io(doing: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| match UnknownFormat::of(&source) {
            Some(unknown) => Self::Unknown(unknown),
            None => Self::Io { doing, source },
        }
    }
}

impl UnknownFormat {
    /// The reason of a failed read, if it is this one.
    fn of(error: &io::Error) -> Option<Self> {
        error.get_ref()?.downcast_ref().copied()
    }
}

impl From<UnknownFormat> for io::Error {
    fn from(unknown: UnknownFormat) -> Self {
        Self::new(io::ErrorKind::InvalidData, unknown)
    }
}

fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> Result<JoinHandle<()>, OpenError> {
    thread::Builder::new()
        .name(name.into())
        .spawn(work)
        .map_err(OpenError::io("cannot start a thread of the store"))
}

fn join(thread: JoinHandle<()>) {
    if thread.join().is_err() {
        tracing::error!("a thread of the store panicked");
    }
}
