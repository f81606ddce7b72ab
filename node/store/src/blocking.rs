//! Runs blocking work of async callers on Tokio's blocking threads.

use weir_core::{Error, memory, task::spawn_blocking};

/// Scales a thread count down to the node's memory limit, since each thread costs about a megabyte
/// in the allocator. `full` is the count for a large node.
pub(crate) fn threads(full: usize) -> usize {
    memory::scaled(full).max(8)
}

/// Runs `work` on a blocking thread, with no limit on concurrency.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Error> {
    spawn_blocking(work)
        .await
        .map_err(|error| Error::Internal(format!("read: {error}")))
}
