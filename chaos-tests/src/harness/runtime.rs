//! Tokio runtimes of a single thread. Their sockets are made on that thread, and so in
//! its network namespace, which a thread has from the one that starts it.

use std::thread::{self, JoinHandle};

use anyhow::Result;
use tokio::runtime::{Builder, Runtime};

/// A runtime for the calling thread.
pub fn single_threaded() -> Result<Runtime> {
    Ok(Builder::new_current_thread().enable_all().build()?)
}

/// Runs a future on a thread of its own; the handle has its output.
pub fn spawn<F>(
    name: &str,
    make: impl FnOnce() -> F + Send + 'static,
) -> Result<JoinHandle<F::Output>>
where
    F: Future,
    F::Output: Send + 'static,
{
    let runtime = single_threaded()?;
    let thread = thread::Builder::new().name(name.into());
    Ok(thread.spawn(move || runtime.block_on(async { make().await }))?)
}
