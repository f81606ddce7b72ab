//! Writer thread of the journal: group commit, new segments, removal of old ones.

use std::{
    io::{self, IoSlice},
    sync::Arc,
    thread,
};

use tokio::sync::{OwnedSemaphorePermit, mpsc};
use weir_core::disk::{DiskFile, ZEROS, is_shortage};

use super::{
    Done, JournalError, JournalState, MAX_SEGMENT_BYTES, Position, Record,
    record::{self, ALIGNMENT},
    segment,
    tail::{Marks, Tail, begin_segment},
};

#[cfg(feature = "testing")]
use weir_core::entropy;

/// Size at which a batch is flushed, so that its first records do not wait too long.
const BATCH_BYTES: usize = 4 << 20;

/// Number of bytes by which a full segment may grow after creating the next segment has failed,
/// before that is retried.
const SEGMENT_OVERFLOW_BYTES: u64 = 4 << 20;

/// Maximum number of commands taken from the queue at a time.
const COMMAND_BATCH_SIZE: usize = 1024;

pub(super) enum Command {
    Append {
        records: Vec<Record>,
        done: Done,
        _permit: OwnedSemaphorePermit,
    },
    RemoveBefore {
        segment: u64,
        done: Done,
    },
}

/// The records that the next write and sync will cover.
#[derive(Default)]
struct Batch {
    records: Vec<([u8; record::HEADER_BYTES], Vec<u8>)>,
    bytes: usize,
    /// Appends that are complete once this batch is synced, in order.
    finished: Vec<(Done, Vec<Position>, OwnedSemaphorePermit)>,
}

pub(super) struct Writer {
    shared: Arc<JournalState>,
    tail: Tail,
    marks: Marks,
    batch: Batch,
    /// Size at which the next segment begins.
    roll_at: u64,
}

impl Writer {
    pub(super) fn new(shared: Arc<JournalState>, tail: Tail, marks: Marks) -> Self {
        Self {
            roll_at: shared.config.segment_bytes,
            shared,
            tail,
            marks,
            batch: Batch::default(),
        }
    }

    /// Starts the writer, which runs until the journal is dropped: on a thread of its
    /// own, or as a task in a simulation.
    pub(super) fn start(
        self,
        queue: mpsc::UnboundedReceiver<Command>,
    ) -> io::Result<Option<thread::JoinHandle<()>>> {
        #[cfg(feature = "testing")]
        if entropy::simulated::is_on() {
            weir_core::task::spawn(self.run_simulated(queue));
            return Ok(None);
        }
        let builder = thread::Builder::new().name("journal".into());
        builder.spawn(move || self.run(queue)).map(Some)
    }

    /// [`Self::run`] on simulated time: writing and syncing a batch takes some
    /// milliseconds, and now and then much longer.
    #[cfg(feature = "testing")]
    async fn run_simulated(mut self, mut queue: mpsc::UnboundedReceiver<Command>) {
        use rand::RngExt;
        let mut commands = Vec::new();
        while queue.recv_many(&mut commands, COMMAND_BATCH_SIZE).await > 0 {
            for command in commands.drain(..) {
                self.perform(command);
            }
            let millis = if entropy::rng().random_ratio(1, 200) {
                entropy::rng().random_range(50..500)
            } else {
                entropy::rng().random_range(0..5)
            };
            tokio::time::sleep(std::time::Duration::from_millis(millis)).await;
            self.flush();
        }
    }

    fn run(mut self, mut queue: mpsc::UnboundedReceiver<Command>) {
        let mut commands = Vec::new();
        while queue.blocking_recv_many(&mut commands, COMMAND_BATCH_SIZE) > 0 {
            for command in commands.drain(..) {
                self.perform(command);
            }
            self.flush();
        }
    }

    fn perform(&mut self, command: Command) {
        match command {
            Command::Append {
                records,
                done,
                _permit: permit,
            } => {
                let positions = records
                    .into_iter()
                    .map(|record| self.push(record))
                    .collect();
                self.batch.finished.push((done, positions, permit));
            }
            Command::RemoveBefore { segment, done } => {
                self.flush();
                let removed =
                    self.fence_on_error("remove a segment", |writer| writer.remove_before(segment));
                done(removed.map(|()| Vec::new()));
            }
        }
    }

    /// Adds a record to the batch and returns its position. The position is only valid if the
    /// journal is not fenced.
    fn push(&mut self, record: Record) -> Position {
        let stored = record::stored_len(record.payload.len());
        let end = self.tail.end + (self.batch.bytes + stored) as u64;
        let is_full = end > self.roll_at;
        if is_full || self.batch.bytes + stored > BATCH_BYTES {
            self.flush();
        }
        // Even a record larger than a segment fits a fresh one.
        if is_full && !self.tail.is_fresh() {
            // On an error the journal is fenced; the record is then not written.
            let _ = self.fence_on_error("begin a segment", Self::begin_segment);
        }
        let batch = self.tail.end as u32;
        let offset = batch + self.batch.bytes as u32;
        let position = Position {
            segment: self.tail.sequence,
            offset,
            len: record.payload.len() as u32,
        };
        let header = record::header(self.tail.sequence, offset, batch, &record);
        if record::is_mark(record.kind.get()) {
            self.marks.insert(record.kind.get(), record.payload.clone());
        }
        self.batch.bytes += stored;
        self.batch.records.push((header, record.payload));
        position
    }

    /// Writes and syncs the batch, then runs the callbacks of its appends.
    fn flush(&mut self) {
        let batch = std::mem::take(&mut self.batch);
        let mut written = Ok(());
        if !batch.records.is_empty() {
            written = self.fence_on_error("write", |writer| writer.write(&batch));
        } else if let Some(error) = self.shared.fenced.get() {
            written = Err(error.clone());
        }
        for (done, positions, permit) in batch.finished {
            drop(permit);
            done(written.clone().map(|()| positions));
        }
    }

    fn write(&mut self, batch: &Batch) -> io::Result<()> {
        let file = self.current()?;
        let mut parts = Vec::with_capacity(batch.records.len() * 3);
        for (header, payload) in &batch.records {
            let padding = payload.len().next_multiple_of(ALIGNMENT) - payload.len();
            parts.push(IoSlice::new(header));
            parts.push(IoSlice::new(payload));
            if padding > 0 {
                parts.push(IoSlice::new(&ZEROS[..padding]));
            }
        }
        self.tail.write(&*file, &parts, batch.bytes as u64)?;
        file.sync()?;
        self.tail.end += batch.bytes as u64;
        Ok(())
    }

    /// Starts a new segment. If the file cannot be created for lack of resources, continues with
    /// the current segment, up to the maximum segment size.
    fn begin_segment(&mut self) -> io::Result<()> {
        let sequence = self.tail.sequence + 1;
        let shared = &self.shared;
        let file = match shared
            .disk
            .create(&segment::path(&shared.config.dir, sequence))
        {
            // Continue only if no file was created. A file with a partial header would obstruct the
            // next attempt and recovery.
            Err(error)
                if is_shortage(&error)
                    && self.tail.end + SEGMENT_OVERFLOW_BYTES < MAX_SEGMENT_BYTES =>
            {
                tracing::warn!(%error, sequence, "cannot create another segment; continuing with the last one");
                self.roll_at = self.tail.end + SEGMENT_OVERFLOW_BYTES;
                return Ok(());
            }
            created => created?,
        };
        let config = &shared.config;
        let tail = begin_segment(
            &*shared.disk,
            &*file,
            config,
            sequence,
            self.tail.end,
            &self.marks,
        )?;
        self.roll_at = config.segment_bytes;
        let mut segments = shared.segments.write();
        segments.insert(sequence, file);
        drop(segments);
        self.tail = tail;
        Ok(())
    }

    /// Removes segments one by one and oldest first, so that a crash leaves no gap.
    fn remove_before(&mut self, segment: u64) -> io::Result<()> {
        let shared = &self.shared;
        let segment = segment.min(self.tail.sequence);
        let old: Vec<u64> = {
            let segments = shared.segments.read();
            segments
                .range(..segment)
                .map(|(sequence, _)| *sequence)
                .collect()
        };
        for sequence in old {
            let dir = &shared.config.dir;
            shared.disk.remove(&segment::path(dir, sequence))?;
            shared.disk.sync_dir(dir)?;
            let mut segments = shared.segments.write();
            segments.remove(&sequence);
        }
        Ok(())
    }

    fn current(&self) -> io::Result<Arc<dyn DiskFile>> {
        let segments = self.shared.segments.read();
        let file = segments.get(&self.tail.sequence).cloned();
        file.ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Runs `operation` unless the journal is fenced, and fences it on the first error.
    fn fence_on_error(
        &mut self,
        doing: &'static str,
        operation: impl FnOnce(&mut Self) -> io::Result<()>,
    ) -> Result<(), JournalError> {
        if let Some(error) = self.shared.fenced.get() {
            return Err(error.clone());
        }
        operation(self).map_err(|error| {
            tracing::error!(%error, doing, "journal is unusable after an i/o error");
            let error = JournalError::Fenced {
                doing,
                source: Arc::new(error),
            };
            self.shared.fenced.get_or_init(|| error).clone()
        })
    }
}
