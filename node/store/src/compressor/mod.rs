//! Compressor: a background thread that rewrites plain blobs as zstd frames.
//!
//! Uploads that no gateway has compressed form the *backlog*. Each round takes the most recently
//! used [segments](segment) and [files](mod@file) of the backlog, since those will stay longest.
//! Each is rewritten into a temporary file, verified against the digests, synced and renamed. Only
//! then is the plain form removed, so a power cut leaves either form or both.
//!
//! The temporary file does not count as used space, because it would then cause the evictions that
//! compression is meant to prevent. It may use the space still available to uploads, plus one
//! segment of the store's reserve.

mod file;
mod segment;
mod throttle;

use std::{
    cmp::Reverse,
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use weir_core::{Digest, Error, background::Task};

use self::throttle::{Load, Throttle};
use crate::{
    checkpoint::Checkpointer,
    clock::Clock,
    compressor_control::CompressorControl,
    error::closed,
    eviction::removal::Remover,
    files::FileNames,
    format_guard::FormatGuard,
    index::Index,
    layout::Encoding,
    read::Reader,
    segments::{Segments, queue::Queue},
    volume::Volume,
};

/// The zstd compression level. Level 1 is a third faster, but stores 5 % more.
const LEVEL: i32 = 3;

/// A rewrite must save at least 1/`MIN_SAVING` of the examined bytes.
const MIN_SAVING: u64 = 64;

/// The interval at which the compressor checks for a backlog.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long a backlog accumulates before a round starts, unless the store is nearly full. This is
/// also the minimum interval at which the active segment is sealed for compression.
const COLLECT_INTERVAL: Duration = Duration::from_secs(15);

/// The delay before the next round after a failure, such as a full disk.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// Maximum number of segments and files in one round. The next round starts again with the newest
/// uploads.
const ROUND_LEN: usize = 256;

/// Rewrites plain blobs as zstd frames, as described in the [module](self). All methods block.
pub(crate) struct Compressor {
    pub(crate) segment_bytes: u64,
    pub(crate) control: Arc<CompressorControl>,
    pub(crate) volume: Arc<Volume>,
    pub(crate) clock: Arc<Clock>,
    pub(crate) index: Arc<Index>,
    pub(crate) names: Arc<FileNames>,
    pub(crate) segments: Arc<Segments>,
    pub(crate) queue: Arc<Queue>,
    pub(crate) checkpointer: Arc<Checkpointer>,
    pub(crate) reader: Arc<Reader>,

    pub(crate) remover: Arc<Remover>,
    pub(crate) guard: Arc<FormatGuard>,
    /// Files that were skipped because their temporary file did not fit, each with the estimated
    /// space that it needs. Only the compressing thread takes this blocking mutex.
    pub(crate) postponed: Mutex<HashMap<Digest, u64>>,
}

/// The reason why compression work was abandoned.
enum Abort {
    /// The compressor was paused or stopped.
    Interrupted,
    Failed(Error),
}

impl From<Error> for Abort {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

#[derive(Clone, Copy)]
enum Work {
    Segment(u32),
    File(Digest),
}

impl Compressor {
    /// Runs the compressor's main loop until the compressor is stopped.
    pub(crate) fn run(&self) {
        let task = Task::new("compression");
        let mut throttle = Throttle::background(self);
        let mut collecting_since = Instant::now();
        let mut not_before = Instant::now();
        while self.control.idle(CHECK_INTERVAL) {
            let is_busy = throttle.load() == Load::Uploads;
            let is_needed = self.control.release_writes(self.free_bytes());
            let is_collected = collecting_since.elapsed() >= COLLECT_INTERVAL;
            if !self.control.is_enabled() || self.index.counts().footprint().backlog == 0 {
                collecting_since = Instant::now();
            } else if (is_needed || is_collected || self.is_nearly_full())
                && Instant::now() >= not_before
                && self.volume.check_writable().is_ok()
                && let Some(_working) = self.control.begin_work()
            {
                // Under upload load, the active segment fills up soon enough without being sealed
                // early.
                let with_active = is_needed || (is_collected && !is_busy);
                let saved = self.index.counts().footprint().saved;
                let run = task.begin();
                if let Err(Abort::Failed(error)) = self.compress(&mut throttle, with_active) {
                    run.end(Some(&error));
                    if !self.volume.is_closed() {
                        tracing::warn!(%error, "compression failed; retrying later");
                    }
                    not_before = Instant::now() + RETRY_DELAY;
                }
                if is_collected {
                    collecting_since = Instant::now();
                }
                // Writes keep waiting as long as each round saves space.
                let is_waiting = self.control.release_writes(self.free_bytes());
                if !is_waiting || self.index.counts().footprint().saved > saved {
                    continue;
                }
            }
            if is_needed {
                self.control.reject_writes();
            }
        }
    }

    /// Compresses the whole backlog without pausing.
    pub(crate) fn compress_all(&self) -> Result<(), Error> {
        let _paused = self.control.pause();
        match self.compress(&mut Throttle::none(self), true) {
            Ok(()) => Ok(()),
            Err(Abort::Interrupted) => Err(closed()),
            Err(Abort::Failed(error)) => Err(error),
        }
    }

    /// Runs compression rounds until one of them covers the whole remaining backlog.
    fn compress(&self, throttle: &mut Throttle<'_>, mut with_active: bool) -> Result<(), Abort> {
        throttle.start();
        loop {
            let round = self.plan_round(std::mem::take(&mut with_active));
            for work in &round {
                self.volume.check_writable()?;
                match *work {
                    Work::Segment(number) => self.compress_segment(number, throttle)?,
                    Work::File(digest) => self.compress_file(&digest, throttle)?,
                }
                throttle.pace()?;
            }
            if round.len() < ROUND_LEN {
                return Ok(());
            }
        }
    }

    /// Returns the most recently used segments and files in the backlog, at most `ROUND_LEN` of
    /// them.
    fn plan_round(&self, with_active: bool) -> Vec<Work> {
        let keep_newest = |found: &mut Vec<(u32, Work)>| {
            found.sort_by_key(|(last_use, _)| Reverse(*last_use));
            found.truncate(ROUND_LEN);
        };
        let is_sealed = |number| {
            self.segments
                .get(number)
                .is_some_and(|segment| !segment.is_active())
        };
        let segments = self.index.counts().segments().into_iter();
        let mut found: Vec<_> = segments
            .filter(|usage| usage.backlog > 0 && (with_active || is_sealed(usage.number)))
            .map(|usage| (usage.last_use, Work::Segment(usage.number)))
            .collect();
        let mut postponed = self.postponed.lock();
        let space = self.temporary_bytes();
        postponed.retain(|digest, needed| *needed > space && self.index.contains(digest));
        self.index.each_shard(|shard| {
            for file in &shard.large {
                if file.extent.encoding() == Encoding::Plain
                    && !postponed.contains_key(&file.digest)
                {
                    found.push((file.lease_state.access(), Work::File(file.digest)));
                }
                if found.len() >= 4 * ROUND_LEN {
                    keep_newest(&mut found);
                }
            }
        });
        keep_newest(&mut found);
        found.into_iter().map(|(_, work)| work).collect()
    }

    /// Returns the number of bytes still available to uploads.
    fn free_bytes(&self) -> u64 {
        self.volume.limit().saturating_sub(self.volume.used())
    }

    /// Returns the maximum size of the compressor's temporary file.
    fn temporary_bytes(&self) -> u64 {
        self.free_bytes() + self.segment_bytes
    }

    /// Returns `true` if the used space is close to the level at which eviction starts.
    fn is_nearly_full(&self) -> bool {
        self.volume.used() > self.volume.high_water() / 8 * 7
    }
}
