//! Journal (write-ahead log): append-only files of checksummed records.
//!
//! [`weir_core::disk`] is the thin layer under everything that writes files.
//!
//! A [`Journal`] is a directory of segments named `<sequence>.segment`. Each is padded with zeros
//! after its records, so that a sync rarely has to update the file's length as well:
//!
//! ```text
//! segment  ┌────────┬────────┬────────┬─────┬───────────────┐
//!          │ header │ record │ record │ ... │ zeros         │
//!          └────────┴────────┴────────┴─────┴───────────────┘
//! header   magic (8) │ version (4) │ 0 (4) │ sequence (8)
//!          │ end of the segment before (8) │ crc32c (4) │ 0 (4)
//! record   payload length (4) │ crc32c (4) │ start of its batch (4)
//!          │ kind (1) │ 0 (3) │ payload │ zeros to a multiple of 8
//! ```
//!
//! Numbers are little-endian. A record's checksum also covers the segment's sequence number and the
//! record's offset, so that bytes inside a payload cannot be mistaken for a record.
//!
//! Invariants:
//!
//! - A batch is the data of one write and one sync, and the next batch is written only after that
//!   sync has succeeded. Invalid bytes can therefore be truncated as a torn tail, unless a batch
//!   that starts after them exists: then they had been synced, and are damage. For this purpose
//!   each record contains the start offset of its batch. (The simpler rule "a valid record after an
//!   invalid one means damage" would mistake a batch whose first sector was lost for damage, and
//!   stop a healthy node.)
//! - A segment is used only after its header, its directory entry and all earlier segments are
//!   synced, and it records where the previous segment ends. Only the last segment can therefore
//!   have a torn tail.
//! - The first failed write or sync fences the journal: it accepts no more writes. After a failed
//!   sync the kernel may still show bytes that it will never write, so the last batch is rewritten
//!   when the journal is next opened.
//! - A *mark* (a record of kind [`FIRST_MARK`] or higher) is valid until the next mark of the same
//!   kind. The latest mark of each kind is repeated at the start of every segment, so that old
//!   segments can be deleted entirely.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod dry_run;
mod record;
mod recover;
pub mod reserve;
mod segment;
mod tail;
#[cfg(test)]
mod tests;
mod writer;

use std::{
    collections::BTreeMap,
    io,
    path::PathBuf,
    sync::{Arc, OnceLock},
    thread,
};

use parking_lot::RwLock;
use tokio::sync::{Semaphore, mpsc};
use writer::{Command, Writer};

pub use record::{FIRST_MARK, Position, Record};
use weir_core::disk::{Disk, DiskFile, read_exact_at};

/// Maximum payload size of a record. The largest Raft log entry (one client message) is far
/// smaller.
pub(crate) const MAX_PAYLOAD_BYTES: usize = 32 << 20;

/// Upper bound of [`JournalConfig::segment_bytes`]. Offsets in a segment are 32 bits wide, and each
/// segment is read into memory in full when the journal is opened.
const MAX_SEGMENT_BYTES: u64 = 512 << 20;

/// Maximum number of bytes queued for writing. It is twice the maximum payload, so that one record
/// can be queued while another is written.
const QUEUE_BYTES: usize = 2 * MAX_PAYLOAD_BYTES;

/// Memory overhead of a queued record in addition to its payload, in bytes.
const RECORD_OVERHEAD_BYTES: usize = 256;

/// Directory and segment size of a journal.
#[derive(Clone, Debug)]
pub struct JournalConfig {
    /// Directory of the segment files. It is created if missing.
    pub dir: PathBuf,
    /// Size at which a new segment is started, provided that the disk has space for another file.
    pub segment_bytes: u64,
}

impl JournalConfig {
    /// Returns a configuration with 64 MiB segments. At that size segments are rarely removed, and
    /// scanning one when the journal is opened takes well under a second.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self {
            dir: dir.into(),
            segment_bytes: 64 << 20,
        }
    }
}

/// Error from opening, reading or writing a journal.
#[derive(Clone, Debug, thiserror::Error)]
pub enum JournalError {
    /// A write or sync failed, now or earlier; nothing will be written again.
    #[error("the journal is unusable after an I/O error ({doing})")]
    Fenced {
        doing: &'static str,
        #[source]
        source: Arc<io::Error>,
    },
    /// Synced data is missing or has changed. `file` is relative to the root of the disk.
    #[error(
        "{} is damaged at offset {offset}: {what}. Durable state, including votes, is lost, so \
         this node must not continue with this data",
        file.display()
    )]
    Damaged {
        file: PathBuf,
        offset: u64,
        what: String,
    },
    /// Another version of the program wrote the file.
    #[error("{} has format {found}; this version reads {known}", file.display())]
    UnknownVersion {
        file: PathBuf,
        found: u32,
        known: u32,
    },
    /// Another version of the program wrote a record. The journal is left as it is.
    #[error(
        "{} has a record at offset {offset} that this version does not know: {what}; \
         start the node with the weir that wrote it",
        file.display()
    )]
    UnknownRecord {
        file: PathBuf,
        offset: u64,
        what: String,
    },
    #[error("a record of {len} bytes is larger than {MAX_PAYLOAD_BYTES}")]
    TooLarge { len: usize },
    /// Opening or reading a file failed. The journal is unchanged.
    #[error("cannot {doing} {}", file.display())]
    Io {
        doing: &'static str,
        file: PathBuf,
        #[source]
        source: Arc<io::Error>,
    },
}

impl From<JournalError> for io::Error {
    fn from(error: JournalError) -> Self {
        Self::other(error)
    }
}

/// Callback for each record when a journal is opened: its position, kind and payload.
/// An error ends the replay.
pub type Replay<'a> = &'a mut dyn FnMut(Position, u8, &[u8]) -> Result<(), BadRecord>;

/// Reason why a record cannot be replayed.
#[derive(Debug)]
pub enum BadRecord {
    /// The record's content differs from what was written.
    Damaged(String),
    /// The record was written by another version of the program.
    Unknown(String),
}

/// Callback that receives the positions of records once they are durable, or an error if they may
/// not be.
pub type Done = Box<dyn FnOnce(Result<Vec<Position>, JournalError>) + Send>;

/// A handle for appending to and reading from a journal. Clones share the same journal.
///
/// Dropping the last clone writes all queued records and waits for the writer thread to end.
#[derive(Clone)]
pub struct Journal {
    inner: Arc<Inner>,
}

struct Inner {
    shared: Arc<JournalState>,
    // Both options are `None` only during `drop`.
    commands: Option<mpsc::UnboundedSender<Command>>,
    writer: Option<thread::JoinHandle<()>>,
}

/// State shared between the journal handles and the writer thread.
struct JournalState {
    disk: Arc<dyn Disk>,
    config: JournalConfig,
    segments: RwLock<BTreeMap<u64, Arc<dyn DiskFile>>>,
    /// One permit for each free byte in the write queue. This bounds the channel.
    queue_space: Arc<Semaphore>,
    fenced: OnceLock<JournalError>,
}

impl Journal {
    /// Opens the journal, creating it if the directory has none, and passes every record to
    /// `replay` in the order in which it was appended. This call blocks.
    ///
    /// Everything replayed is durable when this returns.
    pub fn open(
        disk: Arc<dyn Disk>,
        mut config: JournalConfig,
        replay: Replay<'_>,
    ) -> Result<Self, JournalError> {
        config.segment_bytes = config.segment_bytes.min(MAX_SEGMENT_BYTES);
        let recovered = recover::recover(&*disk, &config, replay)?;
        let shared = Arc::new(JournalState {
            disk,
            config,
            segments: RwLock::new(recovered.segments),
            queue_space: Arc::new(Semaphore::new(QUEUE_BYTES)),
            fenced: OnceLock::new(),
        });
        let (commands, queue) = mpsc::unbounded_channel();
        let writer = Writer::new(shared.clone(), recovered.tail, recovered.marks);
        let writer = writer
            .start(queue)
            .map_err(|error| shared.io("start the writer of", &shared.config.dir, error))?;
        Ok(Self {
            inner: Arc::new(Inner {
                shared,
                commands: Some(commands),
                writer,
            }),
        })
    }

    /// Queues records, waiting while the queue is full. Records are written in call order. `done`
    /// is called in the same order on the writer thread, and must not block. If this returns an
    /// error, `done` is never called.
    pub async fn append(&self, records: Vec<Record>, done: Done) -> Result<(), JournalError> {
        let too_large = records.iter().map(|record| record.payload.len()).max();
        if let Some(len) = too_large.filter(|len| *len > MAX_PAYLOAD_BYTES) {
            return Err(JournalError::TooLarge { len });
        }
        let shared = &self.inner.shared;
        let permit = shared
            .queue_space
            .clone()
            .acquire_many_owned(cost(&records))
            .await;
        let permit = permit.expect("the queue's semaphore is never closed");
        self.send(Command::Append {
            records,
            done,
            _permit: permit,
        })
    }

    /// Queues records without waiting and without a completion callback. Does nothing if the queue
    /// is full or the journal is fenced.
    pub fn append_now(&self, records: Vec<Record>) {
        let bytes = (cost(&records) as usize).saturating_sub(RECORD_OVERHEAD_BYTES);
        self.try_append(bytes, || records);
    }

    /// Queues the records that `make` returns, which should total about `bytes`, without waiting
    /// and without a completion callback. If the queue is full, returns `false` without calling
    /// `make`.
    pub fn try_append(&self, bytes: usize, make: impl FnOnce() -> Vec<Record>) -> bool {
        let cost = (bytes + RECORD_OVERHEAD_BYTES).min(QUEUE_BYTES) as u32;
        let permit = self
            .inner
            .shared
            .queue_space
            .clone()
            .try_acquire_many_owned(cost);
        permit.is_ok_and(|permit| {
            let command = Command::Append {
                records: make(),
                done: Box::new(drop),
                _permit: permit,
            };
            // A failure is reported through `fenced`.
            let _ = self.send(command);
            true
        })
    }

    /// Returns the error that fenced the journal, if any. A fenced journal accepts no more writes.
    #[must_use]
    pub fn fenced(&self) -> Option<&JournalError> {
        self.inner.shared.fenced.get()
    }

    /// Removes the segments before `segment`, oldest first, once all queued records are durable.
    /// The current segment is never removed.
    pub fn remove_before(&self, segment: u64, done: Done) -> Result<(), JournalError> {
        self.send(Command::RemoveBefore { segment, done })
    }

    /// Reads a record and verifies its checksum. This call blocks.
    pub fn read(&self, position: Position) -> Result<Vec<u8>, JournalError> {
        let shared = &self.inner.shared;
        let path = segment::path(&shared.config.dir, position.segment);
        let file = {
            let segments = shared.segments.read();
            segments.get(&position.segment).cloned()
        };
        let file = file.ok_or_else(|| {
            shared.io(
                "read the removed segment",
                &path,
                io::ErrorKind::NotFound.into(),
            )
        })?;
        let bytes = read_exact_at(&*file, position.stored_len(), position.offset.into())
            .map_err(|error| shared.io("read", &path, error))?;
        let payload = record::check(position.segment, position.offset, &bytes)
            .filter(|found| found.payload.len() == position.len as usize)
            .map(|found| found.payload.to_vec());
        payload.ok_or_else(|| JournalError::Damaged {
            file: path,
            offset: position.offset.into(),
            what: "the record does not match its checksum".into(),
        })
    }

    fn send(&self, command: Command) -> Result<(), JournalError> {
        if let Some(error) = self.inner.shared.fenced.get() {
            return Err(error.clone());
        }
        let sent = self
            .inner
            .commands
            .as_ref()
            .map(|queue| queue.send(command));
        match sent {
            Some(Ok(())) => Ok(()),
            // The writer ends only when the journal is dropped, or by a panic in a callback.
            Some(Err(_)) | None => Err(JournalError::Fenced {
                doing: "write",
                source: Arc::new(io::Error::other("the writer has stopped")),
            }),
        }
    }
}

/// Returns the queue capacity that the records use, in bytes. A group larger than the queue counts
/// as the whole queue, so it waits until the queue is empty.
fn cost(records: &[Record]) -> u32 {
    let bytes = records
        .iter()
        .map(|record| record.payload.len() + RECORD_OVERHEAD_BYTES);
    bytes.sum::<usize>().min(QUEUE_BYTES) as u32
}

impl JournalState {
    fn io(&self, doing: &'static str, file: &std::path::Path, error: io::Error) -> JournalError {
        JournalError::Io {
            doing,
            file: file.to_owned(),
            source: Arc::new(error),
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        drop(self.commands.take());
        if let Some(writer) = self.writer.take()
            // A callback may hold the last clone; the writer cannot wait for itself.
            && writer.thread().id() != thread::current().id()
        {
            // The writer only panics if a callback does, and that panic has already been reported.
            let _ = writer.join();
        }
    }
}
