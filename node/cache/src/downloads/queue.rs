//! Limits the downloads of a node, and lets equal requests share one.

use std::{hash::Hash, sync::Arc, time::Duration};

use tokio::{sync::Semaphore, time::timeout};
use weir_core::task::spawn;

use crate::single_flight::{SingleFlight, wait_for};

/// Maximum number of concurrent downloads. Each has a connection, a temporary file and about 1 MiB
/// of buffers.
const MAX_RUNNING: usize = 32;

/// Maximum number of downloads that wait for a permit.
const MAX_WAITING: usize = 256;

/// Maximum time that a download waits for a permit. This is half of Bazel's default deadline.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("this node is at its limit of {MAX_RUNNING} downloads; retry later, or on another node")]
pub struct Busy;

/// The running and waiting downloads, by key.
pub(super) struct Queue<K, T> {
    flights: SingleFlight<Arc<K>, Option<T>>,
    permits: Arc<Semaphore>,
}

impl<K, T> Default for Queue<K, T> {
    fn default() -> Self {
        Self {
            flights: SingleFlight::default(),
            permits: Arc::new(Semaphore::new(MAX_RUNNING)),
        }
    }
}

impl<K, T> Queue<K, T>
where
    K: Hash + Eq + Send + Sync + 'static,
    T: Clone + Send + Sync + 'static,
{
    /// Waits for the work with this key, and starts it if necessary. Dropping the future does not
    /// stop the work.
    pub(super) async fn join<F>(&self, key: K, work: impl FnOnce(Arc<K>) -> F) -> Result<T, Busy>
    where
        F: Future<Output = T> + Send + 'static,
    {
        let key = Arc::new(key);
        let (mut flight, leader) = self.flights.join_or_lead(Arc::clone(&key), None);
        if let Some(leader) = leader {
            if self.flights.len() > MAX_RUNNING + MAX_WAITING {
                return Err(Busy);
            }
            let work = work(key);
            let permits = Arc::clone(&self.permits);
            spawn(async move {
                if let Ok(_permit) = timeout(QUEUE_TIMEOUT, permits.acquire()).await {
                    leader.finish(Some(work.await));
                }
            });
        }
        wait_for(&mut flight, Option::clone).await.ok_or(Busy)
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures::FutureExt;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test]
    async fn equal_keys_share_work_that_outlives_its_first_caller() {
        let queue = Queue::default();
        assert_eq!(queue.join("a", |_| ready(1)).now_or_never(), None);
        assert_eq!(queue.join("a", |_| ready(2)).await, Ok(1));
        assert_eq!(queue.join("a", |_| ready(3)).await, Ok(3));
    }

    #[tokio::test(start_paused = true)]
    async fn the_queue_and_the_wait_are_bounded() {
        let (queue, start) = (Queue::<usize, ()>::default(), Instant::now());
        for key in 0..MAX_RUNNING + MAX_WAITING {
            assert_eq!(queue.join(key, |_| pending()).now_or_never(), None);
        }
        let one_more = queue.join(usize::MAX, |_| pending());
        assert_eq!(one_more.now_or_never(), Some(Err(Busy)));
        assert_eq!(queue.join(MAX_RUNNING, |_| pending()).await, Err(Busy));
        assert_eq!(start.elapsed().as_secs(), QUEUE_TIMEOUT.as_secs());
        tokio::time::sleep(QUEUE_TIMEOUT).await;
        assert_eq!(queue.flights.len(), MAX_RUNNING);
    }
}
