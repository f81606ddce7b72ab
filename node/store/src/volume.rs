//! The volume under the store: space accounting, and fencing after the first write error.
//!
//! - The first failed write or sync fences the volume: nothing more is written to it, but reads
//!   continue. The tempting alternative, to sync again, reports success for pages that the kernel
//!   has already dropped.
//! - Running out of space is not a fault: only the write that needed the space is rejected.
//! - A disk that hangs stalls the volume: writes are rejected until it responds.
//! - All I/O happens in the directory that was opened. If its path comes to refer to another
//!   directory, the volume is fenced.

use std::{
    io,
    path::Path,
    sync::{
        Arc, OnceLock,
        atomic::{
            AtomicBool, AtomicU64,
            Ordering::{Relaxed, SeqCst},
        },
    },
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use weir_core::{
    Error,
    disk::{Disk, is_full, is_open_file_limit, is_process_limit},
    shortage::{self, Resource},
    types::units::display::bytes_text,
};

use crate::{
    capacity::Capacity,
    config::StoreConfig,
    error::closed,
    stall::{StallDetector, WatchedDisk},
};

/// How long a rejected write is reflected in the reported state of the volume.
pub(crate) const REJECTION_AGE: Duration = Duration::from_secs(20);

/// The volume that holds a store, with its space accounting and health state.
pub(crate) struct Volume {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) stall: Arc<StallDetector>,
    configured: Capacity,
    /// The size of the volume as of the last [`Self::refresh_limit`], or 0 before the first call.
    total: AtomicU64,
    /// The maximum that the capacity may grow to, in bytes.
    capacity_max: u64,
    /// The bytes reserved for the rest of the active segment and for blobs that survive an
    /// eviction.
    reserve: u64,
    /// Maximum number of bytes that blobs may use, derived from the configured capacity or from
    /// the volume's space if that is less. It is 0 before the first [`Self::refresh_limit`].
    limit: AtomicU64,
    /// The disk's size and free space, if the disk rather than the configured capacity determines
    /// the limit. The blocking mutex is held only to read or replace it.
    short_disk: Mutex<Option<DiskSpace>>,
    /// The bytes written to segments and files, or reserved for writes in progress.
    used: AtomicU64,
    /// The free inodes as of the last [`Self::refresh_limit`], minus those of uploads that have
    /// started since.
    free_inodes: AtomicU64,
    /// The last write that was rejected for lack of space. The blocking mutex is held only to read
    /// or replace it.
    last_rejection: Mutex<Option<Rejection>>,
    fenced: OnceLock<String>,
    closed: AtomicBool,
}

/// The total and free bytes of a disk that has less space for the store than the configured
/// capacity.
#[derive(Clone, Copy)]
pub(crate) struct DiskSpace {
    pub(crate) total: u64,
    pub(crate) free: u64,
}

struct Rejection {
    at: Instant,
    /// The space that the write requested. It is `None` if the disk itself reported that it is
    /// full, whatever free space it claims to have.
    bytes: Option<u64>,
    reason: String,
}

/// Space reserved for a write. On drop, it releases the part that was not turned into stored bytes.
pub(crate) struct Reservation {
    volume: Arc<Volume>,
    bytes: u64,
}

impl Volume {
    pub(crate) fn new(disk: Arc<dyn Disk>, config: &StoreConfig) -> Self {
        let reserve = config.reserve_bytes();
        let stall = Arc::new(StallDetector::default());
        let detector = stall.clone();
        Self {
            disk: Arc::new(WatchedDisk { disk, detector }),
            stall,
            configured: config.capacity,
            total: AtomicU64::new(0),
            capacity_max: config.capacity_max(),
            reserve,
            limit: AtomicU64::new(0),
            short_disk: Mutex::new(None),
            used: AtomicU64::new(0),
            free_inodes: AtomicU64::new(u64::MAX),
            last_rejection: Mutex::new(None),
            fenced: OnceLock::new(),
            closed: AtomicBool::new(false),
        }
    }

    /// Fails if the volume is fenced or stalled, or if the store is closed.
    pub(crate) fn check_writable(&self) -> Result<(), Error> {
        if let Some(reason) = self.fenced.get() {
            return Err(Error::Fenced(reason.clone()));
        }
        if self.is_closed() {
            return Err(closed());
        }
        self.stalled()
            .map_or(Ok(()), |reason| Err(Error::Fenced(reason)))
    }

    /// Returns the reason why the volume is stalled, or `None` if it is not.
    pub(crate) fn stalled(&self) -> Option<String> {
        self.stall.is_stalled().then(|| self.stall_text())
    }

    /// Waits for an operation that needs the disk, but fails as soon as the volume is stalled. Work
    /// that was already submitted may still complete afterwards.
    pub(crate) async fn unless_stalled<T>(
        &self,
        wait: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        tokio::select! {
            biased;
            outcome = wait => outcome,
            () = self.stall.stalled() => Err(Error::Fenced(self.stall_text())),
        }
    }

    fn stall_text(&self) -> String {
        let seconds = self.stall.oldest().as_secs();
        format!("the disk does not respond: a write has been pending for {seconds} s")
    }

    /// Returns the reason why the volume is fenced, or `None` if it is not.
    pub(crate) fn fenced(&self) -> Option<&str> {
        self.fenced.get().map(String::as_str)
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(SeqCst)
    }

    /// Marks the store as closed, so that all further writes are rejected.
    pub(crate) fn close(&self) {
        self.closed.store(true, SeqCst);
    }

    /// Converts the I/O error of a write into an [`Error`]. Running out of space or file
    /// descriptors rejects only this write. Any other error fences the volume permanently.
    pub(crate) fn failed(&self, doing: &str, error: &io::Error) -> Error {
        if is_open_file_limit(error) {
            shortage::note(Resource::OpenFiles);
        }
        if is_process_limit(error) {
            let doing = format!("this node may open no more files or take no more memory: {doing}");
            return Error::io(doing, io::Error::new(error.kind(), error.to_string()));
        }
        if is_full(error) {
            return self.reject_write(None, format!("no space on the disk: {doing}: {error}"));
        }
        self.fence(doing, error)
    }

    /// Returns the error for a write that is rejected for lack of space, and remembers it for the
    /// status report. `bytes` is the space that the write requested, if known.
    pub(crate) fn reject_write(&self, bytes: Option<u64>, reason: String) -> Error {
        let rejection = Rejection {
            at: Instant::now(),
            bytes,
            reason: reason.clone(),
        };
        *self.last_rejection.lock() = Some(rejection);
        Error::Exhausted(reason)
    }

    /// Keeps the current rejection in the status report for its full duration, even if space
    /// becomes free in the meantime.
    pub(crate) fn keep_rejecting(&self) {
        let mut last_rejection = self.last_rejection.lock();
        if let Some(bytes) = last_rejection
            .as_mut()
            .and_then(|rejection| rejection.bytes.as_mut())
        {
            *bytes = u64::MAX;
        }
    }

    /// Returns the reason why writes are currently being rejected, if a write was rejected recently
    /// and there is still no space for it.
    pub(crate) fn rejection_reason(&self) -> Option<String> {
        let last_rejection = self.last_rejection.lock();
        let rejection = last_rejection.as_ref()?;
        let has_space = |bytes| self.used().saturating_add(bytes) <= self.limit();
        let is_rejecting = !rejection.bytes.is_some_and(has_space);
        (rejection.at.elapsed() < REJECTION_AGE && is_rejecting).then(|| rejection.reason.clone())
    }

    /// Clears a rejection caused by a full disk, because the disk has just allocated a new file in
    /// full.
    pub(crate) fn file_created(&self) {
        let mut last_rejection = self.last_rejection.lock();
        last_rejection.take_if(|rejection| rejection.bytes.is_none());
    }

    /// Fences the volume permanently, because written data may have been lost.
    pub(crate) fn fence(&self, doing: &str, error: &io::Error) -> Error {
        let reason = self.fenced.get_or_init(|| {
            tracing::error!(doing, %error, "volume fenced; the node continues without writing to it");
            format!("{doing}: {error}")
        });
        Error::Fenced(reason.clone())
    }

    /// Fences the volume if the store's directory is no longer at its path. Later writes would
    /// otherwise not be found at the next start, or would land on the disk below the mount point of
    /// an unmounted volume.
    pub(crate) fn check_root(&self) -> Result<(), Error> {
        self.disk.check_root().map_err(|error| {
            if is_process_limit(&error) {
                return self.failed("cannot check the store directory", &error);
            }
            let doing = "the store directory is gone; was its volume unmounted?";
            self.fence(doing, &error)
        })
    }

    /// Tests the volume with a write, and fences it if that fails. Call this after a failed read,
    /// which may be one bad block or the failure of the whole disk. It creates and removes `path`,
    /// which must not be in use.
    pub(crate) fn check_alive(&self, path: &Path) -> Result<(), Error> {
        self.check_writable()?;
        let written = self.disk.create(path).and_then(|file| {
            file.write_at(b"alive?", 0)?;
            file.sync()
        });
        match written {
            Err(error) if is_process_limit(&error) => {
                return Err(Error::io(
                    "cannot check the volume after a failed read",
                    error,
                ));
            }
            // Running out of space does not indicate that the stored data is affected.
            Err(error) => {
                let doing = "both reads and writes fail on the volume";
                if let fenced @ Error::Fenced(_) = self.failed(doing, &error) {
                    return Err(fenced);
                }
            }
            Ok(()) => {}
        }
        // Best effort: what stays in this directory is swept at the next start.
        let _ = self.disk.remove(path);
        Ok(())
    }

    /// Removes a file. A missing file is not an error, unless the whole store directory is missing
    /// too.
    pub(crate) fn remove_file(&self, path: &Path, doing: &str) -> Result<(), Error> {
        match self.disk.remove(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.check_root(),
            removed => removed.map_err(|error| self.fence(doing, &error)),
        }
    }

    /// Reserves `bytes` for a write. Returns `None` if the used space would then exceed `limit`.
    pub(crate) fn reserve(self: &Arc<Self>, bytes: u64, limit: u64) -> Option<Reservation> {
        self.used
            .try_update(Relaxed, Relaxed, |used| {
                used.checked_add(bytes).filter(|sum| *sum <= limit)
            })
            .ok()?;
        Some(Reservation {
            volume: self.clone(),
            bytes,
        })
    }

    /// Adds bytes that were written without a reservation to the used space, such as segment
    /// headers and blobs moved by an eviction.
    pub(crate) fn add(&self, bytes: u64) {
        self.used.fetch_add(bytes, Relaxed);
    }

    /// Subtracts deleted bytes from the used space.
    pub(crate) fn free(&self, bytes: u64) {
        let subtract = |used: u64| used.saturating_sub(bytes);
        self.used.update(Relaxed, Relaxed, subtract);
    }

    pub(crate) fn used(&self) -> u64 {
        self.used.load(Relaxed)
    }

    pub(crate) fn free_inodes(&self) -> u64 {
        self.free_inodes.load(Relaxed)
    }

    pub(crate) fn take_inodes(&self, count: u64) {
        let take = |free: u64| free.saturating_sub(count);
        self.free_inodes.update(Relaxed, Relaxed, take);
    }

    pub(crate) fn refresh_inodes(&self) {
        if let Ok(free) = self.disk.free_files() {
            self.free_inodes.store(free, Relaxed);
        }
    }

    /// Returns the maximum number of bytes that blobs may use.
    pub(crate) fn limit(&self) -> u64 {
        self.limit.load(Relaxed)
    }

    /// Returns the configured capacity in bytes, or the size of the volume if that is less.
    pub(crate) fn capacity(&self) -> u64 {
        let total = self.total.load(Relaxed);
        self.configured.on(total).min(self.capacity_max).min(total)
    }

    /// Returns a warning if the configured capacity is larger than the volume.
    pub(crate) fn capacity_notice(&self) -> Option<String> {
        let total = self.total.load(Relaxed);
        let configured = self.configured.on(total);
        (total > 0 && configured > total).then(|| {
            format!(
                "store.capacity is {}, but the volume has only {}; lower it, or enlarge the volume",
                bytes_text(configured),
                bytes_text(total)
            )
        })
    }

    /// Returns the disk's size and free space if the disk is the limiting factor, so that a larger
    /// capacity would not raise the limit.
    pub(crate) fn short_disk(&self) -> Option<DiskSpace> {
        *self.short_disk.lock()
    }

    /// Returns the high-water mark in bytes. Eviction begins above it, before a write has to wait.
    pub(crate) fn high_water(&self) -> u64 {
        let limit = self.limit();
        limit - limit / 16
    }

    /// Recomputes the capacity and the limit from the volume's size and free space. It leaves space
    /// for two checkpoints of `checkpoint` bytes, one of which already exists.
    pub(crate) fn refresh_limit(&self, checkpoint: u64) {
        self.refresh_inodes();
        let space = self.disk.total_bytes();
        match space.and_then(|total| Ok((total, self.disk.free_bytes()?))) {
            Ok((total, free)) => {
                let capacity = self.configured.on(total).min(self.capacity_max);
                self.total.store(total, Relaxed);
                let available = self.used().saturating_add(free);
                let usable = available.min(capacity.saturating_sub(checkpoint));
                *self.short_disk.lock() =
                    (usable == available).then_some(DiskSpace { total, free });
                let reserved = self.reserve.saturating_add(checkpoint);
                self.limit.store(usable.saturating_sub(reserved), Relaxed);
            }
            Err(error) => tracing::warn!(%error, "cannot read the space of the volume"),
        }
    }
}

impl Reservation {
    /// Adds another reservation on the same volume to this one.
    pub(crate) fn merge(&mut self, mut other: Self) {
        self.bytes += std::mem::take(&mut other.bytes);
    }

    /// Turns part of the reservation into stored bytes, which are not released.
    pub(crate) fn commit(&mut self, bytes: u64) {
        self.bytes = self.bytes.saturating_sub(bytes);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.volume.free(self.bytes);
    }
}

/// Marks the error of a sync as fatal. A failed sync must never be retried, and if the error still
/// looked like a lack of space, the volume would not be fenced.
pub(crate) fn sync_failed(error: io::Error) -> io::Error {
    io::Error::other(error)
}
