//! Single-threaded Tokio runtimes. Their sockets are created in the network namespace of their
//! thread, which a thread inherits from its parent.

use std::thread::{self, JoinHandle};

use anyhow::Result;
use tokio::runtime::{Builder, Runtime};

/// Returns a runtime for the calling thread.
pub fn single_threaded() -> Result<Runtime> {
    Ok(Builder::new_current_thread().enable_all().build()?)
}

/// Runs a future on a new thread. Joining the thread returns its output.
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
