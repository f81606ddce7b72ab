//! Runs blocking work of async callers on Tokio's blocking threads, and futures of blocking callers.

use std::sync::Arc;

use futures::TryFutureExt;
use tokio::{sync::Semaphore, task::coop::unconstrained};
use weir_core::{Error, memory, task::spawn_blocking};

use crate::{error::closed, volume::Volume};

/// Maximum number of concurrent disk reads. Together with the limit on writes, this leaves 64 of
/// Tokio's 512 blocking threads to the rest of the node, however long the disk hangs.
const CONCURRENT_READS: usize = 192;

/// Scales a thread count down to the node's memory limit, since each thread costs about a megabyte
/// in the allocator. `full` is the count for a large node.
pub(crate) fn threads(full: usize) -> usize {
    memory::scaled(full).max(8)
}

/// Limits the number of threads that disk reads occupy. Clones share the limit.
#[derive(Clone)]
pub(crate) struct ReadPool {
    volume: Arc<Volume>,
    permits: Arc<Semaphore>,
}

impl ReadPool {
    pub(crate) fn new(volume: Arc<Volume>) -> Self {
        let permits = Arc::new(Semaphore::new(threads(CONCURRENT_READS)));
        Self { volume, permits }
    }

    /// Runs a read on a blocking thread. Reads are still attempted on a stalled volume, since a
    /// frozen file system can be read, but they fail instead of waiting for a permit.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        let permit = match self.permits.clone().try_acquire_owned() {
            Ok(permit) => permit,
            Err(_) => {
                let permit = self.permits.clone().acquire_owned();
                let permit = permit.map_err(|_| closed());
                self.volume.unless_stalled(permit).await?
            }
        };
        blocking(move || {
            let _permit = permit;
            read()
        })
        .await
    }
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
