//! Appender thread: the only writer of the active segment, with group commits.
//!
//! It takes all waiting jobs, writes them with one call, syncs once, adds them to
//! the index, then answers. Nothing is visible before it is durable, so "present"
//! never means "will be lost".

use std::{
    collections::HashSet,
    io::{self, IoSlice},
    ops::Deref,
    sync::Arc,
};

use weir_cluster::{
    Digest, Error,
    disk::{DiskFile, is_shortage, write_zeros},
};

use crate::{
    clock::Clock,
    config::Durability,
    eviction::candidates::CandidateList,
    index::{Index, Touch},
    layout::{Location, contents::Contents, record::NewRecord, segment::SEGMENT_HEADER},
    lease_state::{Renewal, Source},
    leases::Leases,
    maintenance_queue::MaintenanceQueue,
    purged::{self, Purged},
    segments::{
        Segment, Segments,
        queue::{Job, Queue},
    },
    statistics::Statistics,
    volume::Volume,
};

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
    pub(crate) statistics: Arc<Statistics>,
    pub(crate) segments: Arc<Segments>,
    pub(crate) queue: Arc<Queue>,
    pub(crate) leases: Arc<Leases>,
    pub(crate) purged: Arc<Purged>,
    pub(crate) maintenance: Arc<MaintenanceQueue>,
    pub(crate) candidates: Arc<CandidateList>,
    pub(crate) tail: Tail,
}

/// The end of the newest segment, where the next records go.
#[derive(Default)]
pub(crate) struct Tail {
    active: Option<ActiveSegment>,
    /// End of the zeros that were written ahead in the active segment.
    zeroed: u64,
    /// Table of contents of the active segment.
    contents: Contents,
}

/// The segment that grows, with its file. That stays open: only the descriptor that has written
/// is certain to learn of a failure to write back.
#[derive(Clone)]
struct ActiveSegment {
    segment: Arc<Segment>,
    file: Arc<dyn DiskFile>,
}

impl Deref for ActiveSegment {
    type Target = Segment;

    fn deref(&self) -> &Segment {
        &self.segment
    }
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

    fn commit(&mut self, mut group: Vec<Job>) {
        let written = self.write_group(&mut group);
        for job in group {
            // The submitter may have gone.
            match job {
                Job::Put {
                    answer,
                    reservation,
                    permit,
                    ..
                } => {
                    // Before the answer, so that the submitter finds the space
                    // released.
                    drop((reservation, permit));
                    let _ = answer.send(written.clone());
                }
                Job::Copy { answer, .. } => {
                    let _ = answer.send(written.clone());
                }
                Job::DurablePosition { answer } => {
                    let _ = answer.send(written.clone().and_then(|()| self.durable_position()));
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
            }
        }
    }

    /// Writes the records of all jobs, in as few groups as segments allow.
    fn write_group(&mut self, group: &mut [Job]) -> Result<(), Error> {
        if let Some(why) = self.volume.fenced() {
            return Err(Error::Fenced(why.to_owned()));
        }
        let mut kept = vec![0; group.len()];
        let GroupPlan {
            items,
            repeated,
            mut renewed,
        } = plan_group(group, self.clock.now(), &self.index, &self.purged);
        let outcome = self.write_items(items, &mut kept).and_then(|()| {
            let now = self.clock.now();
            for (digest, source) in repeated {
                renewed.extend(self.index.renew(&digest, source, now).renewal());
            }
            self.leases.persist_blocking(&renewed)
        });
        for (job, kept) in group.iter_mut().zip(kept) {
            if let Job::Put { reservation, .. } = job {
                reservation.keep(kept);
            }
        }
        outcome
    }

    fn write_items(
        &mut self,
        items: Vec<PendingRecord<'_>>,
        kept: &mut [u64],
    ) -> Result<(), Error> {
        let mut rest = &items[..];
        while let Some(first) = rest.first() {
            let segment = self.segment_for(first.record.len())?;
            let mut end = segment.end();
            let fitting = (1..).zip(rest).take_while(|(records, item)| {
                end += item.record.len();
                self.fits(&segment, end, *records)
            });
            let fitting = fitting.count();
            let (now, later) = rest.split_at(fitting);
            self.write(&segment, now, kept)?;
            rest = later;
        }
        Ok(())
    }

    /// `true` if so many more records, which end at `end`, fit with the table of
    /// contents.
    fn fits(&self, segment: &Segment, end: u64, records: usize) -> bool {
        end + self.tail.contents.len_with(records) <= segment.allocated
    }

    /// Writes records with one call, syncs once, then adds them to the index.
    fn write(
        &mut self,
        segment: &ActiveSegment,
        items: &[PendingRecord<'_>],
        kept: &mut [u64],
    ) -> Result<(), Error> {
        let mut parts = Vec::with_capacity(items.len() * 3);
        for PendingRecord { record, .. } in items {
            parts.push(IoSlice::new(&record.header));
            parts.extend(record.body.iter().map(|piece| IoSlice::new(piece)));
            if !record.padding().is_empty() {
                parts.push(IoSlice::new(record.padding()));
            }
        }
        let mut end = segment.end();
        let group_bytes: u64 = items.iter().map(|item| item.record.len()).sum();
        segment
            .file
            .write_parts_at(&parts, end)
            .map_err(|error| append_failed(&self.volume, segment, &error))?;
        if self.durability == Durability::Fsync {
            let group_end = end + group_bytes;
            if group_end > self.tail.zeroed && group_bytes <= SMALL_GROUP_BYTES {
                let ahead = ZEROS_AHEAD_BYTES.min(segment.allocated - group_end);
                write_zeros(&*segment.file, group_end, ahead)
                    .map_err(|error| append_failed(&self.volume, segment, &error))?;
                self.tail.zeroed = group_end + ahead;
            }
            segment
                .file
                .sync()
                .map_err(|error| self.volume.fence("cannot sync a segment", &error))?;
        }
        let mut last_end = 0;
        for item in items {
            let to = item.record.extent(Location::at(segment.number, end));
            let (digest, len) = (item.record.digest, to.stored_len());
            end += len;
            self.tail.contents.add(&digest, to.location.offset);
            match item.from {
                None => {
                    self.index.put_small(digest, to, item.record.lease_state);
                    last_end = last_end.max(item.record.lease_state.lease_end);
                    kept[item.job] += len;
                }
                Some(from) => {
                    self.index.move_small(&digest, from, to);
                    self.volume.add(len);
                }
            }
        }
        segment.set_end(end);
        let now = self.clock.now();
        self.leases.wrote(now, last_end);
        self.statistics.add_written(now, group_bytes);
        Ok(())
    }

    /// Returns the active segment if it has space for `len` bytes, else a new one.
    fn segment_for(&mut self, len: u64) -> Result<ActiveSegment, Error> {
        if let Some(active) = &self.tail.active
            && self.fits(active, active.end() + len, 1)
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
        self.tail.zeroed = 0;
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
        let Some(active) = self.tail.active.take() else {
            return;
        };
        let contents = std::mem::take(&mut self.tail.contents).finish();
        if self.volume.fenced().is_some() {
            return;
        }
        let (file, mut end) = (&active.file, active.end());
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
        Ok(Location::at(active.number, active.end()))
    }
}

/// Handles a failed append. A lack of space comes from a file system that could not
/// reserve it: the end of the segment has not moved, so that nothing is lost by
/// refusing them. What was written of them is cut off, or a start after a crash
/// might find a part of it.
fn append_failed(volume: &Volume, segment: &ActiveSegment, error: &io::Error) -> Error {
    let doing = "cannot write to a segment";
    if is_shortage(error) {
        let file = &segment.file;
        let cut = file.set_len(segment.end());
        if let Err(error) = cut.and_then(|()| file.set_len(segment.allocated)) {
            return volume.fence(doing, &error);
        }
    }
    volume.failed(doing, error)
}

/// Work of one group commit.
struct GroupPlan<'a> {
    /// Records to write, without those that are stored already, came twice or are purged.
    items: Vec<PendingRecord<'a>>,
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
        renewed,
        repeated,
    }
}
