//! Signals to the [compressor](crate::compressor) from the other parts of the store.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    time::{Duration, Instant},
};

use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::oneshot;

/// Bytes that cost about as much to transfer as a request itself.
const REQUEST_BYTES: u64 = 32 << 10;

/// Starts, pauses, hurries and stops the compressor.
pub(crate) struct CompressorControl {
    is_configured: bool,
    is_enabled: AtomicBool,
    /// Bytes of all uploads so far, and [`REQUEST_BYTES`] for each.
    upload_load: AtomicU64,
    /// The same of reads and lookups.
    read_load: AtomicU64,
    // A blocking mutex: held to leave and take requests, never across an await.
    requests: Mutex<Requests>,
    changed: Condvar,
    /// Held by whoever compresses or keeps the compressor paused, on a thread that may block.
    working: Mutex<()>,
}

#[derive(Default)]
struct Requests {
    stopped: bool,
    pauses: u32,
    /// Writes that wait for space; as many as may be submitted or uploaded at once.
    waiting: Vec<WaitingWrite>,
}

struct WaitingWrite {
    bytes: u64,
    until: Instant,
    /// Dropped if there is no space in time.
    has_space: oneshot::Sender<()>,
}

/// While this exists, the background compressor has no temporary file and changes nothing.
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

    /// Reports an upload, which the compressor yields to.
    pub(crate) fn note_upload(&self, bytes: u64) {
        let load = bytes.saturating_add(REQUEST_BYTES);
        self.upload_load.fetch_add(load, Relaxed);
    }

    /// Reports a read or lookup, which the compressor yields to.
    pub(crate) fn note_read(&self, bytes: u64) {
        let load = bytes.saturating_add(REQUEST_BYTES);
        self.read_load.fetch_add(load, Relaxed);
    }

    /// The load of uploads and that of reads so far.
    pub(crate) fn loads(&self) -> [u64; 2] {
        [&self.upload_load, &self.read_load].map(|load| load.load(Relaxed))
    }

    /// Has the compressor work at full speed until `bytes` are free. `None` if it runs out of work
    /// or time first.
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

    /// Responds to the writes that fit into `free` bytes or have waited too long. Returns `true`
    /// if others still wait.
    pub(crate) fn release_writes(&self, free: u64) -> bool {
        let (waiting, now) = (&mut self.requests.lock().waiting, Instant::now());
        for write in waiting.extract_if(.., |write| write.bytes <= free) {
            // The writer may be gone.
            let _ = write.has_space.send(());
        }
        waiting.retain(|write| now < write.until);
        !waiting.is_empty()
    }

    /// Tells the waiting writes that compression will not help them.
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

    /// Ends all compression. Blocks like [`Self::pause`].
    pub(crate) fn stop(&self) {
        self.requests.lock().stopped = true;
        drop(self.pause());
    }

    /// Permission for the background compressor to work; `None` while it is paused.
    pub(crate) fn begin_work(&self) -> Option<MutexGuard<'_, ()>> {
        let working = self.working.try_lock()?;
        (!self.requests.lock().stopped).then_some(working)
    }

    /// Waits between two rounds, or until a write needs space. `false` at the end.
    pub(crate) fn idle(&self, time: Duration) -> bool {
        let is_idle = |it: &mut Requests| !it.stopped && it.waiting.is_empty();
        let mut requests = self.requests.lock();
        self.changed.wait_while_for(&mut requests, is_idle, time);
        !requests.stopped
    }

    /// Rests during work, unless a write needs space. `false` if the work must be abandoned.
    pub(crate) fn rest(&self, time: Duration) -> bool {
        let may_work = |it: &Requests| !it.stopped && it.pauses == 0;
        let may_rest = |it: &mut Requests| may_work(it) && it.waiting.is_empty();
        let mut requests = self.requests.lock();
        self.changed.wait_while_for(&mut requests, may_rest, time);
        may_work(&requests)
    }
}

impl Drop for Paused<'_> {
    fn drop(&mut self) {
        self.control.requests.lock().pauses -= 1;
    }
}
