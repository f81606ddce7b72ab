//! [`LocalStore`]: the public interface, which delegates to the parts below it.

mod blob_store;
mod inventory;
mod open;

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    thread::JoinHandle,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::sync::Notify;
use weir_core::{
    Error,
    blob::Lease,
    report::{Report, ScrubReport, VolumeState},
};
use weir_state::action_records::ResultEvents;

use crate::{
    admission::Admission,
    blocking::blocking,
    checkpoint::Checkpointer,
    clean_stop,
    clock::Clock,
    compressor::Compressor,
    eviction::{Eviction, candidates::CandidateList, removal::Remover, shares::Shares},
    files::FileNames,
    index::Index,
    layout::Location,
    leases::Leases,
    maintenance_queue::MaintenanceQueue,
    purge::Eraser,
    purged::Purged,
    quarantine::Quarantine,
    read::Reader,
    scrub::Scrub,
    segments::{Segments, queue::Queue},
    statistics::Statistics,
    volume::Volume,
    write::{large::LargeWriter, small::SmallWriter},
};

/// Effect and progress of compression in a store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CompressionStats {
    /// Disk space that the stored blobs would take in addition without compression.
    pub saved_bytes: u64,
    /// Size of the blobs that the compressor has not examined yet, also while it is disabled.
    pub backlog_bytes: u64,
}

/// Blob store on one volume. See the [crate] documentation.
pub struct LocalStore {
    pub(crate) volume: Arc<Volume>,
    pub(crate) clock: Arc<Clock>,
    pub(crate) index: Arc<Index>,
    pub(crate) statistics: Arc<Statistics>,
    pub(crate) names: Arc<FileNames>,
    pub(crate) segments: Arc<Segments>,
    pub(crate) queue: Arc<Queue>,
    pub(crate) leases: Arc<Leases>,
    pub(crate) checkpointer: Arc<Checkpointer>,
    pub(crate) quarantine: Arc<Quarantine>,
    pub(crate) reader: Arc<Reader>,
    pub(crate) purged: Arc<Purged>,
    pub(crate) maintenance: Arc<MaintenanceQueue>,
    pub(crate) candidates: Arc<CandidateList>,
    pub(crate) shares: Arc<Shares>,
    pub(crate) remover: Arc<Remover>,
    pub(crate) eviction: Arc<Eviction>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) small_writer: Arc<SmallWriter>,
    pub(crate) large_writer: Arc<LargeWriter>,
    pub(crate) eraser: Arc<Eraser>,
    pub(crate) scrub: Arc<Scrub>,
    pub(crate) compressor: Arc<Compressor>,
    /// The background threads, maintenance first. A blocking mutex: held to take the handles.
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl LocalStore {
    /// Status report: blobs, space, health of the volume, progress of scrubbing. Never waits
    /// for the disk.
    #[must_use]
    pub fn report(&self) -> Report {
        let volume = &self.volume;
        let (blobs, bytes) = self.index.counts().totals();
        let (state, why) = match (volume.fenced(), volume.stalled(), volume.refuses()) {
            (Some(why), ..) => (VolumeState::Fenced, why.to_owned()),
            (_, Some(why), _) => (VolumeState::Stalled, why),
            (.., Some(why)) => (VolumeState::Refusing, why),
            _ => (VolumeState::Ok, String::new()),
        };
        let now = self.clock.now();
        let usage = self
            .statistics
            .usage(now, volume.used(), volume.high_water());
        let compression = self.compression();
        let report = Report {
            blobs,
            bytes: bytes.saturating_sub(compression.saved_bytes),
            capacity_bytes: volume.capacity(),
            volume: state,
            why,
            rejects_over_share: self.shares.has_just_rejected(),
            oldest_write_ms: volume.stall.oldest().as_millis() as u64,
            usage,
            version: env!("CARGO_PKG_VERSION").into(),
            scrub: self.scrub_report(),
            ..Report::default()
        };
        report.with_compression(compression.saved_bytes, compression.backlog_bytes)
    }

    /// Statistics of compression. Reads two counters.
    #[must_use]
    pub fn compression(&self) -> CompressionStats {
        let footprint = self.index.counts().footprint();
        CompressionStats {
            saved_bytes: footprint.saved,
            backlog_bytes: footprint.backlog,
        }
    }

    /// Starts compression in the background, and keeps the frames of uploads, unless
    /// [`StoreConfig::compression`] is off. From then
    /// on, releases without compression may reject the store.
    ///
    /// [`StoreConfig::compression`]: crate::StoreConfig::compression
    pub fn enable_compression(&self) {
        self.compressor.control.enable();
    }

    /// Compresses the backlog at full speed and waits for the end, for tests and benchmarks. Works
    /// without [`Self::enable_compression`], and has the same consequence for earlier releases.
    pub async fn compress_now(&self) -> Result<(), Error> {
        let compressor = self.compressor.clone();
        blocking(move || compressor.compress_all()).await?
    }

    /// Memory of what became of action results. The store notes which it evicts.
    #[must_use]
    pub fn result_events(&self) -> ResultEvents {
        self.remover.results.clone()
    }

    /// Digests of replicas found damaged since the start, oldest first.
    #[cfg(test)]
    pub(crate) fn quarantined(&self) -> Vec<weir_core::Digest> {
        self.quarantine.digests()
    }

    /// Closes the store: rejects new writes, finishes those that are with the
    /// appender, and writes a checkpoint. Blocks. Reads go on. Dropping a store
    /// that was not closed is like a crash: it is recovered at the next start.
    pub fn close(&self) {
        self.volume.close();
        if !self.stop(true) || self.volume.fenced().is_some() {
            return;
        }
        // The appender has sealed its segment: all that is there is covered.
        let position = Location::at(self.segments.next(), 0);
        // No file that the checkpoint lists may be removed after it.
        self.names.wait_for_changes();
        match self.checkpointer.write(position) {
            Ok(number) => {
                if let Err(error) = clean_stop::write(&*self.volume.disk, number) {
                    tracing::warn!(%error, "cannot mark the store as stopped cleanly");
                }
            }
            Err(error) => {
                tracing::warn!(%error, "closed without a checkpoint; the next start reads more");
            }
        }
        self.leases.close();
    }

    /// Stops the threads; `true` if they were running.
    fn stop(&self, drain: bool) -> bool {
        // Maintenance first: it waits for the appender's answers.
        self.maintenance.stop();
        self.scrub.stop(drain);
        self.compressor.control.stop();
        let threads = std::mem::take(&mut *self.threads.lock());
        let running = !threads.is_empty();
        let mut threads = threads.into_iter();
        if let Some(maintenance) = threads.next() {
            join(maintenance);
        }
        self.queue.stop(drain);
        self.volume.stall.stop();
        threads.for_each(join);
        running
    }

    /// Tells that the cluster runs retention passes. Then blobs may have had marks even if no
    /// pass has reached this node yet, as they come with pushes and copies. Call it before
    /// [`Self::set_retention_pass`].
    pub fn expect_retention_passes(&self) {
        self.index.expect_passes();
    }

    /// Tells the last retention pass that has reached this node whole: what only earlier
    /// ones kept may be evicted from now on.
    pub fn set_retention_pass(&self, pass: u32) {
        if self.index.set_pass(pass) {
            self.candidates.release();
        }
    }

    /// Allows eviction, and dropping copies that owners decline, for this long from now. Zero ends
    /// it at once.
    pub fn permit_eviction(&self, duration: Duration) {
        let was_permitted = self.eviction.permit.holds();
        self.eviction.permit.set(duration);
        if !was_permitted && !duration.is_zero() {
            self.maintenance.wake();
        }
    }

    /// Limits the memory of the index, before the store is used. An index that is larger already
    /// keeps its size.
    pub fn limit_index(&self, bytes: u64) {
        self.admission.headroom.limit_index(bytes);
    }

    /// Sets the shares of isolated instances: percent of this store, by namespace.
    pub fn set_shares(&self, percent: HashMap<u32, u8>) {
        self.shares.set(percent);
    }

    /// Sets what a rejected upload says of the space that retention keeps, such as `pins 3 GiB`.
    pub fn set_kept_text(&self, kept: String) {
        *self.admission.kept.lock() = kept;
    }

    /// `true` after a crash that has lost what retention passes keep. Nothing is evicted
    /// before another one has ended.
    #[must_use]
    pub fn lacks_retention(&self) -> bool {
        self.index.lacks_marks()
    }

    /// Sets the lease that uploads and reads grant from now on; older leases stay
    /// as they are. [`Lease::SHORT`] before this is called.
    pub fn set_lease(&self, lease: Lease) {
        self.index.set_lease(lease);
    }

    /// Sets the purged hashes. Their blobs are absent from now on, and uploads of them succeed
    /// without being stored. Returns `true` if the store was serving one. Never waits for the disk.
    pub fn set_purges(&self, hashes: BTreeSet<[u8; 32]>) -> bool {
        self.purged.set(hashes);
        self.eraser.remove_from_index()
    }

    /// Removes all purged blobs from the disk, and the action results and values that have one
    /// inside. On OK no file of the store contains them, also after a power cut.
    ///
    /// Reads the table of each segment and all action results. Needs free space for one segment,
    /// which a full store has in reserve.
    pub async fn erase_purged(&self) -> Result<(), Error> {
        let eraser = self.eraser.clone();
        blocking(move || eraser.erase()).await?
    }

    /// Sets the time in which all replicas are verified once; zero for never.
    pub fn set_scrub_interval(&self, interval: Duration) {
        self.scrub
            .set_interval((!interval.is_zero()).then_some(interval));
    }

    /// Starts to verify all replicas now, as fast as the throttle allows.
    pub fn scrub_now(&self) {
        self.scrub.begin();
    }

    /// Progress of scrubbing. Damage counts however it was found.
    #[must_use]
    pub fn scrub_report(&self) -> ScrubReport {
        self.scrub.report()
    }

    /// Notified when a replica was quarantined; for one listener. A notification that arrives while
    /// nobody listens is kept for the next listener.
    #[must_use]
    pub fn damage_notify(&self) -> Arc<Notify> {
        self.quarantine.notify()
    }
}

impl Drop for LocalStore {
    fn drop(&mut self) {
        self.volume.close();
        self.stop(false);
    }
}

fn join(thread: JoinHandle<()>) {
    if thread.join().is_err() {
        tracing::error!("a thread of the store panicked");
    }
}
