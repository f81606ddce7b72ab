//! Runs blocking work such as hashing, disk I/O and slow drops on other threads, so that it does
//! not delay requests.
//!
//! In a simulation (see `weir_raft::simulation`) all such work runs inline, so that a run
//! depends only on its seed.

#![expect(clippy::disallowed_methods, reason = "this is the one implementation")]

use std::{
    ops::{Deref, DerefMut},
    sync::LazyLock,
    thread,
    time::{Duration, Instant},
};

use tokio::{
    runtime::{Builder, Handle, Runtime, RuntimeFlavor},
    task::{JoinError, coop::unconstrained},
};

use crate::{task::spawn_blocking, throttle::DutyCycle};

#[cfg(feature = "testing")]
use crate::entropy;

/// Niceness of the compute threads, which gives them a third of the normal share of a contended
/// CPU. A lower priority would starve uploads on a machine that also runs builds.
const COMPUTE_NICENESS: i32 = 5;

/// Runs `work` on Tokio's blocking thread pool. Fails only if the work panics or the runtime shuts
/// down.
pub async fn run<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    #[cfg(feature = "testing")]
    if entropy::simulated::is_on() {
        return Ok(work());
    }
    spawn_blocking(work).await
}

/// Like [`run`], for CPU-bound work on large inputs, such as hashing. It runs on a pool with one
/// thread per core at a lower priority, so that small requests preempt it. The work must not hold a
/// lock.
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
    // A single-threaded runtime may have a paused clock, which only waits for that runtime's own
    // blocking threads.
    if Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread
        && let Some(threads) = &*THREADS
    {
        return threads
            .spawn_blocking(Box::new(work) as Box<dyn FnOnce() -> T + Send>)
            .await;
    }
    run(work).await
}

/// Runs short work that may block on the disk on the calling thread. The thread's other tasks move
/// to another thread in the meantime.
pub fn in_place<T>(work: impl FnOnce() -> T) -> T {
    #[cfg(feature = "testing")]
    if entropy::simulated::is_on() {
        return work();
    }
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        // There is no other thread to move tasks to.
        _ => work(),
    }
}

/// Runs a future to completion on the current thread, which may be inside a Tokio task.
///
/// Once a task has used up its cooperative budget, every lock and channel returns `Pending` until
/// the task yields. Blocking at that point would hang forever, so the budget is disabled.
pub fn block_on<F: Future>(future: F) -> F::Output {
    futures::executor::block_on(unconstrained(future))
}

/// Limits long blocking work to half of a core or of the disk's time, by alternating short slices
/// of work with pauses.
///
/// A low-priority thread would not work: it does not limit disk use, never finishes on a busy
/// machine, and blocks other threads that wait for its locks.
pub struct Throttle {
    working_since: Instant,
}

impl Throttle {
    /// Minimum duration of a work slice. It is shorter than a request, and longer than the overhead
    /// of a sleep.
    const MIN_SLICE: Duration = Duration::from_micros(500);
    const CYCLE: DutyCycle = DutyCycle::new(1.0, Duration::from_millis(10));

    pub fn start() -> Self {
        let working_since = Instant::now();
        Self { working_since }
    }

    /// Sleeps for as long as the current work slice has lasted, once it has reached `MIN_SLICE`.
    pub fn pause(&mut self) {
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

/// A wrapper that drops its value on a separate thread. Use it for values that are slow to drop,
/// such as a database that must be closed and deleted.
pub struct BackgroundDrop<T: Send + 'static>(Option<T>);

impl<T: Send + 'static> BackgroundDrop<T> {
    pub fn new(value: T) -> Self {
        Self(Some(value))
    }

    pub fn into_inner(mut self) -> T {
        self.0
            .take()
            .expect("the value is present until `self` is consumed")
    }
}

impl<T: Send + 'static> Deref for BackgroundDrop<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0
            .as_ref()
            .expect("the value is present until `self` is consumed")
    }
}

impl<T: Send + 'static> DerefMut for BackgroundDrop<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.0
            .as_mut()
            .expect("the value is present until `self` is consumed")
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
        // If no thread can be spawned, the value is dropped here along with the closure.
        let _ = thread.spawn(move || drop(value));
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        sync::Semaphore,
        task::coop::{consume_budget, has_budget_remaining},
    };

    #[tokio::test]
    async fn a_task_that_has_used_up_its_budget_does_not_hang() {
        while has_budget_remaining() {
            consume_budget().await;
        }
        assert!(super::block_on(Semaphore::new(1).acquire()).is_ok());
    }
}
