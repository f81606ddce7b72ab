//! Appender thread: the only writer of the active segment, with group commits.
//!
//! It takes the waiting jobs and writes their records with one call. The
//! [committer](super::committer) does the rest.

use std::{
    collections::HashSet,
    io::{self, IoSlice},
    sync::Arc,
};

use weir_core::{
    Digest, Error,
    disk::{is_shortage, write_zeros},
};

use super::committer::{ActiveSegment, Committer, Group, Pipeline, Written, WrittenRecord};
use crate::{
    clock::Clock,
    config::Durability,
    eviction::candidates::CandidateList,
    headroom::Headroom,
    index::{Index, Touch},
    layout::{Location, contents::Contents, record::NewRecord, segment::SEGMENT_HEADER},
    lease_state::{Renewal, Source},
    maintenance_queue::MaintenanceQueue,
    purged::{self, Purged},
    segments::{
        Segment, Segments,
        queue::{Job, Queue},
    },
    volume::Volume,
};

/// Minimum size of a group that is handed to the committer thread while that thread is idle.
/// Writing a smaller group takes less time than switching threads.
const PIPELINED_BYTES: u64 = 256 << 10;

/// The number of zero bytes written after a small group, which makes the syncs of the following
/// groups faster.
const ZEROS_AHEAD_BYTES: u64 = 256 << 10;

/// Maximum size of a group that is followed by zeros. Larger groups indicate a high write rate, at
/// which the same range should not be written twice.
const SMALL_GROUP_BYTES: u64 = 64 << 10;

/// State of the appender thread.
pub(crate) struct Appender {
    pub(crate) durability: Durability,
    pub(crate) segment_bytes: u64,
    pub(crate) volume: Arc<Volume>,
    pub(crate) clock: Arc<Clock>,
    pub(crate) index: Arc<Index>,
    pub(crate) segments: Arc<Segments>,
    pub(crate) queue: Arc<Queue>,
    pub(crate) purged: Arc<Purged>,
    pub(crate) maintenance: Arc<MaintenanceQueue>,
    pub(crate) candidates: Arc<CandidateList>,
    pub(crate) headroom: Arc<Headroom>,
    pub(crate) committer: Committer,
    pub(crate) pipeline: Pipeline,
    pub(crate) tail: Tail,
}

/// The append position in the newest segment, with the state needed to seal that segment.
#[derive(Default)]
pub(crate) struct Tail {
    active: Option<ActiveSegment>,
    /// The offset at which the written records end, whether or not they are durable.
    end: u64,
    /// The offset up to which zeros were written ahead in the active segment.
    zeroed: u64,
    /// `true` if a failed write may have left bytes after `end` that are not truncated yet.
    has_debris: bool,
    /// Table of contents of the active segment.
    contents: Contents,
}

/// Record that is to be written, and the job that it belongs to.
struct PendingRecord<'a> {
    record: &'a NewRecord,
    job: usize,
}

impl Appender {
    /// Appends until the queue is stopped, then seals the active segment.
    pub(crate) fn run(mut self) {
        while let Some(group) = self.queue.take() {
            self.commit(group);
        }
        // Without a seal, a final checkpoint would count the unused end of the segment as records.
        if let Err(error) = self.seal() {
            self.volume
                .fence("cannot close the store", &io::Error::other(error));
        }
    }

    fn commit(&mut self, mut jobs: Vec<Job>) {
        self.pipeline.wait_for_permit(&jobs);
        let bytes = jobs.iter().map(Job::bytes).sum();
        let plan = plan_group(&jobs, self.clock.now(), &self.index, &self.purged);
        let mut durable = Vec::new();
        let written = self.write_items(&plan.items, &mut durable);
        let GroupPlan {
            blobs,
            renewed,
            repeated,
            ..
        } = plan;
        for (job, bytes) in durable {
            jobs[job].add_stored(bytes);
        }
        let is_pipelined = self.durability == Durability::Fsync
            && jobs.iter().all(|job| matches!(job, Job::Put { .. }))
            && (bytes >= PIPELINED_BYTES || !self.pipeline.is_empty());
        let group = Group {
            jobs,
            written,
            renewed,
            repeated,
        };
        if is_pipelined {
            return self.pipeline.push(group, bytes, blobs);
        }
        let (outcome, others) = self.committer.commit(group);
        for job in others {
            // The submitter may have been cancelled.
            match job {
                Job::DurablePosition { response } => {
                    let _ = response.send(outcome.clone().and_then(|()| self.durable_position()));
                }
                Job::Seal {
                    takes_number,
                    response,
                } => {
                    let sealed = self.seal().and_then(|()| self.volume.check_writable());
                    let _ = response.send(sealed.and_then(|()| {
                        if takes_number {
                            self.take_number()
                        } else {
                            Ok(self.segments.next())
                        }
                    }));
                }
                Job::Put { .. } => {}
            }
        }
    }

    /// Writes records, and returns those in the last segment, which are not synced yet. Records
    /// that fill up an earlier segment are committed here, and their job indices and lengths are
    /// added to `durable`.
    fn write_items(
        &mut self,
        mut items: &[PendingRecord<'_>],
        durable: &mut Vec<(usize, u64)>,
    ) -> Result<Option<Written>, Error> {
        if let Some(reason) = self.volume.fenced() {
            return Err(Error::Fenced(reason.to_owned()));
        }
        while let Some(first) = items.first() {
            let active = self.segment_for(first.record.len())?;
            let mut end = self.tail.end;
            let fitting = (1..).zip(items).take_while(|(records, item)| {
                end += item.record.len();
                self.fits(&active.segment, end, *records)
            });
            let (now, later) = items.split_at(fitting.count());
            let written = self.write(active, now)?;
            if later.is_empty() {
                return Ok(Some(written));
            }
            self.pipeline.drain();
            self.committer.sync(&written)?;
            self.committer
                .publish(written, |job, bytes| durable.push((job, bytes)));
            items = later;
        }
        Ok(None)
    }

    /// Returns `true` if `records` more records, ending at offset `end`, fit into the segment
    /// together with the table of contents.
    fn fits(&self, segment: &Segment, end: u64, records: usize) -> bool {
        end + self.tail.contents.len_with(records) <= segment.allocated
            && (self.tail.contents.count() + records) as u64 <= self.headroom.blobs_per_segment()
    }

    /// Writes records to the active segment with one system call.
    fn write(
        &mut self,
        active: ActiveSegment,
        items: &[PendingRecord<'_>],
    ) -> Result<Written, Error> {
        let mut parts = Vec::with_capacity(items.len() * 3);
        for PendingRecord { record, .. } in items {
            parts.push(IoSlice::new(&record.header));
            parts.extend(record.body.iter().map(|piece| IoSlice::new(piece)));
            if !record.padding().is_empty() {
                parts.push(IoSlice::new(record.padding()));
            }
        }
        let bytes: u64 = items.iter().map(|item| item.record.len()).sum();
        let end = self.tail.end + bytes;
        let written = active.file.write_parts_at(&parts, self.tail.end);
        written.map_err(|error| self.append_failed(&error))?;
        let is_small = self.durability == Durability::Fsync && bytes <= SMALL_GROUP_BYTES;
        if is_small && end > self.tail.zeroed {
            let ahead = ZEROS_AHEAD_BYTES.min(active.segment.allocated - end);
            let zeroed = write_zeros(&*active.file, end, ahead);
            zeroed.map_err(|error| self.append_failed(&error))?;
            self.tail.zeroed = end + ahead;
        }
        let records = items.iter().map(|PendingRecord { record, job }| {
            let location = Location::at(active.segment.number, self.tail.end);
            self.tail.end += record.len();
            self.tail.contents.add(&record.digest, location.offset);
            WrittenRecord {
                digest: record.digest,
                extent: record.extent(location),
                lease_state: record.lease_state,

                job: *job,
            }
        });
        let records = records.collect();
        Ok(Written {
            active,
            records,
            end,
        })
    }

    /// Handles a failed append. Running out of space here means that the file system could not
    /// preallocate it. The end of the segment has not moved, so rejecting the records loses
    /// nothing. Their partially written bytes are truncated, so that recovery after a crash cannot
    /// find them.
    fn append_failed(&mut self, error: &io::Error) -> Error {
        self.pipeline.drain();
        self.tail.has_debris = is_shortage(error);
        let rejected = self.volume.failed("cannot write to a segment", error);
        self.truncate_debris().err().unwrap_or(rejected)
    }

    /// Removes the bytes of a failed write. On a copy-on-write file system, that needs space too.
    /// Until it succeeds, nothing is appended and no other segment begins, so that recovery would
    /// treat those bytes like a torn write.
    fn truncate_debris(&mut self) -> Result<(), Error> {
        if let (true, Some(active)) = (self.tail.has_debris, &self.tail.active) {
            let truncated = active.file.set_len(self.tail.end);
            truncated
                .and_then(|()| active.file.set_len(active.segment.allocated))
                .map_err(|error| self.volume.failed("cannot write to a segment", &error))?;
        }
        self.tail.has_debris = false;
        Ok(())
    }

    /// Returns the active segment if it has space for `len` bytes, else a new one.
    fn segment_for(&mut self, len: u64) -> Result<ActiveSegment, Error> {
        self.truncate_debris()?;
        if let Some(active) = &self.tail.active
            && self.fits(&active.segment, self.tail.end + len, 1)
        {
            return Ok(active.clone());
        }
        self.seal()?;
        self.volume.check_root()?;
        self.volume.refresh_limit(self.index.checkpoint_len());
        let number = self.take_number()?;
        // A blob that is larger than a segment gets one that is large enough.
        let min_bytes = SEGMENT_HEADER + len + self.tail.contents.len_with(1);
        let allocated = self.segment_bytes.max(min_bytes);
        let (segment, file) = Segment::create(&*self.volume.disk, number, allocated)
            .map_err(|error| self.volume.failed("cannot create a segment", &error))?;
        let segment = Arc::new(segment);
        self.volume.file_created();
        self.volume.add(SEGMENT_HEADER);
        self.segments.insert(segment.clone(), file.clone());
        let segment = ActiveSegment { segment, file };
        self.maintenance.segment_began();
        self.tail.active = Some(segment.clone());
        (self.tail.end, self.tail.zeroed) = (SEGMENT_HEADER, 0);
        Ok(segment)
    }

    fn take_number(&self) -> Result<u32, Error> {
        let number = self.segments.next();
        if number == u32::MAX {
            return Err(Error::Exhausted("all segment numbers are used up".into()));
        }
        self.segments.skip_to(number + 1);
        Ok(number)
    }

    /// Seals the active segment with its table of contents, and releases the space
    /// that it did not need. If the disk is too full for that, the segment stays active.
    fn seal(&mut self) -> Result<(), Error> {
        self.pipeline.drain();
        if let Some(reason) = self.volume.fenced() {
            return Err(Error::Fenced(reason.to_owned()));
        }
        let Some(ActiveSegment {
            segment: active,
            file,
        }) = self.tail.active.clone()
        else {
            return Ok(());
        };
        let contents = self.tail.contents.finish();
        let mut end = active.end();
        let written = match file.write_at(&contents, end) {
            // A segment is valid without its table of contents.
            Err(error) if is_shortage(&error) => Ok(()),
            written => written.map(|()| end += contents.len() as u64),
        };
        if let Err(error) = written.and_then(|()| file.set_len(end)) {
            self.tail.has_debris = true;
            return Err(self.volume.failed("cannot seal a segment", &error));
        }
        // Sync before another segment begins, because only the newest may end in a torn write.
        file.sync()
            .map_err(|error| self.volume.fence("cannot seal a segment", &error))?;
        self.tail = Tail::default();
        self.volume.add(end - active.end());
        active.set_end(end);
        active.set_active(false);
        self.candidates.add_segment(active.number);
        Ok(())
    }

    fn durable_position(&self) -> Result<Location, Error> {
        let volume = &self.volume;
        let Some(active) = &self.tail.active else {
            return Ok(Location::at(self.segments.next(), 0));
        };
        if self.durability == Durability::Os {
            active
                .file
                .sync()
                .map_err(|error| volume.fence("cannot sync a segment", &error))?;
        }
        Ok(Location::at(active.segment.number, active.segment.end()))
    }
}

/// The planned work of one group commit.
struct GroupPlan<'a> {
    /// The records to write, excluding duplicates and blobs that are already stored or purged.
    items: Vec<PendingRecord<'a>>,
    /// The digests of all blobs uploaded in this group.
    blobs: HashSet<Digest>,
    /// The lease renewals of the blobs that are already stored.
    renewed: Vec<Renewal>,
    /// The blobs that occur more than once in the group. Each source may extend the lease.
    repeated: Vec<(Digest, Source)>,
}

fn plan_group<'a>(group: &'a [Job], now: u32, index: &Index, purged: &Purged) -> GroupPlan<'a> {
    let purges = purged.load();
    let mut seen: HashSet<Digest> = HashSet::new();
    let mut items = Vec::new();
    let mut renewed = Vec::new();
    let mut repeated = Vec::new();
    for (job, work) in group.iter().enumerate() {
        match work {
            Job::Put { records, .. } => {
                for record in records {
                    if purged::covers(&purges, record) {
                        continue;
                    }
                    if !seen.insert(record.digest) {
                        repeated.push((record.digest, record.source));
                        continue;
                    }
                    match index.renew(&record.digest, record.source, now) {
                        Touch::Absent => items.push(PendingRecord { record, job }),
                        here => renewed.extend(here.renewal()),
                    }
                }
            }
            Job::DurablePosition { .. } | Job::Seal { .. } => {}
        }
    }
    GroupPlan {
        items,
        blobs: seen,
        renewed,
        repeated,
    }
}
