//! Scrub pass: reads and hashes all replicas, a step at a time.

use std::{
    collections::VecDeque,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use weir_core::{Digest, Error, blob::batch_len, disk::read_exact_at, report::ScrubReport};

use super::{
    records::take_group,
    state::{Cursor, State},
};
use crate::{
    clock::Clock,
    compressor_control::CompressorControl,
    index::{Index, shard_of},
    layout::{Extent, checkpoint::SHARDS, record},
    quarantine::{Defect, Quarantine},
    read::{
        Reader,
        verify::{FileCheck, MISMATCH, verify_record},
    },
    segments::{Segment, Segments},
    volume::Volume,
};

/// The interval at which the progress of a pass is saved to disk.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// The total size of the blobs that are decompressed and hashed in one batch.
const HASHED_BYTES: u64 = 2 << 20;

/// The parts of the store that a scrub pass needs to list, read and quarantine replicas.
pub(crate) struct Replicas {
    pub(crate) volume: Arc<Volume>,
    pub(crate) clock: Arc<Clock>,
    pub(crate) index: Arc<Index>,
    pub(crate) segments: Arc<Segments>,
    pub(crate) quarantine: Arc<Quarantine>,
    pub(crate) reader: Arc<Reader>,
    /// Counts the uploads and reads that the scrub yields to.
    pub(crate) control: Arc<CompressorControl>,
}

/// The position and state of the current scrub pass. See the [module](self).
pub(super) struct Pass<'a> {
    replicas: &'a Replicas,
    state: State,
    /// The remaining records of the segment that is being verified, in offset order.
    records: Option<Records>,
    /// The remaining files of the current index shard, in hash order.
    files: VecDeque<Digest>,
    /// The file that is being verified.
    file: Option<FileCheck>,
    saved: Instant,
    /// `true` if the state differs from what was saved.
    dirty: bool,
    /// The load counters of the store after the previous step.
    loads: [u64; 2],
}

struct Records {
    segment: u32,
    waiting: VecDeque<(Extent, Digest)>,
}

impl<'a> Pass<'a> {
    /// Loads the pass that the previous process saved, so that it can continue.
    pub(super) fn resume(replicas: &'a Replicas) -> Self {
        Self {
            replicas,
            state: State::load(&*replicas.volume.disk),
            records: None,
            files: VecDeque::new(),
            file: None,
            saved: Instant::now(),
            dirty: false,
            loads: [0; 2],
        }
    }

    /// Returns `true` if no request has arrived since the previous call, and none is still reading.
    pub(super) fn was_alone(&mut self) -> bool {
        let loads = self.replicas.control.loads();
        std::mem::replace(&mut self.loads, loads) == loads && self.replicas.reader.pool.is_idle()
    }

    pub(super) fn is_running(&self) -> bool {
        self.state.running
    }

    pub(super) fn is_on_demand(&self) -> bool {
        self.state.on_demand
    }

    /// Returns the store time at which the next pass is due.
    pub(super) fn due(&self, interval: Duration) -> u32 {
        let seconds = u32::try_from(interval.as_secs()).unwrap_or(u32::MAX);
        // Store time may have gone back a little in a crash.
        let now = self.replicas.clock.now();
        let began = self.state.began.map(|began| began.min(now));
        began.map_or(0, |began| began.saturating_add(seconds))
    }

    pub(super) fn begin(&mut self, now: u32, on_demand: bool) {
        self.records = None;
        self.files.clear();
        self.file = None;
        self.state = State {
            passes: self.state.passes,
            began: Some(now),
            running: true,
            on_demand,
            cursor: Cursor::default(),
            until: self.replicas.segments.next(),
            blobs: 0,
            bytes: 0,
        };
        self.dirty = true;
    }

    pub(super) fn report(&self) -> ScrubReport {
        ScrubReport {
            running: self.state.running,
            verified_blobs: self.state.blobs,
            verified_bytes: self.state.bytes,
            damaged: self.replicas.quarantine.total(),
            passes: self.state.passes,
        }
    }

    /// Performs the next step of the pass, and returns the number of bytes verified.
    pub(super) fn step(&mut self) -> u64 {
        let bytes = if self.file.is_some() {
            self.read_file()
        } else if let Some(digest) = self.files.pop_front() {
            self.open(digest);
            0
        } else if self.records.is_some() {
            self.verify_records()
        } else {
            self.find_next();
            0
        };
        if self.dirty && self.saved.elapsed() >= SAVE_INTERVAL {
            self.save();
        }
        bytes
    }

    /// Saves the progress of the pass to disk, if it has changed and the volume is writable.
    pub(super) fn save(&mut self) {
        let volume = &self.replicas.volume;
        if !self.dirty || volume.fenced().is_some() || volume.check_root().is_err() {
            return;
        }
        self.saved = Instant::now();
        match self.state.save(&*volume.disk) {
            Ok(()) => self.dirty = false,
            Err(error) => {
                let error = volume.failed("cannot save the progress of scrubbing", &error);
                tracing::warn!(%error, "the scrub pass will start over after a restart");
            }
        }
    }

    /// Finds the next segment or batch of files to verify, and ends the pass if there is none.
    fn find_next(&mut self) {
        match self.state.cursor {
            Cursor::Segments(done) => {
                self.find_records(done);
                if self.records.is_none() {
                    self.state.cursor = Cursor::Files([0; 32]);
                }
            }
            Cursor::Files(done) => {
                self.find_files(done);
                if self.files.is_empty() {
                    self.state.running = false;
                    self.state.on_demand = false;
                    self.state.passes += 1;
                    self.dirty = true;
                    self.save();
                }
            }
        }
    }

    fn find_records(&mut self, done: u32) {
        let next = self.replicas.segments.after(done);
        let next = next.filter(|segment| segment.number < self.state.until);
        self.records = next.map(|segment| {
            let blobs = self
                .replicas
                .segments
                .blobs_in(&self.replicas.index, &segment);
            let waiting = blobs.iter().map(|blob| (blob.extent, blob.digest()));
            Records {
                segment: segment.number,
                waiting: waiting.collect(),
            }
        });
    }

    fn find_files(&mut self, done: [u8; 32]) {
        for shard in shard_of(&done)..SHARDS {
            let mut found = Vec::new();
            self.replicas.index.visit_shards(1 << shard, |shard| {
                let digests = shard.large.iter().map(|entry| entry.digest);
                found.extend(digests.filter(|digest| digest.hash > done));
            });
            if !found.is_empty() {
                found.sort_unstable();
                self.files = found.into();
                return;
            }
        }
    }

    /// Verifies the next group of adjacent records, and returns the number of bytes read.
    fn verify_records(&mut self) -> u64 {
        let Some(next) = &mut self.records else {
            return 0;
        };
        let segment = self.replicas.segments.get(next.segment);
        let group = match segment {
            Some(_) => take_group(&mut next.waiting),
            // The segment was evicted or rewritten, and blobs are verified when they
            // move.
            None => Vec::new(),
        };
        let is_done = next.waiting.is_empty() || segment.is_none();
        let number = next.segment;
        let mut read = 0;
        if let Some(segment) = segment {
            read = self.verify_group(&segment, &group);
        }
        if is_done {
            self.records = None;
            self.state.cursor = Cursor::Segments(number);
            self.dirty = true;
        }
        read
    }

    fn verify_group(&mut self, segment: &Arc<Segment>, group: &[(Extent, Digest)]) -> u64 {
        let (Some((first, _)), Some((last, _))) = (group.first(), group.last()) else {
            return 0;
        };
        let start = first.range().start;
        let end = last.range().end;
        let file = match self.replicas.segments.file(segment) {
            Ok(file) => file,
            Err(error) => {
                let defect = Defect::Unread(error);
                for (extent, digest) in group {
                    self.replicas
                        .quarantine
                        .small(digest, extent.location, &defect);
                }
                return 0;
            }
        };
        let file = &*file;
        file.uncache(start, end - start);
        file.prefetch(start, end - start);
        // If the span is unreadable, each record is read separately below, so a bad block affects
        // only the records in it.
        let span = read_exact_at(file, (end - start) as usize, start);
        let mut intact = Vec::new();
        if let Ok(span) = span.map(Bytes::from) {
            let mut rest = group;
            while let count @ 1.. = batch_len(rest.iter().map(|pair| pair.1.size), HASHED_BYTES) {
                let records = rest[..count].iter().map(|(extent, digest)| {
                    let at = (extent.range().start - start) as usize;
                    (span.slice(at..), *digest)
                });
                intact.extend(record::verify_all(records));
                rest = &rest[count..];
            }
        }
        for (index, (extent, digest)) in group.iter().enumerate() {
            let verified = match intact.get(index) {
                Some(is_intact) => is_intact.then_some(()).ok_or(MISMATCH),
                None => verify_record(file, digest, *extent),
            };
            match verified {
                Ok(()) => self.count(digest),
                Err(defect) => {
                    self.replicas
                        .quarantine
                        .small(digest, extent.location, &defect);
                }
            }
        }
        file.uncache(start, end - start);
        end - start
    }

    fn open(&mut self, digest: Digest) {
        match FileCheck::open(self.replicas.reader.clone(), digest) {
            Ok(check) => self.file = Some(check),
            Err(error) => self.finish_file(&digest, Some(&error)),
        }
    }

    /// Verifies the next piece of the open file.
    fn read_file(&mut self) -> u64 {
        let Some(check) = self.file.take() else {
            return 0;
        };
        let digest = check.digest;
        let bytes = check.step_bytes();
        match check.step() {
            Ok(Some(rest)) => self.file = Some(rest),
            Ok(None) => {
                self.count(&digest);
                self.finish_file(&digest, None);
            }
            Err(error) => self.finish_file(&digest, Some(&error)),
        }
        bytes
    }

    fn count(&mut self, digest: &Digest) {
        self.state.blobs += 1;
        self.state.bytes += digest.size;
    }

    /// Moves the cursor past a file. Logs `error`, unless the file was removed or the error was
    /// already logged by the quarantine or the volume.
    fn finish_file(&mut self, digest: &Digest, error: Option<&Error>) {
        match error {
            None | Some(Error::NotFound(_) | Error::Corrupt(_) | Error::Fenced(_)) => {}
            Some(error) => tracing::warn!(%digest, %error, "cannot verify a file now"),
        }
        self.state.cursor = Cursor::Files(digest.hash);
        self.dirty = true;
    }
}
