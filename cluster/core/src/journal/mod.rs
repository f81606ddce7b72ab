//! Journal (write-ahead log): append-only files of checksummed records.
//!
//! [`disk`] is the thin layer under everything that writes files.
//!
//! A [`Journal`] is a directory of segments, `<sequence>.segment`, each longer
//! than its records by a stretch of zeros, so that a sync rarely has to write
//! the file's length as well:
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
//! Numbers are little-endian. A record's checksum covers the segment's sequence
//! and the record's place in it as well, so that no bytes inside a payload pass
//! for a record.
//!
//! Invariants:
//!
//! - A batch is what one write and one sync carry; the next batch is written
//!   only after the sync succeeded. So a bad place may be cut off as a torn
//!   tail unless a batch that begins behind it is there: then it had been
//!   synced, and is damage. Each record names the start of its batch for this.
//!   (The tempting rule, "a valid record behind a bad one means damage", takes
//!   a batch whose first sector was lost for damage, and stops a healthy node.)
//! - A segment is used only after it, its name and all before it are synced,
//!   and says where the one before ends: so only the last can have a torn tail.
//! - The first failed write or sync fences the journal for good. After a
//!   failed sync the kernel may have dropped the bytes and yet show them; so the
//!   last batch is written again when the journal is next opened.
//! - A *mark* (a kind of [`FIRST_MARK`] and up) stands until the next of its
//!   kind. The latest of each is repeated at the head of every segment, so that
//!   old segments can be removed whole.

#[doc(hidden)]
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

use crate::disk::{Disk, DiskFile};
pub use record::{FIRST_MARK, Position, Record};

#[doc(hidden)]
pub use crate::disk;

/// Largest payload. The log's largest entry (one client message) is far below.
pub const MAX_PAYLOAD_BYTES: usize = 32 << 20;

/// Most that [`JournalConfig::segment_bytes`] may ask for; offsets in a segment
/// have 32 bits, and one is read whole when the journal is opened.
const MAX_SEGMENT_BYTES: u64 = 512 << 20;

/// Most bytes that wait to be written. Twice the largest payload, so that one is
/// queued while another is written.
const QUEUE_BYTES: usize = 2 * MAX_PAYLOAD_BYTES;

/// Bytes that a queued record takes besides its payload.
const QUEUED_RECORD_BYTES: usize = 256;

/// Directory and segment size of a journal.
#[derive(Clone, Debug)]
pub struct JournalConfig {
    /// The directory; created if missing.
    pub dir: PathBuf,
    /// A segment that has reached this many bytes is followed by a new one, if
    /// the disk has room for another file.
    pub segment_bytes: u64,
}

impl JournalConfig {
    /// Segments of 64 MiB: removal is coarse enough to be rare, and scanning
    /// one when the journal is opened takes well under a second.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self {
            dir: dir.into(),
            segment_bytes: 64 << 20,
        }
    }
}

/// Error of a journal.
#[derive(Clone, Debug, thiserror::Error)]
pub enum JournalError {
    /// A write or sync failed, now or earlier; nothing will be written again.
    #[error("the journal is unusable after an I/O error ({doing})")]
    Fenced {
        doing: &'static str,
        #[source]
        source: Arc<io::Error>,
    },
    /// Synced data is missing, or is not as it was written. The file is relative
    /// to the disk.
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
    /// Reading, or opening, failed; the journal is as it was.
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
    /// It is not what was written there.
    Damaged(String),
    /// Another version wrote it.
    Unknown(String),
}

/// Callback for when records are durable, with their positions; or with an error
/// if they may not be.
pub type Done = Box<dyn FnOnce(Result<Vec<Position>, JournalError>) + Send>;

/// A journal, to append to and to read. Clones are the same journal.
///
/// When the last clone is dropped, what was appended is written, and then the
/// thread that writes has ended.
#[derive(Clone)]
pub struct Journal {
    inner: Arc<Inner>,
}

struct Inner {
    shared: Arc<JournalState>,
    // Both are taken in drop only.
    commands: Option<mpsc::UnboundedSender<Command>>,
    writer: Option<thread::JoinHandle<()>>,
}

/// State that handles and the writer thread share.
struct JournalState {
    disk: Arc<dyn Disk>,
    config: JournalConfig,
    segments: RwLock<BTreeMap<u64, Arc<dyn DiskFile>>>,
    /// Free bytes of the queue; they bound the channel.
    room: Arc<Semaphore>,
    fenced: OnceLock<JournalError>,
}

impl Journal {
    /// Opens the journal, begins one if the directory has none, and hands every
    /// record in the order of appending to `replay`. Blocks.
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
            room: Arc::new(Semaphore::new(QUEUE_BYTES)),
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

    /// Queues records, waiting while the queue is full. They are written in the
    /// order of the calls, and `done` is called in that order too, on the
    /// writer's thread; it must not block. After an error `done` was dropped uncalled.
    pub async fn append(&self, records: Vec<Record>, done: Done) -> Result<(), JournalError> {
        let too_large = records.iter().map(|record| record.payload.len()).max();
        if let Some(len) = too_large.filter(|len| *len > MAX_PAYLOAD_BYTES) {
            return Err(JournalError::TooLarge { len });
        }
        let shared = &self.inner.shared;
        let room = shared.room.clone().acquire_many_owned(cost(&records)).await;
        let room = room.expect("the queue's semaphore is never closed");
        self.send(Command::Append {
            records,
            done,
            _room: room,
        })
    }

    /// Queues records without waiting and without an answer; does nothing if
    /// there is no room or the journal is fenced.
    pub fn append_now(&self, records: Vec<Record>) {
        let bytes = (cost(&records) as usize).saturating_sub(QUEUED_RECORD_BYTES);
        self.try_append(bytes, || records);
    }

    /// Queues the records that `make` returns, which take about `bytes`, without waiting and
    /// without an answer. If there is no room, `make` is not called and this returns `false`.
    pub fn try_append(&self, bytes: usize, make: impl FnOnce() -> Vec<Record>) -> bool {
        let cost = (bytes + QUEUED_RECORD_BYTES).min(QUEUE_BYTES) as u32;
        let room = self.inner.shared.room.clone().try_acquire_many_owned(cost);
        room.is_ok_and(|room| {
            let command = Command::Append {
                records: make(),
                done: Box::new(drop),
                _room: room,
            };
            // A failure shows in `fenced`.
            let _ = self.send(command);
            true
        })
    }

    /// The error since which nothing is written, if there was one.
    #[must_use]
    pub fn fenced(&self) -> Option<&JournalError> {
        self.inner.shared.fenced.get()
    }

    /// Removes the segments before `segment`, oldest first, after everything
    /// queued is durable. The one being written stays in any case.
    pub fn remove_before(&self, segment: u64, done: Done) -> Result<(), JournalError> {
        self.send(Command::RemoveBefore { segment, done })
    }

    /// Reads a record back and checks it. Blocks.
    pub fn read(&self, position: Position) -> Result<Vec<u8>, JournalError> {
        let shared = &self.inner.shared;
        let path = segment::path(&shared.config.dir, position.segment);
        let file = {
            let segments = shared.segments.read();
            segments.get(&position.segment).cloned()
        };
        let file =
            file.ok_or_else(|| shared.io("read removed", &path, io::ErrorKind::NotFound.into()))?;
        let bytes = disk::read_exact_at(&*file, position.stored_len(), position.offset.into())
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

/// Bytes of room that records take in the queue. A group larger than the queue
/// waits until it is alone.
fn cost(records: &[Record]) -> u32 {
    let bytes = records
        .iter()
        .map(|record| record.payload.len() + QUEUED_RECORD_BYTES);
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
            // It panics only if a callback does, and that was reported there.
            let _ = writer.join();
        }
    }
}
