//! Volume under the store: space accounting, and fencing after the first write
//! error.
//!
//! - The first failed write or sync fences the volume: nothing is written to it
//!   any more, reads go on. The tempting alternative, to sync again, reports
//!   success for pages that the kernel has already dropped.
//! - A lack of space is no fault: it rejects the write that asked for the space.
//! - A disk that hangs stalls the volume: writes are rejected until it responds.
//! - Everything is done in the directory that was opened. If its path leads
//!   elsewhere one day, the volume is fenced.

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
};

use crate::{
    capacity::Capacity,
    config::StoreConfig,
    error::closed,
    stall::{StallDetector, WatchedDisk},
};

/// Age up to which a rejected write counts as the state of the volume.
pub(crate) const REJECTION_AGE: Duration = Duration::from_secs(20);

/// Volume under a store.
pub(crate) struct Volume {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) stall: Arc<StallDetector>,
    configured: Capacity,
    /// The capacity in bytes, as of the last [`Self::refresh_limit`]; 0 before.
    capacity: AtomicU64,
    /// The largest that it may grow to.
    capacity_max: u64,
    /// Bytes kept free for the rest of the active segment and for blobs that
    /// survive an eviction.
    reserve: u64,
    /// Most bytes that may be used: as configured, or what the volume has if that
    /// is less. 0 before the first [`Self::refresh_limit`].
    limit: AtomicU64,
    /// Size and free space of the disk, if they and not the capacity set the limit. A blocking
    /// mutex: held to read or replace it.
    short_disk: Mutex<Option<DiskSpace>>,
    /// Bytes written to segments and files, or reserved for writes under way.
    used: AtomicU64,
    /// As of the last [`Self::refresh_limit`], less those of uploads that have begun since.
    free_inodes: AtomicU64,
    /// The last write that was rejected for lack of space. A blocking mutex: held to read
    /// or replace it.
    refused: Mutex<Option<Rejection>>,
    fenced: OnceLock<String>,
    closed: AtomicBool,
}

/// Bytes of a disk that has less space for the store than its capacity.
#[derive(Clone, Copy)]
pub(crate) struct DiskSpace {
    pub(crate) total: u64,
    pub(crate) free: u64,
}

struct Rejection {
    at: Instant,
    /// Space that it asked for; none where the disk itself had no more, whatever it
    /// says of its free space.
    bytes: Option<u64>,
    why: String,
}

/// Space reserved for a write; released when dropped, but for the part that was
/// kept.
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
            capacity: AtomicU64::new(0),
            capacity_max: config.capacity_max(),
            reserve,
            limit: AtomicU64::new(0),
            short_disk: Mutex::new(None),
            used: AtomicU64::new(0),
            free_inodes: AtomicU64::new(u64::MAX),
            refused: Mutex::new(None),
            fenced: OnceLock::new(),
            closed: AtomicBool::new(false),
        }
    }

    /// Fails if the volume is fenced or stalled, or the store closed.
    pub(crate) fn check_writable(&self) -> Result<(), Error> {
        if let Some(why) = self.fenced.get() {
            return Err(Error::Fenced(why.clone()));
        }
        if self.is_closed() {
            return Err(closed());
        }
        self.stalled().map_or(Ok(()), |why| Err(Error::Fenced(why)))
    }

    /// Reason why the volume is stalled, if it is.
    pub(crate) fn stalled(&self) -> Option<String> {
        self.stall.is_stalled().then(|| self.stall_text())
    }

    /// Waits for something that needs the disk; fails as soon as the volume is stalled. Work
    /// that was handed over already may still happen then.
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

    /// Reason why the volume is fenced, if it is.
    pub(crate) fn fenced(&self) -> Option<&str> {
        self.fenced.get().map(String::as_str)
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(SeqCst)
    }

    /// Rejects writes from here on.
    pub(crate) fn close(&self) {
        self.closed.store(true, SeqCst);
    }

    /// Turns the I/O error of a write into an [`Error`]. A lack of space, or of
    /// file handles, rejects this write only; anything else fences the volume for
    /// good.
    pub(crate) fn failed(&self, doing: &str, error: &io::Error) -> Error {
        if is_open_file_limit(error) {
            shortage::note(Resource::OpenFiles);
        }
        if is_process_limit(error) {
            return Error::Exhausted(format!(
                "this node may open no more files or take no more memory: {doing}: {error}"
            ));
        }
        if is_full(error) {
            return self.refuse(None, format!("no space on the disk: {doing}: {error}"));
        }
        self.fence(doing, error)
    }

    /// Rejects a write for lack of space and remembers it for the status report.
    /// `bytes` is the space it asked for, if that is known.
    pub(crate) fn refuse(&self, bytes: Option<u64>, why: String) -> Error {
        let refusal = Rejection {
            at: Instant::now(),
            bytes,
            why: why.clone(),
        };
        *self.refused.lock() = Some(refusal);
        Error::Exhausted(why)
    }

    /// Lets a rejection that is shown now last its time, whatever space there is meanwhile.
    pub(crate) fn keep_rejecting(&self) {
        let mut refused = self.refused.lock();
        if let Some(bytes) = refused.as_mut().and_then(|refusal| refusal.bytes.as_mut()) {
            *bytes = u64::MAX;
        }
    }

    /// Reason why writes are rejected now: one was rejected a moment ago, and there
    /// is still no space for it.
    pub(crate) fn refuses(&self) -> Option<String> {
        let refused = self.refused.lock();
        let refusal = refused.as_ref()?;
        let has_space = |bytes| self.used().saturating_add(bytes) <= self.limit();
        let refuses = !refusal.bytes.is_some_and(has_space);
        (refusal.at.elapsed() < REJECTION_AGE && refuses).then(|| refusal.why.clone())
    }

    /// Forgets that the disk was full: it has taken a new file with all its bytes.
    pub(crate) fn file_created(&self) {
        let mut refused = self.refused.lock();
        refused.take_if(|refusal| refusal.bytes.is_none());
    }

    /// Fences the volume for good: something that was written may be lost.
    pub(crate) fn fence(&self, doing: &str, error: &io::Error) -> Error {
        let why = self.fenced.get_or_init(|| {
            tracing::error!(doing, %error, "volume fenced; the node goes on without it");
            format!("{doing}: {error}")
        });
        Error::Fenced(why.clone())
    }

    /// Fences the volume if its directory is no longer where it was: what is
    /// written from then on would be lost to the next start, or land below the
    /// mount point of a volume that has gone.
    pub(crate) fn check_root(&self) -> Result<(), Error> {
        self.disk.check_root().map_err(|error| {
            if is_process_limit(&error) {
                return self.failed("cannot check the store directory", &error);
            }
            let doing = "the store directory is gone; was its volume unmounted?";
            self.fence(doing, &error)
        })
    }

    /// Fences the volume if it does not take a write either: called after a failed
    /// read, which may be one bad block or the end of the whole disk. Writes
    /// `path`, which nobody else uses, and removes it.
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
            // A lack of space says nothing of what is stored.
            Err(error) => {
                let doing = "the volume neither reads nor writes";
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

    /// Removes a file. A file that is already gone is no error, unless the whole store directory
    /// is gone too.
    pub(crate) fn remove_file(&self, path: &Path, doing: &str) -> Result<(), Error> {
        match self.disk.remove(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.check_root(),
            removed => removed.map_err(|error| self.fence(doing, &error)),
        }
    }

    /// Reserves space for a write, if no more than `limit` is used then.
    pub(crate) fn reserve(self: &Arc<Self>, bytes: u64, limit: u64) -> Option<Reservation> {
        self.used
            .fetch_update(Relaxed, Relaxed, |used| {
                used.checked_add(bytes).filter(|sum| *sum <= limit)
            })
            .ok()?;
        Some(Reservation {
            volume: self.clone(),
            bytes,
        })
    }

    /// Counts bytes that were not reserved: segment headers, blobs moved by an
    /// eviction.
    pub(crate) fn add(&self, bytes: u64) {
        self.used.fetch_add(bytes, Relaxed);
    }

    /// Counts bytes that were deleted.
    pub(crate) fn free(&self, bytes: u64) {
        let _ = self
            .used
            .fetch_update(Relaxed, Relaxed, |used| Some(used.saturating_sub(bytes)));
    }

    pub(crate) fn used(&self) -> u64 {
        self.used.load(Relaxed)
    }

    pub(crate) fn free_inodes(&self) -> u64 {
        self.free_inodes.load(Relaxed)
    }

    pub(crate) fn take_inodes(&self, count: u64) {
        let take = |free: u64| Some(free.saturating_sub(count));
        let _ = self.free_inodes.fetch_update(Relaxed, Relaxed, take);
    }

    pub(crate) fn refresh_inodes(&self) {
        if let Ok(free) = self.disk.free_files() {
            self.free_inodes.store(free, Relaxed);
        }
    }

    /// Most bytes that blobs may use.
    pub(crate) fn limit(&self) -> u64 {
        self.limit.load(Relaxed)
    }

    pub(crate) fn capacity(&self) -> u64 {
        self.capacity.load(Relaxed)
    }

    /// The space of the disk, if a larger capacity would not raise the limit.
    pub(crate) fn short_disk(&self) -> Option<DiskSpace> {
        *self.short_disk.lock()
    }

    /// High-water mark: eviction begins above it, before a write has to wait.
    pub(crate) fn high_water(&self) -> u64 {
        let limit = self.limit();
        limit - limit / 16
    }

    /// Adapts capacity and limit to the size and the free space of the volume, beside two
    /// checkpoints of so many bytes, of which one is there.
    pub(crate) fn refresh_limit(&self, checkpoint: u64) {
        self.refresh_inodes();
        let space = self.disk.total_bytes();
        match space.and_then(|total| Ok((total, self.disk.free_bytes()?))) {
            Ok((total, free)) => {
                let capacity = self.configured.on(total).min(self.capacity_max);
                self.capacity.store(capacity, Relaxed);
                let there = self.used().saturating_add(free);
                let most = there.min(capacity.saturating_sub(checkpoint));
                *self.short_disk.lock() = (most == there).then_some(DiskSpace { total, free });
                let kept_free = self.reserve.saturating_add(checkpoint);
                self.limit.store(most.saturating_sub(kept_free), Relaxed);
            }
            Err(error) => tracing::warn!(%error, "cannot read the space of the volume"),
        }
    }
}

impl Reservation {
    /// Takes over another reservation on the same volume.
    pub(crate) fn merge(&mut self, mut other: Self) {
        self.bytes += std::mem::take(&mut other.bytes);
    }

    /// Turns part of the reservation into stored bytes, which are not released.
    pub(crate) fn keep(&mut self, bytes: u64) {
        self.bytes = self.bytes.saturating_sub(bytes);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.volume.free(self.bytes);
    }
}

/// Marks the error of a sync as fatal. A sync that failed is never tried again: if
/// the error still looked like a lack of space, the volume would not be fenced.
pub(crate) fn sync_failed(error: io::Error) -> io::Error {
    io::Error::other(error)
}
