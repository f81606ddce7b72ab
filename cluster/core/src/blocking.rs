//! Blocking work: threads for hashing, disk I/O and slow drops, so that it delays
//! no request.
//!
//! A simulated thread (see `weir_cluster::simulation`) does all of it on the spot, so that a
//! run depends on its seed alone.

#![expect(clippy::disallowed_methods, reason = "this is the one implementation")]

use std::{
    ops::{Deref, DerefMut},
    sync::LazyLock,
    thread,
    time::{Duration, Instant},
};

use tokio::{
    runtime::{Builder, Handle, Runtime, RuntimeFlavor},
    task::JoinError,
};

use crate::{task::spawn_blocking, throttle::DutyCycle};

#[cfg(feature = "testing")]
use crate::entropy;

/// A third of the usual share of a contended CPU. Less would starve uploads on a machine that also
/// runs builds.
const COMPUTE_NICENESS: i32 = 5;

/// Runs blocking work on Tokio's pool of threads for it. Fails only if the work
/// panicked or the runtime shuts down.
pub async fn run<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    #[cfg(feature = "testing")]
    if entropy::simulated::is_on() {
        return Ok(work());
    }
    spawn_blocking(work).await
}

/// As [`run`], for work on many bytes that only needs a CPU, such as hashing. It gets one thread per
/// core, at a lower priority, so that small requests preempt it. It must hold no lock.
pub async fn compute<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    static THREADS: LazyLock<Option<Runtime>> = LazyLock::new(|| {
        Builder::new_current_thread()
            .max_blocking_threads(thread::available_parallelism().map_or(1, usize::from))
            .thread_name("weir-compute")
            // On Linux this affects only the calling thread.
            .on_thread_start(|| _ = rustix::process::nice(COMPUTE_NICENESS))
            .build()
            .ok()
    });
    // A runtime with one thread may have a paused clock, which waits only for its own threads.
    if Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread
        && let Some(threads) = &*THREADS
    {
        return threads
            .spawn_blocking(Box::new(work) as Box<dyn FnOnce() -> T + Send>)
            .await;
    }
    run(work).await
}

/// Runs short work that may wait for the disk on the calling thread; other tasks of
/// that thread move to another one meanwhile.
pub fn in_place<T>(work: impl FnOnce() -> T) -> T {
    #[cfg(feature = "testing")]
    if entropy::simulated::is_on() {
        return work();
    }
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        // There is no other thread.
        _ => work(),
    }
}

/// Throttle of long blocking work: it takes half of a core or of the disk at most, in short turns.
///
/// The tempting alternative, a thread of low priority, does nothing for the disk, never ends on
/// a busy machine, and holds up those who wait for its locks.
pub struct Throttle {
    working_since: Instant,
}

impl Throttle {
    /// Shortest turn: less than a request takes, more than a sleep costs.
    const MIN_SLICE: Duration = Duration::from_micros(500);
    const CYCLE: DutyCycle = DutyCycle::new(1.0, Duration::from_millis(10));

    pub fn start() -> Self {
        let working_since = Instant::now();
        Self { working_since }
    }

    /// Sleeps for as long as was worked, if a turn is over.
    pub fn rest(&mut self) {
        #[cfg(feature = "testing")]
        if entropy::simulated::is_on() {
            return;
        }
        let worked = self.working_since.elapsed();
        if worked >= Self::MIN_SLICE {
            thread::sleep(Self::CYCLE.pause(worked));
            self.working_since = Instant::now();
        }
    }
}

/// Value that is dropped on a thread of its own, since that may take long: a
/// database, for example, which is closed and removed.
pub struct BackgroundDrop<T: Send + 'static>(Option<T>);

impl<T: Send + 'static> BackgroundDrop<T> {
    pub fn new(value: T) -> Self {
        Self(Some(value))
    }

    pub fn into_inner(mut self) -> T {
        self.0.take().expect("taken by the last who has it")
    }
}

impl<T: Send + 'static> Deref for BackgroundDrop<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_ref().expect("taken by the last who has it")
    }
}

impl<T: Send + 'static> DerefMut for BackgroundDrop<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.0.as_mut().expect("taken by the last who has it")
    }
}

impl<T: Send + 'static> Drop for BackgroundDrop<T> {
    fn drop(&mut self) {
        let Some(value) = self.0.take() else { return };
        #[cfg(feature = "testing")]
        if entropy::simulated::is_on() {
            return drop(value);
        }
        let thread = thread::Builder::new().name("weir-aside".into());
        // Where no thread can be had it is dropped here, with the closure.
        let _ = thread.spawn(move || drop(value));
    }
}
