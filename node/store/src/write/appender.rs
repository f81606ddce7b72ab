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

/// Smallest group that is committed on the other thread while that is idle. A smaller one takes less
/// time to write than a switch of threads.
const PIPELINED_BYTES: u64 = 256 << 10;

/// Zeros written behind a small group, so that those after it are synced sooner.
const ZEROS_AHEAD_BYTES: u64 = 256 << 10;

/// Largest group that has zeros written behind it. Larger ones come with much data, which should
/// not be written twice.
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

/// The end of the newest segment, where the next records go.
#[derive(Default)]
pub(crate) struct Tail {
    active: Option<ActiveSegment>,
    /// End of the records that were written to it, durable or not.
    end: u64,
    /// End of the zeros that were written ahead in the active segment.
    zeroed: u64,
    /// Table of contents of the active segment.
    contents: Contents,
}

/// Record that is to be written, and the job that it belongs to.
struct PendingRecord<'a> {
    record: &'a NewRecord,
    /// Old place of a blob that is moved.
    from: Option<Location>,
    job: usize,
}

impl Appender {
    /// Appends until the queue is stopped, then seals the active segment.
    pub(crate) fn run(mut self) {
        while let Some(group) = self.queue.take() {
            self.commit(group);
        }
        self.seal();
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
            // The submitter may have gone.
            match job {
                Job::DurablePosition { answer } => {
                    let _ = answer.send(outcome.clone().and_then(|()| self.durable_position()));
                }
                Job::Seal {
                    takes_number,
                    answer,
                } => {
                    self.seal();
                    let sealed = self.volume.check_writable();
                    let _ = answer.send(sealed.and_then(|()| match takes_number {
                        true => self.take_number(),
                        false => Ok(self.segments.next()),
                    }));
                }
                Job::Put { .. } | Job::Copy { .. } => {}
            }
        }
    }

    /// Writes records, and returns those that are in the last segment. Those that fill an earlier one
    /// are committed here, and added to `durable` with their jobs.
    fn write_items(
        &mut self,
        mut items: &[PendingRecord<'_>],
        durable: &mut Vec<(usize, u64)>,
    ) -> Result<Option<Written>, Error> {
        if let Some(why) = self.volume.fenced() {
            return Err(Error::Fenced(why.to_owned()));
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
            self.committer.sync(&written.active)?;
            self.committer
                .publish(written, |job, bytes| durable.push((job, bytes)));
            items = later;
        }
        Ok(None)
    }

    /// `true` if so many more records, which end at `end`, fit with the table of
    /// contents.
    fn fits(&self, segment: &Segment, end: u64, records: usize) -> bool {
        end + self.tail.contents.len_with(records) <= segment.allocated
            && (self.tail.contents.count() + records) as u64 <= self.headroom.blobs_per_segment()
    }

    /// Writes records with one call.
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
        written.map_err(|error| self.append_failed(&active, &error))?;
        let is_small = self.durability == Durability::Fsync && bytes <= SMALL_GROUP_BYTES;
        if is_small && end > self.tail.zeroed {
            let ahead = ZEROS_AHEAD_BYTES.min(active.segment.allocated - end);
            let zeroed = write_zeros(&*active.file, end, ahead);
            zeroed.map_err(|error| self.append_failed(&active, &error))?;
            self.tail.zeroed = end + ahead;
        }
        let records = items.iter().map(|PendingRecord { record, from, job }| {
            let location = Location::at(active.segment.number, self.tail.end);
            self.tail.end += record.len();
            self.tail.contents.add(&record.digest, location.offset);
            WrittenRecord {
                digest: record.digest,
                extent: record.extent(location),
                lease_state: record.lease_state,
                from: *from,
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

    /// Handles a failed append. A lack of space comes from a file system that could not
    /// reserve it: the end of the segment has not moved, so that nothing is lost by
    /// rejecting the records. What was written of them is cut off, or a start after a crash
    /// might find a part of it.
    fn append_failed(&mut self, active: &ActiveSegment, error: &io::Error) -> Error {
        self.pipeline.drain();
        let doing = "cannot write to a segment";
        if is_shortage(error) {
            let cut = active.file.set_len(self.tail.end);
            if let Err(error) = cut.and_then(|()| active.file.set_len(active.segment.allocated)) {
                return self.volume.fence(doing, &error);
            }
        }
        self.volume.failed(doing, error)
    }

    /// Returns the active segment if it has space for `len` bytes, else a new one.
    fn segment_for(&mut self, len: u64) -> Result<ActiveSegment, Error> {
        if let Some(active) = &self.tail.active
            && self.fits(&active.segment, self.tail.end + len, 1)
        {
            return Ok(active.clone());
        }
        self.seal();
        if let Some(why) = self.volume.fenced() {
            return Err(Error::Fenced(why.to_owned()));
        }
        self.volume.check_root()?;
        self.volume.refresh_limit(self.index.checkpoint_len());
        let number = self.take_number()?;
        // A blob that is larger than a segment gets one that is large enough.
        let least = SEGMENT_HEADER + len + self.tail.contents.len_with(1);
        let allocated = self.segment_bytes.max(least);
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
    /// that it did not need.
    fn seal(&mut self) {
        self.pipeline.drain();
        let Some(ActiveSegment {
            segment: active,
            file,
        }) = self.tail.active.take()
        else {
            return;
        };
        let contents = std::mem::take(&mut self.tail.contents).finish();
        if self.volume.fenced().is_some() {
            return;
        }
        let mut end = active.end();
        let written = match file.write_at(&contents, end) {
            // The table can be done without.
            Err(error) if is_shortage(&error) => Ok(()),
            written => written.map(|()| end += contents.len() as u64),
        };
        // Synced before another segment begins: only the newest may end in a write
        // that was cut off.
        let sealed = written
            .and_then(|()| file.set_len(end))
            .and_then(|()| file.sync());
        if let Err(error) = sealed {
            self.volume.fence("cannot seal a segment", &error);
            return;
        }
        self.volume.add(end - active.end());
        active.set_end(end);
        active.set_active(false);
        self.candidates.add_segment(active.number);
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

/// Work of one group commit.
struct GroupPlan<'a> {
    /// Records to write, without those that are stored already, came twice or are purged.
    items: Vec<PendingRecord<'a>>,
    /// All blobs that are uploaded.
    blobs: HashSet<Digest>,
    /// Leases of those that are stored already.
    renewed: Vec<Renewal>,
    /// Those that came twice: each source may extend the lease.
    repeated: Vec<(Digest, Source)>,
}

fn plan_group<'a>(group: &'a [Job], now: u32, index: &Index, purged: &Purged) -> GroupPlan<'a> {
    let purges = purged.load();
    let mut seen: HashSet<Digest> = HashSet::new();
    let (mut items, mut renewed, mut repeated) = (Vec::new(), Vec::new(), Vec::new());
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
                        Touch::Absent => items.push(PendingRecord {
                            record,
                            from: None,
                            job,
                        }),
                        here => renewed.extend(here.renewal()),
                    }
                }
            }
            Job::Copy { records, .. } => {
                for (record, from) in records {
                    if purged::covers(&purges, record) {
                        index.remove_small_if(&record.digest, *from, |_| true);
                    } else if index.locate(&record.digest) == Some(*from) {
                        items.push(PendingRecord {
                            record,
                            from: Some(*from),
                            job,
                        });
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
