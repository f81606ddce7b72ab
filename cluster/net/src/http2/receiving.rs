//! State shared between a connection's task and its incoming bodies.

use std::{
    collections::BTreeMap,
    sync::atomic::{
        AtomicBool, AtomicU32, AtomicUsize,
        Ordering::{Relaxed, SeqCst},
    },
    time::Duration,
};

use futures::task::AtomicWaker;
use h2::FlowControl;
use parking_lot::Mutex;

/// Lower bound of the assumed round-trip time. On a busy machine, the two ends take this long just
/// to be scheduled.
const MIN_ROUND_TRIP_MICROS: u32 = 1_000;

pub(super) struct Receiving {
    pub(super) window: AtomicU32,
    /// The largest window that a body has requested since the connection's task last checked.
    pub(super) demand: AtomicU32,
    /// `true` if the connection's task needs to recompute the window.
    pub(super) is_changed: AtomicBool,
    /// `true` if a frame has arrived since the last ping.
    pub(super) has_received_frame: AtomicBool,
    /// The shortest measured round-trip time, or 0 before the first measurement. Longer samples
    /// include queueing delay.
    round_trip_micros: AtomicU32,
    /// The incoming bodies that may still receive data, by stream ID.
    // A blocking mutex: held for map operations, and to read their windows.
    pub(super) bodies: Mutex<BTreeMap<u32, FlowControl>>,
    /// Number of bytes that requests have read from their streams but may not have forwarded yet.
    taken: AtomicUsize,
    /// Number of bytes that may be read from the socket before the unread bytes are counted again.
    pub(super) read_allowance: AtomicUsize,
    pub(super) min_window: u32,
    pub(super) task: AtomicWaker,
}

impl Receiving {
    pub(super) fn new(min_window: u32) -> Self {
        Self {
            window: AtomicU32::new(min_window),
            demand: AtomicU32::new(0),
            is_changed: AtomicBool::new(false),
            has_received_frame: AtomicBool::new(false),
            round_trip_micros: AtomicU32::new(0),
            bodies: Mutex::default(),
            taken: AtomicUsize::new(0),
            read_allowance: AtomicUsize::new(usize::MAX),
            min_window,
            task: AtomicWaker::new(),
        }
    }

    pub(super) fn window(&self) -> u32 {
        self.window.load(Relaxed)
    }

    pub(super) fn round_trip(&self) -> Duration {
        let micros = self.round_trip_micros.load(Relaxed);
        Duration::from_micros(micros.max(MIN_ROUND_TRIP_MICROS).into())
    }

    pub(super) fn record_round_trip(&self, time: Duration) {
        let micros = time.as_micros().clamp(1, u32::MAX.into()) as u32;
        let shorter = |known| (known == 0 || micros < known).then_some(micros);
        let _ = (self.round_trip_micros).try_update(Relaxed, Relaxed, shorter);
    }

    pub(super) fn record_activity(&self) {
        self.has_received_frame.store(true, Relaxed);
    }

    pub(super) fn open(&self, body: FlowControl) {
        self.bodies.lock().insert(body.stream_id().into(), body);
        if self.window() > self.min_window {
            self.wake();
        }
    }

    pub(super) fn close(&self, stream: u32) {
        self.bodies.lock().remove(&stream);
    }

    /// Records that a request has forwarded the `before` bytes that it held, and now holds `now`
    /// bytes.
    pub(super) fn replace_taken(&self, before: usize, now: usize) {
        self.taken.fetch_add(now.wrapping_sub(before), SeqCst);
        if self.read_allowance.load(SeqCst) == 0 {
            self.task.wake();
        }
    }

    /// Returns the number of bytes that were received but not yet forwarded.
    pub(super) fn waiting_bytes(&self) -> u64 {
        let unread: usize = self
            .bodies
            .lock()
            .values()
            .map(FlowControl::used_capacity)
            .sum();
        (unread + self.taken.load(SeqCst)) as u64
    }

    pub(super) fn request_window(&self, window: u32) {
        if self.demand.fetch_max(window, Relaxed) < window && window / 2 >= self.window() {
            self.wake();
        }
    }

    fn wake(&self) {
        self.is_changed.store(true, Relaxed);
        self.task.wake();
    }
}
