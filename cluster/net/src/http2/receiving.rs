//! State that the bodies received on a connection share with its task.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    time::Duration,
};

use futures::task::AtomicWaker;
use h2::FlowControl;
use parking_lot::Mutex;

/// Round-trip time that is assumed at least: on a busy machine, the two ends take that long to
/// get a CPU.
const MIN_ROUND_TRIP_MICROS: u32 = 1_000;

pub(super) struct Receiving {
    pub(super) window: AtomicU32,
    /// The widest window that a body has asked for since the task looked.
    pub(super) demand: AtomicU32,
    /// `true` if the task has to look at the window.
    pub(super) is_changed: AtomicBool,
    /// `true` if a frame has arrived since the last ping.
    pub(super) is_heard: AtomicBool,
    /// Shortest so far, since longer ones include queues; 0 before the first.
    round_trip_micros: AtomicU32,
    /// The bodies that may still get bytes, by stream ID.
    // A blocking mutex: held for map operations, and to read their windows.
    pub(super) bodies: Mutex<BTreeMap<u32, FlowControl>>,
    pub(super) least_window: u32,
    pub(super) task: AtomicWaker,
}

impl Receiving {
    pub(super) fn new(least_window: u32) -> Self {
        Self {
            window: AtomicU32::new(least_window),
            demand: AtomicU32::new(0),
            is_changed: AtomicBool::new(false),
            is_heard: AtomicBool::new(false),
            round_trip_micros: AtomicU32::new(0),
            bodies: Mutex::default(),
            least_window,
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
        let _ = (self.round_trip_micros).fetch_update(Relaxed, Relaxed, shorter);
    }

    pub(super) fn heard(&self) {
        self.is_heard.store(true, Relaxed);
    }

    pub(super) fn open(&self, body: FlowControl) {
        self.bodies.lock().insert(body.stream_id().into(), body);
        if self.window() > self.least_window {
            self.wake();
        }
    }

    pub(super) fn close(&self, stream: u32) {
        self.bodies.lock().remove(&stream);
    }

    pub(super) fn ask_for(&self, window: u32) {
        if self.demand.fetch_max(window, Relaxed) < window && window / 2 >= self.window() {
            self.wake();
        }
    }

    fn wake(&self) {
        self.is_changed.store(true, Relaxed);
        self.task.wake();
    }
}
