//! [`LocalStore`]: the public interface, which delegates to the parts below it.

mod blob_store;
mod inventory;
mod open;
mod scan;

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    thread::JoinHandle,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::sync::Notify;
use weir_core::{
    ClusterId, Error,
    blob::Lease,
    report::{Report, ScrubReport, VolumeReport, VolumeState},
};
use weir_metadata::action_records::ResultEvents;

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
    uptime::Uptime,
    volume::Volume,
    write::{large::LargeWriter, small::SmallWriter, speed::WriteSpeed},
};

/// The space savings and the remaining work of compression in a store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CompressionStats {
    /// The additional disk space that the stored blobs would take without compression.
    pub saved_bytes: u64,
    /// The total size of the blobs that the compressor has not examined yet. It is counted even
    /// while compression is disabled.
    pub(crate) backlog_bytes: u64,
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
    pub(crate) uptime: Arc<Uptime>,
    write_speed: Arc<WriteSpeed>,
    /// The background threads, starting with the maintenance thread. The blocking mutex is held
    /// only to take the handles.
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl LocalStore {
    /// Returns a status report with the blob count, space usage, volume health and scrub progress.
    /// Never waits for the disk.
    #[must_use]
    pub fn report(&self) -> Report {
        let volume = &self.volume;
        let (blobs, bytes) = self.index.counts().totals();
        let (state, why) = match (volume.fenced(), volume.stalled(), volume.rejection_reason()) {
            (Some(why), ..) => (VolumeState::Fenced, why.to_owned()),
            (_, Some(why), _) => (VolumeState::Stalled, why),
            (.., Some(why)) => (VolumeState::Refusing, why),
            _ => (VolumeState::Ok, String::new()),
        };
        let now = self.clock.now();
        let (retained_bytes, retained_limit_bytes) =
            self.index.retained_and_limit(volume.high_water()).unzip();
        let mut usage = VolumeReport {
            why,
            oldest_write_ms: volume.stall.oldest().as_millis() as u64,
            stranded_bytes: self.candidates.stranded_bytes(),
            retained_bytes,
            retained_limit_bytes,
            ..self
                .statistics
                .usage(now, volume.used(), volume.high_water())
        };
        usage.set_state(state);
        let compression = self.compression();
        let report = Report {
            blobs,
            bytes: bytes.saturating_sub(compression.saved_bytes),
            capacity_bytes: volume.capacity(),
            volume: usage,
            rejects_over_share: self.shares.has_just_rejected(),
            version: env!("CARGO_PKG_VERSION").into(),
            scrub: self.scrub_report(),
            notices: Vec::from_iter(volume.capacity_notice()),
            ..Report::default()
        };
        report.with_compression(compression.saved_bytes, compression.backlog_bytes)
    }

    /// Returns the compression statistics. This is cheap: it reads two counters.
    #[must_use]
    pub fn compression(&self) -> CompressionStats {
        let footprint = self.index.counts().footprint();
        CompressionStats {
            saved_bytes: footprint.saved,
            backlog_bytes: footprint.backlog,
        }
    }

    /// Starts background compression, and stores compressed uploads as they arrive, unless
    /// [`StoreConfig::compression`] is off. A store that is only checked or copied does neither.
    ///
    /// [`StoreConfig::compression`]: crate::StoreConfig::compression
    pub fn enable_compression(&self) {
        self.compressor.control.enable();
    }

    /// Compresses the whole backlog at full speed and waits until that is done, for tests and
    /// benchmarks. It works without [`Self::enable_compression`].
    pub async fn compress_now(&self) -> Result<(), Error> {
        let compressor = self.compressor.clone();
        blocking(move || compressor.compress_all()).await?
    }

    /// Returns the log of recent events about action results. The store records in it which results
    /// it evicts.
    #[must_use]
    pub fn result_events(&self) -> ResultEvents {
        self.remover.results.clone()
    }

    /// Returns the digests of the replicas found damaged since startup, oldest first.
    #[cfg(test)]
    pub(crate) fn quarantined(&self) -> Vec<weir_core::Digest> {
        self.quarantine.digests()
    }

    /// Closes the store: rejects new writes, finishes those queued for the appender, and writes a
    /// checkpoint. Blocks. Reads still work afterwards. Dropping a store without closing it is like
    /// a crash, and it is recovered at the next start.
    pub fn close(&self) {
        self.volume.close();
        if !self.stop(true) || self.volume.fenced().is_some() {
            return;
        }
        // The appender has sealed its segment, so the checkpoint covers every record.
        let position = Location::at(self.segments.next(), 0);
        // No file that the checkpoint lists may be removed after it.
        self.names.wait_for_changes();
        let written = if self.uptime.needs_checkpoint() {
            self.uptime
                .with_checkpoint(|| self.checkpointer.write(position))
        } else {
            self.checkpointer.write_at_shutdown(position)
        };
        match written {
            Ok(number) => {
                let is_unchecked = self.unchecked_loss().is_some();
                if let Err(error) = clean_stop::write(&*self.volume.disk, number, is_unchecked) {
                    tracing::warn!(%error, "cannot mark the store as stopped cleanly");
                }
            }
            Err(error) => {
                tracing::warn!(%error, "closed without a checkpoint; the next start will take longer");
            }
        }
        self.leases.close();
    }

    /// Stops the background threads. Returns `true` if they were running.
    fn stop(&self, drain: bool) -> bool {
        // Stop maintenance first, because it waits for responses from the appender.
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

    /// Names the cluster with whose nodes the store compares the ages of blobs. Blocks.
    pub fn set_cluster(&self, cluster: ClusterId) {
        self.uptime.begin(cluster);
    }

    /// Sets the latest retention pass whose marks have all reached this node. Blobs marked only by
    /// earlier passes become evictable.
    pub fn set_retention_pass(&self, pass: u32) {
        if self.index.set_pass(pass) {
            self.candidates.release();
        }
    }

    /// Allows the store to evict blobs, and to drop copies that their owners decline, for
    /// `duration` from now. A zero duration revokes the permission immediately.
    pub fn permit_eviction(&self, duration: Duration) {
        let was_permitted = self.eviction.permit.holds();
        self.eviction.permit.set(duration);
        if !was_permitted && !duration.is_zero() {
            self.maintenance.wake();
        }
    }

    /// Limits the memory of the index to `bytes`. Call this before the store is used. An index that
    /// is already larger keeps its size.
    pub fn limit_index(&self, bytes: u64) {
        self.admission.headroom.limit_index(bytes);
    }

    /// Sets the percentage of this store that is not for retained blobs. The store only reports the
    /// limit.
    pub fn set_build_reserve(&self, percent: u64) {
        self.index.set_build_reserve(percent);
    }

    /// Counts the retained bytes for the report, with a scan of the index. This blocks.
    pub fn count_retained(&self) {
        self.index.count_retained();
    }

    /// Sets the shares of isolated instances, as percentages of this store keyed by namespace.
    pub fn set_shares(&self, percent: HashMap<u32, u8>) {
        self.shares.set(percent);
    }

    /// Sets the summary of retained space that is quoted when an upload is rejected, such as `pins
    /// 3 GiB`.
    pub fn set_kept_text(&self, summary: String) {
        *self.admission.retention_summary.lock() = summary;
    }

    /// Returns `true` if retention marks were lost in a crash. Nothing is evicted until another
    /// retention pass has ended.
    #[must_use]
    pub fn lacks_retention(&self) -> bool {
        self.index.has_lost_marks()
    }

    /// Sets the lease that uploads and reads grant from now on. Existing leases are unchanged. The
    /// default is [`Lease::SHORT`].
    pub fn set_lease(&self, lease: Lease) {
        self.index.set_lease(lease);
    }

    /// Sets the purged hashes. Their blobs are absent from now on, and uploads of them succeed
    /// without being stored. Returns `true` if the store was serving one. Never waits for the disk.
    pub fn set_purges(&self, hashes: BTreeSet<[u8; 32]>) -> bool {
        self.purged.set(hashes);
        self.eraser.remove_from_index()
    }

    /// Removes all purged blobs from the disk, along with the action results and values that
    /// contain one inline. On success, no file of the store contains them, even after a power cut.
    ///
    /// This reads the table of contents of each segment, and all action results. It needs free
    /// space for one segment, which even a full store has in reserve.
    pub async fn erase_purged(&self) -> Result<(), Error> {
        let eraser = self.eraser.clone();
        blocking(move || eraser.erase()).await?
    }

    /// Sets the interval within which every replica is verified once. Zero disables periodic
    /// scrubbing.
    pub fn set_scrub_interval(&self, interval: Duration) {
        self.scrub
            .set_interval((!interval.is_zero()).then_some(interval));
    }

    /// Starts verifying all replicas now, as fast as the throttle allows.
    pub fn scrub_now(&self) {
        self.scrub.begin();
    }

    /// Returns the progress of scrubbing. The damage count includes damage found by other reads.
    #[must_use]
    pub(crate) fn scrub_report(&self) -> ScrubReport {
        self.scrub.report()
    }

    /// Returns a `Notify` that fires when a replica is quarantined. It supports one listener. A
    /// notification that arrives while nobody is waiting is delivered to the next waiter.
    #[must_use]
    pub fn damage_notify(&self) -> Arc<Notify> {
        self.quarantine.notify()
    }

    /// Returns the number of the latest event that may have lost a blob, unless it has been
    /// checked. Such events are a damaged replica, and a start that cannot prove that the store is
    /// complete. They are remembered across restarts.
    #[must_use]
    pub fn unchecked_loss(&self) -> Option<u64> {
        self.quarantine.unchecked_loss()
    }

    /// Records that a check has ended which began after [`Self::unchecked_loss`] returned `loss`.
    pub fn set_checked(&self, loss: u64) {
        self.quarantine.set_checked(loss);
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
