//! A bounded queue of background copies, with one job per key.
//!
//! Nothing is persisted. If a job is rejected, fails or is lost in a restart, the next lookup
//! misses again and submits a new one.

use std::{hash::Hash, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use tokio::{sync::Semaphore, time::sleep};
use tokio_util::sync::CancellationToken;
use weir_core::task::spawn;
use weir_listener::config::ApiConfig;

use super::{copy_error::CopyError, single_flight::SingleFlight};

/// Maximum number of jobs of one queue that run concurrently.
const MAX_RUNNING_JOBS: usize = 4;

/// Number of queues that share the memory budget for jobs: one each for mirrored refs, mirrored
/// results and archived refs.
const QUEUES: u64 = 3;

/// Memory that a job takes in addition to its key and value, mostly for its task.
const JOB_BYTES: usize = 1 << 10;

/// Pauses before the retries of a job that failed.
const BACKOFF: [Duration; 3] = [
    Duration::from_secs(1),
    Duration::from_secs(5),
    Duration::from_secs(25),
];

/// A queue of background jobs. Each job has a value that lookups can read until the job ends.
/// Dropping the queue cancels its jobs.
pub(super) struct Jobs<K, V> {
    /// Each job's value, and a flag that is `true` while the job pauses after a failed attempt.
    flights: SingleFlight<K, (V, bool)>,
    capacity_bytes: usize,
    free_bytes: Arc<Semaphore>,
    running: Arc<Semaphore>,
    cancel: CancellationToken,
}

/// A background job, as it is submitted to the queue.
pub(super) struct Job<V> {
    /// Description of what is copied, for logs.
    pub(super) subject: String,
    pub(super) value: V,
    /// Memory that the job's key and value take.
    pub(super) bytes: usize,
    /// Future that completes when the job may start.
    pub(super) delay: BoxFuture<'static, ()>,
    /// Function that makes one attempt at the job.
    pub(super) attempt: Box<dyn Fn() -> BoxFuture<'static, Result<(), CopyError>> + Send + Sync>,
}

impl<K, V> Jobs<K, V>
where
    K: Hash + Eq + Clone + Send + 'static,
    V: Clone + Send + Sync + 'static,
{
    pub(super) fn new(config: &ApiConfig) -> Self {
        let capacity_bytes = (config.memory_shares().jobs / QUEUES) as usize;
        Self {
            flights: SingleFlight::default(),
            capacity_bytes,
            free_bytes: Arc::new(Semaphore::new(capacity_bytes)),
            running: Arc::new(Semaphore::new(MAX_RUNNING_JOBS)),
            cancel: CancellationToken::new(),
        }
    }

    /// Returns the value of the job with this key, if the job has not ended.
    pub(super) fn pending(&self, key: &K) -> Option<V> {
        Some(self.flights.join(key)?.borrow().0.clone())
    }

    /// Waits until the job with this key, if any, has ended or an attempt of it has failed.
    pub(super) async fn attempted(&self, key: &K) {
        if let Some(mut flight) = self.flights.join(key) {
            let _ = flight.wait_for(|(_, is_pausing)| *is_pausing).await;
        }
    }

    /// Queues a job, unless a job with this key already exists or the queue is full.
    pub(super) fn submit(&self, key: K, job: Job<V>) {
        let Job {
            subject,
            value,
            bytes,
            delay,
            attempt,
        } = job;
        let bytes = (JOB_BYTES + bytes).min(self.capacity_bytes) as u32;
        let Ok(memory) = Arc::clone(&self.free_bytes).try_acquire_many_owned(bytes) else {
            tracing::debug!(subject, "the queue of background copies is full");
            return;
        };
        let (_, Some(leader)) = self.flights.join_or_lead(key, (value, false)) else {
            return;
        };
        let running = Arc::clone(&self.running);
        let work = async move {
            let _memory = memory;
            delay.await;
            let mut backoff = BACKOFF.into_iter();
            loop {
                let permit = running.acquire().await;
                let Err(error) = attempt().await else { return };
                drop(permit);
                match (&error, backoff.next()) {
                    (CopyError::Transient(_), Some(pause)) => {
                        leader.send_modify(|(_, is_pausing)| *is_pausing = true);
                        sleep(pause).await;
                        leader.send_modify(|(_, is_pausing)| *is_pausing = false);
                    }
                    _ => {
                        let error = error.to_string();
                        return tracing::warn!(subject, error, "a background copy failed");
                    }
                }
            }
        };
        spawn(self.cancel.clone().run_until_cancelled_owned(work));
    }
}

impl<K, V> Drop for Jobs<K, V> {
    fn drop(&mut self) {
        self.cancel.cancel();
    }
}
