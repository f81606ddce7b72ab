//! The one thread on which a state machine applies entries.
//!
//! Tokio's pool would give each batch to another of up to hundreds of threads. sled and the
//! allocator both hold freed memory for each thread until that thread works again, so large batches
//! would leave megabytes behind on every one of them.

use std::io;

use tokio::{
    runtime::{Builder, Handle, Runtime, RuntimeFlavor},
    task::JoinError,
};
use weir_core::blocking;

/// A pool with a single thread. It is `None` only while it is dropped.
pub(super) struct ApplyThread(Option<Runtime>);

impl ApplyThread {
    pub(super) fn new() -> io::Result<Self> {
        let pool = Builder::new_current_thread()
            .max_blocking_threads(1)
            .thread_name("weir-apply")
            .build()?;
        Ok(Self(Some(pool)))
    }

    /// As [`blocking::run`].
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        match (&self.0, Handle::current().runtime_flavor()) {
            (Some(pool), RuntimeFlavor::MultiThread) => pool.spawn_blocking(work).await,
            // A runtime with one thread may have a paused clock, which waits only for its own pool.
            _ => blocking::run(work).await,
        }
    }
}

impl Drop for ApplyThread {
    /// A runtime that is simply dropped waits for its threads, which async code must not do.
    fn drop(&mut self) {
        if let Some(pool) = self.0.take() {
            pool.shutdown_background();
        }
    }
}
