//! Signals to the [compressor](crate::compressor) from the other parts of the store.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    time::{Duration, Instant},
};

use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::oneshot;

/// The fixed cost of a request, expressed as the number of bytes that cost about as much to
/// transfer.
const REQUEST_BYTES: u64 = 32 << 10;

/// Lets the rest of the store enable, pause, speed up and stop the compressor.
pub(crate) struct CompressorControl {
    is_configured: bool,
    is_enabled: AtomicBool,
    /// The total bytes of all uploads so far, plus [`REQUEST_BYTES`] for each upload.
    upload_load: AtomicU64,
    /// The total bytes of all reads and lookups so far, plus `REQUEST_BYTES` for each request.
    read_load: AtomicU64,
    // A blocking mutex, held only to add or take requests and never across an await.
    requests: Mutex<Requests>,
    changed: Condvar,
    /// This lock is held while compressing or while the compressor is paused, always on a thread
    /// that may block.
    working: Mutex<()>,
}

#[derive(Default)]
struct Requests {
    stopped: bool,
    pauses: u32,
    /// The writes that are waiting for space. Their number is bounded by the limits on concurrent
    /// uploads.
    waiting: Vec<WaitingWrite>,
}

struct WaitingWrite {
    bytes: u64,
    until: Instant,
    /// Signals that space is available. It is dropped without sending if the deadline passes first.
    has_space: oneshot::Sender<()>,
}

/// A guard that keeps the background compressor paused. While it exists, the compressor has no
/// temporary file and changes nothing.
pub(crate) struct Paused<'a> {
    control: &'a CompressorControl,
    _working: MutexGuard<'a, ()>,
}

impl CompressorControl {
    pub(crate) fn new(is_configured: bool) -> Self {
        Self {
            is_configured,
            is_enabled: AtomicBool::new(false),
            upload_load: AtomicU64::new(0),
            read_load: AtomicU64::new(0),
            requests: Mutex::default(),
            changed: Condvar::new(),
            working: Mutex::default(),
        }
    }

    pub(crate) fn enable(&self) {
        self.is_enabled.store(self.is_configured, Relaxed);
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.is_enabled.load(Relaxed)
    }

    /// Records an upload, so that the compressor can slow down under load.
    pub(crate) fn note_upload(&self, bytes: u64) {
        let load = bytes.saturating_add(REQUEST_BYTES);
        self.upload_load.fetch_add(load, Relaxed);
    }

    /// Records a read or lookup, so that the compressor can slow down under load.
    pub(crate) fn note_read(&self, bytes: u64) {
        let load = bytes.saturating_add(REQUEST_BYTES);
        self.read_load.fetch_add(load, Relaxed);
    }

    /// Returns the cumulative upload load and read load, in bytes.
    pub(crate) fn loads(&self) -> [u64; 2] {
        [&self.upload_load, &self.read_load].map(|load| load.load(Relaxed))
    }

    /// Makes the compressor work at full speed until `bytes` are free. Returns `None` if it runs
    /// out of work or the deadline passes first.
    pub(crate) async fn free_space(&self, bytes: u64, until: Instant) -> Option<()> {
        let (has_space, response) = oneshot::channel();
        {
            let mut requests = self.requests.lock();
            if requests.stopped || requests.pauses > 0 {
                return None;
            }
            requests.waiting.push(WaitingWrite {
                bytes,
                until,
                has_space,
            });
            self.changed.notify_all();
        }
        response.await.ok()
    }

    /// Wakes the waiting writes that fit into `free` bytes, and fails those whose deadline has
    /// passed. Returns `true` if other writes are still waiting.
    pub(crate) fn release_writes(&self, free: u64) -> bool {
        let waiting = &mut self.requests.lock().waiting;
        let now = Instant::now();
        for write in waiting.extract_if(.., |write| write.bytes <= free) {
            // The writer may have been cancelled.
            let _ = write.has_space.send(());
        }
        waiting.retain(|write| now < write.until);
        !waiting.is_empty()
    }

    /// Fails all waiting writes, because compression cannot free the space that they need.
    pub(crate) fn reject_writes(&self) {
        self.requests.lock().waiting.clear();
    }

    /// Interrupts the compressor and waits until it has cleaned up. Blocks.
    pub(crate) fn pause(&self) -> Paused<'_> {
        {
            let mut requests = self.requests.lock();
            requests.pauses += 1;
            requests.waiting.clear();
            self.changed.notify_all();
        }
        Paused {
            control: self,
            _working: self.working.lock(),
        }
    }

    /// Stops compression permanently. Blocks like [`Self::pause`].
    pub(crate) fn stop(&self) {
        self.requests.lock().stopped = true;
        drop(self.pause());
    }

    /// Acquires the lock that lets the background compressor work. Returns `None` if it is paused
    /// or stopped.
    pub(crate) fn begin_work(&self) -> Option<MutexGuard<'_, ()>> {
        let working = self.working.try_lock()?;
        (!self.requests.lock().stopped).then_some(working)
    }

    /// Sleeps for `time` between two rounds, or until a write needs space. Returns `false` if the
    /// compressor was stopped.
    pub(crate) fn idle(&self, time: Duration) -> bool {
        let is_idle = |requests: &mut Requests| !requests.stopped && requests.waiting.is_empty();
        let mut requests = self.requests.lock();
        self.changed.wait_while_for(&mut requests, is_idle, time);
        !requests.stopped
    }

    /// Sleeps for `time` between two slices of work, unless a write needs space. Returns `false` if
    /// the work must be abandoned.
    pub(crate) fn sleep(&self, time: Duration) -> bool {
        let may_work = |requests: &Requests| !requests.stopped && requests.pauses == 0;
        let may_sleep = |requests: &mut Requests| may_work(requests) && requests.waiting.is_empty();
        let mut requests = self.requests.lock();
        self.changed.wait_while_for(&mut requests, may_sleep, time);
        may_work(&requests)
    }
}

impl Drop for Paused<'_> {
    fn drop(&mut self) {
        self.control.requests.lock().pauses -= 1;
    }
}
