//! Queue of jobs for the appender, in order of arrival.

use std::{collections::VecDeque, sync::Arc};

use parking_lot::{Condvar, Mutex};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use weir_core::Error;

use crate::{
    error::closed,
    layout::{Location, record::NewRecord, segment::GROUP_BYTES},
    volume::Reservation,
};

/// Maximum number of queued jobs with new blobs. Further writers wait for a permit. A group of this
/// many is far more than is needed to amortize a sync.
const QUEUE_LEN: usize = 1024;

/// Maximum size in bytes of a group that has several jobs, so that one group can be written while
/// others are synced.
const WRITE_BYTES: u64 = GROUP_BYTES / 4;

/// A job for the appender thread.
pub(crate) enum Job {
    /// Appends new blobs, with one response for all of them.
    Put {
        records: Vec<NewRecord>,
        reservation: Reservation,
        /// The part of the reservation that durable records have used, in bytes.
        stored_bytes: u64,
        response: oneshot::Sender<Result<(), Error>>,
        /// The permit that counts this job towards the queue's length limit.
        permit: OwnedSemaphorePermit,
    },
    /// Requests the position up to which all records are durable and in the index.
    DurablePosition {
        response: oneshot::Sender<Result<Location, Error>>,
    },
    /// Seals the active segment. The response is the number of the next segment.
    Seal {
        /// `true` if the caller reserves that number for a segment that it writes itself.
        takes_number: bool,
        response: oneshot::Sender<Result<u32, Error>>,
    },
}

/// The queue of jobs for the appender thread.
pub(crate) struct Queue {
    // A blocking mutex, held only to push or take jobs and never across an await.
    waiting: Mutex<Waiting>,
    arrived: Condvar,
    permits: Arc<Semaphore>,
}

#[derive(Default)]
struct Waiting {
    jobs: VecDeque<Job>,
    stopped: bool,
}

impl Queue {
    pub(crate) fn new() -> Self {
        Self {
            waiting: Mutex::default(),
            arrived: Condvar::new(),
            permits: Arc::new(Semaphore::new(QUEUE_LEN)),
        }
    }

    /// Waits until the queue has space for one more job.
    pub(crate) async fn permit(&self) -> Result<OwnedSemaphorePermit, Error> {
        let permit = self.permits.clone().acquire_owned().await;
        permit.map_err(|_| closed())
    }

    /// Queues new records, and returns when they are durable and in the index.
    pub(crate) async fn put(
        &self,
        records: Vec<NewRecord>,
        reservation: Reservation,
        permit: OwnedSemaphorePermit,
    ) -> Result<(), Error> {
        let (response, receiver) = oneshot::channel();
        self.push(Job::Put {
            records,
            reservation,
            stored_bytes: 0,
            response,
            permit,
        });
        receiver.await.map_err(|_| closed())?
    }

    /// Returns the position before which all records are durable and in the index. Blocks.
    pub(crate) fn durable_position(&self) -> Result<Location, Error> {
        self.submit(|response| Job::DurablePosition { response })
    }

    /// Seals the active segment and returns the number of the next one. Blocks.
    pub(crate) fn seal(&self) -> Result<u32, Error> {
        let takes_number = false;
        self.submit(|response| Job::Seal {
            takes_number,
            response,
        })
    }

    /// Reserves a number for a segment that the caller writes itself. Seals the active segment,
    /// since only the newest segment may grow. Blocks.
    pub(crate) fn take_number(&self) -> Result<u32, Error> {
        let takes_number = true;
        self.submit(|response| Job::Seal {
            takes_number,
            response,
        })
    }

    fn submit<T>(
        &self,
        job: impl FnOnce(oneshot::Sender<Result<T, Error>>) -> Job,
    ) -> Result<T, Error> {
        let (reply, replied) = oneshot::channel();
        self.push(job(reply));
        replied.blocking_recv().map_err(|_| closed())?
    }

    /// Queues a job. If the appender has stopped, the job's sender is dropped.
    fn push(&self, job: Job) {
        let mut waiting = self.waiting.lock();
        if !waiting.stopped {
            waiting.jobs.push_back(job);
            self.arrived.notify_one();
        }
    }

    /// Stops the appender. If `drain` is set, it finishes the queued jobs first.
    pub(crate) fn stop(&self, drain: bool) {
        let mut waiting = self.waiting.lock();
        waiting.stopped = true;
        if !drain {
            waiting.jobs.clear();
        }
        self.permits.close();
        self.arrived.notify_one();
    }

    /// Waits for jobs, and returns the next group in order of arrival. Returns `None` once the
    /// queue is stopped and empty.
    pub(crate) fn take(&self) -> Option<Vec<Job>> {
        let mut waiting = self.waiting.lock();
        while waiting.jobs.is_empty() {
            if waiting.stopped {
                return None;
            }
            self.arrived.wait(&mut waiting);
        }
        let mut group = Vec::new();
        let mut bytes = 0;
        while let Some(job) = waiting.jobs.front() {
            bytes += job.bytes();
            if !group.is_empty() && bytes > WRITE_BYTES {
                break;
            }
            group.extend(waiting.jobs.pop_front());
        }
        Some(group)
    }
}

impl Job {
    pub(crate) fn add_stored(&mut self, bytes: u64) {
        if let Self::Put { stored_bytes, .. } = self {
            *stored_bytes += bytes;
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        match self {
            Self::Put { records, .. } => records.iter().map(NewRecord::len).sum(),
            Self::DurablePosition { .. } | Self::Seal { .. } => 0,
        }
    }
}
