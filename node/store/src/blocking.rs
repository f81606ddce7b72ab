//! Runs blocking work of async callers on Tokio's blocking threads, and futures of blocking callers.

use tokio::task::coop::unconstrained;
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

/// Runs a future to completion on the current thread, which may be inside a Tokio task.
///
/// Once a task has used up its cooperative budget, every semaphore and channel returns `Pending`
/// until the task yields. Blocking at that point would hang forever, so the budget is disabled.
pub(crate) fn block_on<F: Future>(future: F) -> F::Output {
    futures::executor::block_on(unconstrained(future))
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
