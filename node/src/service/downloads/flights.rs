//! Limits the downloads of a node, and lets equal requests share one.

use std::{collections::HashMap, hash::Hash, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, watch},
    time::timeout,
};
use weir_cluster::task::spawn;

/// Most downloads at once. Each has a connection, a temporary file and about 1 MiB of buffers.
const RUNNING: usize = 32;

/// Most downloads that wait for their turn.
const WAITING: usize = 256;

/// Longest wait for a turn: half of Bazel's default deadline.
const LONGEST_WAIT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("this node runs {RUNNING} downloads, its limit; try again, or on another node")]
pub(crate) struct Busy;

type Outcome<T> = watch::Receiver<Option<T>>;

/// The work that runs or waits, by key.
pub(super) struct Flights<K, T> {
    outcomes: Mutex<HashMap<Arc<K>, Outcome<T>>>,
    turns: Semaphore,
}

impl<K, T> Default for Flights<K, T> {
    fn default() -> Self {
        Self {
            outcomes: Mutex::default(),
            turns: Semaphore::new(RUNNING),
        }
    }
}

impl<K, T> Flights<K, T>
where
    K: Hash + Eq + Send + Sync + 'static,
    T: Clone + Send + Sync + 'static,
{
    /// Waits for the work with this key, and starts it if necessary. Dropping the future does not
    /// stop the work.
    pub(super) async fn join<F>(
        self: &Arc<Self>,
        key: K,
        work: impl FnOnce(Arc<K>) -> F,
    ) -> Result<T, Busy>
    where
        F: Future<Output = T> + Send + 'static,
    {
        let mut outcome = self.find_or_start(Arc::new(key), work)?;
        let outcome = outcome.wait_for(Option::is_some).await;
        outcome.ok().and_then(|it| it.clone()).ok_or(Busy)
    }

    fn find_or_start<F>(
        self: &Arc<Self>,
        key: Arc<K>,
        work: impl FnOnce(Arc<K>) -> F,
    ) -> Result<Outcome<T>, Busy>
    where
        F: Future<Output = T> + Send + 'static,
    {
        let mut outcomes = self.outcomes.lock();
        if let Some(outcome) = outcomes.get(&key) {
            return Ok(outcome.clone());
        }
        if outcomes.len() >= RUNNING + WAITING {
            return Err(Busy);
        }
        let (sender, outcome) = watch::channel(None);
        outcomes.insert(Arc::clone(&key), outcome.clone());
        drop(outcomes);
        let (work, flights) = (work(Arc::clone(&key)), Arc::clone(self));
        let entry = Entry { flights, key };
        spawn(async move {
            let outcome = match timeout(LONGEST_WAIT, entry.flights.turns.acquire()).await {
                Ok(_turn) => Some(work.await),
                Err(_) => None,
            };
            // First, so that a caller's next request cannot get this outcome again.
            drop(entry);
            sender.send_replace(outcome);
        });
        Ok(outcome)
    }
}

/// Removes a key when its task ends, however it does.
struct Entry<K: Hash + Eq, T> {
    flights: Arc<Flights<K, T>>,
    key: Arc<K>,
}

impl<K: Hash + Eq, T> Drop for Entry<K, T> {
    fn drop(&mut self) {
        self.flights.outcomes.lock().remove(&self.key);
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
        let flights = Arc::new(Flights::default());
        assert_eq!(flights.join("a", |_| ready(1)).now_or_never(), None);
        assert_eq!(flights.join("a", |_| ready(2)).await, Ok(1));
        assert_eq!(flights.join("a", |_| ready(3)).await, Ok(3));
    }

    #[tokio::test(start_paused = true)]
    async fn the_queue_and_the_wait_are_bounded() {
        let (flights, start) = (Arc::new(Flights::<usize, ()>::default()), Instant::now());
        for key in 0..RUNNING + WAITING {
            assert_eq!(flights.join(key, |_| pending()).now_or_never(), None);
        }
        let one_more = flights.join(usize::MAX, |_| pending());
        assert_eq!(one_more.now_or_never(), Some(Err(Busy)));
        assert_eq!(flights.join(RUNNING, |_| pending()).await, Err(Busy));
        assert_eq!(start.elapsed().as_secs(), LONGEST_WAIT.as_secs());
        tokio::time::sleep(LONGEST_WAIT).await;
        assert_eq!(flights.outcomes.lock().len(), RUNNING);
    }
}
