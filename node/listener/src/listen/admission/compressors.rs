//! Threads that compress responses.
//!
//! A client that has asked for compression waits for its turn, because its link is probably slower
//! than the queue. Compression that a client merely accepts is left out when all threads are busy.

use std::{num::NonZero, sync::Arc, thread::available_parallelism, time::Duration};

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};
use weir_core::task::spawn_blocking;

/// Maximum time that optional work waits for a thread. It is about the time to compress 1 MiB with
/// gzip, so that a short burst is still compressed.
const WAIT_TIMEOUT: Duration = Duration::from_millis(10);

/// Limits concurrent compression to one thread per core. Clones share the limit.
#[derive(Clone)]
pub struct Compressors(Arc<Semaphore>);

impl Default for Compressors {
    fn default() -> Self {
        Self::new(available_parallelism().map_or(1, NonZero::get))
    }
}

impl Compressors {
    pub fn new(threads: usize) -> Self {
        Self(Arc::new(Semaphore::new(threads)))
    }

    pub(super) fn on_half_the_cores() -> Self {
        Self::new(Self::default().0.available_permits().div_ceil(2))
    }

    /// Runs `work` on a blocking thread, once one is free. Returns `None` if the node is stopping.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        run_with(Arc::clone(&self.0).acquire_owned().await.ok()?, work).await
    }

    /// Runs `work` like [`Self::run`], but returns `None` if no thread becomes free at once.
    pub async fn run_unless_busy<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let permit = timeout(WAIT_TIMEOUT, Arc::clone(&self.0).acquire_owned()).await;
        run_with(permit.ok()?.ok()?, work).await
    }
}

async fn run_with<T: Send + 'static>(
    permit: OwnedSemaphorePermit,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let done = spawn_blocking(move || {
        // The thread holds the permit, because it keeps running if the call is cancelled.
        let _permit = permit;
        work()
    });
    done.await.ok()
}
