//! Threads that compress responses.
//!
//! Compression is optional: when all threads are busy, bytes are sent uncompressed. A node under
//! load thus spends bandwidth instead of making clients queue for its processors.

use std::{num::NonZero, sync::Arc, thread::available_parallelism, time::Duration};

use tokio::{sync::Semaphore, time::timeout};
use weir_core::task::spawn_blocking;

/// Maximum time to wait for a compression thread. It is about the time to compress 1 MiB with gzip,
/// so that a short burst is still compressed.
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

    /// Runs `work` on a blocking thread. Returns `None` if no thread becomes free in time.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let permit = timeout(WAIT_TIMEOUT, Arc::clone(&self.0).acquire_owned()).await;
        let permit = permit.ok()?.ok()?;
        let done = spawn_blocking(move || {
            // The thread holds the permit, because it keeps running if the call is cancelled.
            let _permit = permit;
            work()
        });
        done.await.ok()
    }
}
