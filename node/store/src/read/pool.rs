//! Schedules disk reads on blocking threads.
//!
//! Reads wait here and not in the device's queue, which Raft's syncs share with them. A read that
//! waits here costs nothing if its caller gives up, and a read of another kind can overtake it.
//!
//! The threads take reads from a queue. With a semaphore instead, a permit could go to a download
//! whose client has stopped reading, and a few such clients would block all others.

use std::{collections::BTreeMap, sync::Arc, thread, time::Duration};

use parking_lot::Mutex;
use tokio::{sync::oneshot, time::timeout};
use weir_core::{Error, progress, task::spawn_blocking, throttle::DutyCycle};

use crate::{blocking::threads, error::closed, volume::Volume};

/// Number of concurrent reads in each of the two lanes for clients. This many saturate a volume
/// with 8,000 IOPS and a latency of 2 ms, and delay a sync on a spinning disk by about 0.1 s.
const CLIENT_READS: usize = 16;

/// Reads also decompress, so a machine with more cores gets one per core, up to this number.
const MAX_CLIENT_READS: usize = 64;

/// Number of concurrent background reads. Most are long, so a few keep a device busy.
const BACKGROUND_READS: usize = 4;

/// Maximum size of a request in the lane for small reads.
const SMALL_READ_BYTES: u64 = 64 << 10;

/// The pause after a background read while clients are reading too. It leaves less than one
/// background read in the device's queue on average.
const BESIDE_CLIENTS: DutyCycle = DutyCycle::new(4.0, Duration::from_secs(1));

/// Interval at which a waiting read checks whether its queue has moved.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(40);

/// The queue in which a read waits. Each has its own threads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lane {
    /// Single small blobs, such as action results and manifests, which lookups need.
    Small,
    Bulk,
    /// Reads that no build is waiting for, such as those of repair.
    Background,
}

impl Lane {
    /// Returns the lane for reading one blob of `size` bytes.
    pub(crate) fn of_blob(size: u64) -> Self {
        if size <= SMALL_READ_BYTES {
            Self::Small
        } else {
            Self::Bulk
        }
    }
}

/// Limits the number of concurrent disk reads. Clones share the limits.
#[derive(Clone)]
pub(crate) struct ReadPool {
    volume: Arc<Volume>,
    // Blocking mutexes, held only to add or take a read.
    queues: [Arc<Mutex<Queue>>; 3],
}

type Job = Box<dyn FnOnce() + Send>;

struct Queue {
    max_threads: usize,
    busy_threads: usize,
    /// The reads that wait for a thread, by ticket. A caller that gives up removes its read.
    waiting: BTreeMap<u64, Job>,
    next_ticket: u64,
    finished_reads: u64,
}

/// The place of a read in its queue. Dropping it cancels the read, unless that has started.
struct Ticket<'a> {
    queue: &'a Mutex<Queue>,
    number: u64,
}

impl ReadPool {
    pub(crate) fn new(volume: Arc<Volume>) -> Self {
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let for_clients = cores.max(CLIENT_READS).min(threads(MAX_CLIENT_READS));
        let queues = [for_clients, for_clients, BACKGROUND_READS].map(|max_threads| {
            Arc::new(Mutex::new(Queue {
                max_threads,
                busy_threads: 0,
                waiting: BTreeMap::new(),
                next_ticket: 0,
                finished_reads: 0,
            }))
        });
        Self { volume, queues }
    }

    /// Queues `read` at once, and returns a future of its result. While the read waits for a
    /// thread, the future reports progress as long as earlier reads finish.
    ///
    /// Reads are still attempted on a stalled volume, since a frozen file system can be read, but
    /// they fail instead of waiting in a queue that does not move.
    pub(crate) fn run<T: Send + 'static>(
        &self,
        lane: Lane,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = Result<T, Error>> {
        let (sender, mut receiver) = oneshot::channel();
        let ticket = self.submit(lane, Box::new(move || _ = sender.send(read())));
        async move {
            let finished_reads = || ticket.as_ref()?.finished_reads();
            let output = loop {
                let Some(before) = finished_reads() else {
                    break receiver.await;
                };
                if let Ok(output) = timeout(PROGRESS_INTERVAL, &mut receiver).await {
                    break output;
                } else if finished_reads() != Some(before) {
                    progress::report();
                } else if let Some(reason) = self.volume.stalled() {
                    return Err(Error::Fenced(reason));
                }
            };
            progress::report();
            output.map_err(|_| closed())
        }
    }

    /// Starts a job on a new thread if the lane has one free, and otherwise queues it.
    fn submit(&self, lane: Lane, job: Job) -> Option<Ticket<'_>> {
        let queue = &self.queues[lane as usize];
        let mut locked = queue.lock();
        if locked.busy_threads == locked.max_threads {
            let number = locked.next_ticket;
            locked.next_ticket += 1;
            locked.waiting.insert(number, job);
            return Some(Ticket { queue, number });
        }
        locked.busy_threads += 1;
        drop(locked);
        let queue = queue.clone();
        spawn_blocking(move || {
            let mut next = Some(job);
            while let Some(job) = next {
                job();
                next = queue.lock().finish_read();
            }
        });
        None
    }

    /// Returns the number of reads that could start in `lane` without waiting.
    pub(crate) fn free_threads(&self, lane: Lane) -> usize {
        let queue = self.queues[lane as usize].lock();
        queue.max_threads - queue.busy_threads
    }

    /// Returns `true` if no lane is reading.
    pub(crate) fn is_idle(&self) -> bool {
        self.queues
            .iter()
            .all(|mutex| mutex.lock().busy_threads == 0)
    }

    /// Pauses a background read that has used the disk for `used`, if a client is reading. Blocks.
    pub(super) fn yield_to_clients(&self, used: Duration) {
        let is_in_use = |lane: Lane| self.queues[lane as usize].lock().busy_threads > 0;
        if is_in_use(Lane::Small) || is_in_use(Lane::Bulk) {
            thread::sleep(BESIDE_CLIENTS.pause(used));
        }
    }
}

impl Queue {
    /// Returns the next job for a thread that has finished one, or else releases the thread.
    fn finish_read(&mut self) -> Option<Job> {
        self.finished_reads += 1;
        let next = self.waiting.pop_first();
        self.busy_threads -= usize::from(next.is_none());
        next.map(|(_, job)| job)
    }
}

impl Ticket<'_> {
    /// Returns the number of reads that the lane has finished, or `None` once this one has started.
    fn finished_reads(&self) -> Option<u64> {
        let queue = self.queue.lock();
        queue
            .waiting
            .contains_key(&self.number)
            .then_some(queue.finished_reads)
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        // The job may close a file, so it is dropped after the lock is released.
        let _job = self.queue.lock().waiting.remove(&self.number);
    }
}
