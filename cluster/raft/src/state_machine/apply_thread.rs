//! The dedicated thread on which a state machine applies entries.
//!
//! Tokio's blocking pool would run each batch on any of up to hundreds of threads. Both sled and
//! the allocator hold freed memory per thread until that thread runs again, so large batches would
//! leave megabytes behind on every one of them.

use std::io;

use tokio::{
    runtime::{Builder, Handle, Runtime, RuntimeFlavor},
    task::JoinError,
};
use weir_core::blocking;

/// A blocking pool with a single thread. The option is only `None` during drop.
pub(super) struct ApplyThread(Option<Runtime>);

impl ApplyThread {
    pub(super) fn new() -> io::Result<Self> {
        let pool = Builder::new_current_thread()
            .max_blocking_threads(1)
            .thread_name("weir-apply")
            .build()?;
        Ok(Self(Some(pool)))
    }

    /// Like [`blocking::run`], but runs `work` on the dedicated thread.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        match (&self.0, Handle::current().runtime_flavor()) {
            (Some(pool), RuntimeFlavor::MultiThread) => pool.spawn_blocking(work).await,
            // A single-threaded runtime may have a paused clock, which only waits for that
            // runtime's pool.
            _ => blocking::run(work).await,
        }
    }
}

impl Drop for ApplyThread {
    /// Shuts down in the background, because dropping a runtime normally waits for its threads,
    /// which async code must not do.
    fn drop(&mut self) {
        if let Some(pool) = self.0.take() {
            pool.shutdown_background();
        }
    }
}
