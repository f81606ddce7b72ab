//! The second half of a group commit: syncs what the appender has written, adds it to the index,
//! and responds.
//!
//! Nothing is visible before it is durable, so "present" never means "will be lost". For large
//! groups this runs on a thread of its own, so that the disk is busy while the next group is copied
//! into the page cache. One sync covers all groups that have been written by then.

use std::{
    collections::{HashSet, VecDeque},
    sync::{Arc, mpsc},
    time::Instant,
};

use weir_core::{Digest, Error, disk::DiskFile};

use super::speed::WriteSpeed;
use crate::{
    clock::Clock,
    config::Durability,
    index::Index,
    layout::{Extent, segment::GROUP_BYTES},
    lease_state::{LeaseState, Renewal, Source},
    leases::Leases,
    segments::{Segment, queue::Job},
    statistics::Statistics,
    volume::Volume,
};

/// The segment that is being appended to, with its file. The file stays open, because only the
/// descriptor that wrote the data is certain to report a writeback error.
#[derive(Clone)]
pub(super) struct ActiveSegment {
    pub(super) segment: Arc<Segment>,
    pub(super) file: Arc<dyn DiskFile>,
}

/// Adjacent records that are written but not yet durable.
pub(super) struct Written {
    pub(super) active: ActiveSegment,
    pub(super) records: Vec<WrittenRecord>,
    pub(super) end: u64,
}

pub(super) struct WrittenRecord {
    pub(super) digest: Digest,
    pub(super) extent: Extent,
    pub(super) lease_state: LeaseState,
    /// The index of the record's job in the group.
    pub(super) job: usize,
}

/// Jobs that succeed or fail together.
pub(super) struct Group {
    pub(super) jobs: Vec<Job>,
    /// The records that are still to be synced.
    pub(super) written: Result<Option<Written>, Error>,
    /// The lease renewals of the blobs that are already stored.
    pub(super) renewed: Vec<Renewal>,
    /// The blobs that occur more than once in the group. Each source may extend the lease.
    pub(super) repeated: Vec<(Digest, Source)>,
}

/// Syncs written records, adds them to the index, and responds to their jobs. See the
/// [module](self).
#[derive(Clone)]
pub(crate) struct Committer {
    pub(crate) durability: Durability,
    pub(crate) volume: Arc<Volume>,
    pub(crate) clock: Arc<Clock>,
    pub(crate) index: Arc<Index>,
    pub(crate) statistics: Arc<Statistics>,
    pub(crate) leases: Arc<Leases>,
    pub(crate) speed: Arc<WriteSpeed>,
}

impl Committer {
    /// Returns the main loop of the committer thread, and the queue that feeds it.
    pub(crate) fn pipeline(&self) -> (impl FnOnce() + Send + use<>, Pipeline) {
        let (groups, queue) = mpsc::channel();
        let (report, done) = mpsc::channel();
        let this = self.clone();
        let run = move || {
            while let Ok(first) = queue.recv() {
                let mut groups: Vec<Group> = [first].into_iter().chain(queue.try_iter()).collect();
                // All pending groups are in the same segment, so one sync covers them.
                let written = groups
                    .iter()
                    .rev()
                    .find_map(|group| group.written.as_ref().ok()?.as_ref());
                let synced = written.map_or(Ok(()), |written| this.sync(written));
                for group in groups.drain(..) {
                    // `finish` responds to all jobs, because a pipelined group contains only puts.
                    let _ = this.finish(group, synced.clone());
                    let _ = report.send(());
                }
            }
        };
        let unsynced = VecDeque::new();
        (
            run,
            Pipeline {
                groups,
                done,
                unsynced,
            },
        )
    }

    /// Commits a group on the current thread. Returns its outcome, and the jobs that have no
    /// records and still need a response.
    pub(super) fn commit(&self, group: Group) -> (Result<(), Error>, Vec<Job>) {
        let synced = match &group.written {
            Ok(Some(written)) => self.sync(written),
            _ => Ok(()),
        };
        self.finish(group, synced)
    }

    pub(super) fn sync(&self, Written { active, end, .. }: &Written) -> Result<(), Error> {
        // After a failed sync the next would succeed, although the pages are lost.
        if let Some(reason) = self.volume.fenced() {
            return Err(Error::Fenced(reason.to_owned()));
        }
        if self.durability == Durability::Fsync {
            let started = Instant::now();
            let synced = active.file.sync();
            self.speed
                .record(end.saturating_sub(active.segment.end()), started.elapsed());
            synced.map_err(|error| self.volume.fence("cannot sync a segment", &error))?;
        }
        Ok(())
    }

    /// Adds durable records to the index. Calls `stored` with the job index and the length of each
    /// newly stored record.
    pub(super) fn publish(&self, written: Written, mut stored: impl FnMut(usize, u64)) {
        let mut last_end = 0;
        let mut bytes = 0;
        for record in written.records {
            let len = record.extent.stored_len();
            bytes += len;
            self.index
                .put_small(record.digest, record.extent, record.lease_state);
            last_end = last_end.max(record.lease_state.lease_end);
            stored(record.job, len);
        }
        written.active.segment.set_end(written.end);
        let now = self.clock.now();
        self.leases.wrote(now, last_end);
        self.statistics.add_written(now, bytes);
    }

    fn finish(&self, group: Group, synced: Result<(), Error>) -> (Result<(), Error>, Vec<Job>) {
        let Group {
            mut jobs,
            written,
            mut renewed,
            repeated,
        } = group;
        let outcome = synced.and(written).and_then(|written| {
            if let Some(written) = written {
                self.publish(written, |job, bytes| jobs[job].add_stored(bytes));
            }
            let now = self.clock.now();
            for (digest, source) in repeated {
                renewed.extend(self.index.renew(&digest, source, now).renewal());
            }
            self.leases.persist_blocking(&renewed)
        });
        let mut others = Vec::new();
        for job in jobs {
            // The submitter may have been cancelled.
            match job {
                Job::Put {
                    response,
                    mut reservation,
                    stored_bytes,
                    permit,
                    ..
                } => {
                    reservation.commit(stored_bytes);
                    // Release these before responding, so that the submitter sees the space as
                    // free.
                    drop((reservation, permit));
                    let _ = response.send(outcome.clone());
                }
                other => others.push(other),
            }
        }
        (outcome, others)
    }
}

/// The appender's end of the queue to the committer's thread.
pub(crate) struct Pipeline {
    groups: mpsc::Sender<Group>,
    /// Receives one message for each finished group.
    done: mpsc::Receiver<()>,
    /// The size and the digests of each unfinished group, oldest first.
    unsynced: VecDeque<(u64, HashSet<Digest>)>,
}

impl Pipeline {
    pub(super) fn push(&mut self, group: Group, bytes: u64, blobs: HashSet<Digest>) {
        self.unsynced.push_back((bytes, blobs));
        // If the committer thread has exited, the jobs are dropped and their submitters see a
        // closed store.
        let _ = self.groups.send(group);
    }

    pub(super) fn is_empty(&mut self) -> bool {
        let finished = self.done.try_iter().count();
        self.unsynced.drain(..finished);
        self.unsynced.is_empty()
    }

    /// Waits until these jobs may be written. Recovery expects that a power cut tears at most
    /// [`GROUP_BYTES`], and the index must be up to date about whether each blob is already stored.
    pub(super) fn wait_for_permit(&mut self, jobs: &[Job]) {
        let bytes: u64 = jobs.iter().map(Job::bytes).sum();
        while !self.is_empty() {
            let unsynced: u64 = self.unsynced.iter().map(|(bytes, _)| bytes).sum();
            let is_unsynced = |blob: Digest| {
                self.unsynced
                    .iter()
                    .any(|(_, digests)| digests.contains(&blob))
            };
            let is_independent = |job: &Job| match job {
                Job::Put { records, .. } => {
                    !records.iter().any(|record| is_unsynced(record.digest))
                }
                _ => false,
            };
            if unsynced + bytes <= GROUP_BYTES && jobs.iter().all(is_independent) {
                return;
            }
            self.wait_for_one();
        }
    }

    /// Waits until all groups are finished.
    pub(super) fn drain(&mut self) {
        while !self.unsynced.is_empty() {
            self.wait_for_one();
        }
    }

    fn wait_for_one(&mut self) {
        let _ = self.done.recv();
        self.unsynced.pop_front();
    }
}
