//! Raft's log on disk: entries, vote and marks in a [journal](weir_journal).
//!
//! Every change is stored as a record, in the order in which openraft made the changes:
//!
//! ```text
//! kind  1  entry      an Entry
//!       2  truncated  Option<LogId>: entries after it are discarded
//!    0x80  vote       a Vote          ┐ marks: the latest applies, and is
//!    0x81  purged     a LogId         │ repeated at the head of every segment
//!    0x82  committed  Option<LogId>   ┘
//! ```
//!
//! Values are encoded by `raft::codec`. Storing all records in one journal preserves their order on
//! disk without a sync between them: a vote is never durable unless the entries appended before it
//! are too.
//!
//! Invariants:
//!
//! - `append` returns once the entries are readable, and calls its callback after the sync.
//!   `save_vote`, `truncate_after` and `purge` return after the sync.
//! - `save_committed` does not wait. The commit index is written with the next record, or when the
//!   store is dropped. After a crash it may be out of date, which openraft allows. (A separate sync
//!   would double the number of syncs in a quiet cluster.)
//! - A purge removes whole segments, and only those whose entries are all purged.
//! - Recent entries are cached up to [`LogConfig::cache_bytes`], and unwritten entries are always
//!   in memory. Older entries are read from the journal.

pub(super) mod compaction;
mod index;
pub(super) mod salvage;
#[cfg(test)]
mod tests;

use std::{fmt::Debug, io, num::NonZeroU8, ops::RangeBounds, path::PathBuf, sync::Arc};

use openraft::{
    RaftLogReader,
    storage::{IOFlushed, LogState, RaftLogStorage},
};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;
use weir_core::{blocking, disk::Disk};
use weir_journal::{Done, Journal, JournalConfig, JournalError, Position, Record};

use self::index::{Index, Source};
use crate::{
    codec::{self, Codec},
    types::{Entry, LogId, TypeConfig, Vote},
};

/// Maximum number of bytes of entries in one read for a follower. This fills several messages.
const READ_BYTES: usize = 4 << 20;

/// Size of a journal segment. Purged entries stay on disk, and are read at every start, until their
/// whole segment can be removed. A quiet cluster takes years to fill even this much.
const SEGMENT_BYTES: u64 = 4 << 20;

/// Settings of the Raft log.
#[derive(Clone, Debug)]
pub struct LogConfig {
    pub journal: JournalConfig,
    /// Maximum number of bytes of recent entries that are cached in memory, for followers that are
    /// nearly up to date. A smaller cache causes more disk reads. The encoded size is counted; in
    /// memory a push takes three times as much.
    pub cache_bytes: usize,
    /// Total size of new entries, in bytes, that triggers a snapshot regardless of their number.
    pub snapshot_bytes: u64,
}

impl Default for LogConfig {
    /// Uses the directory `log`, segments of 4 MiB, a cache of 2 MiB (about 10,000 pushes), and a
    /// snapshot after 256 MiB. With ordinary pushes, `raft.snapshot_entries` is reached first.
    fn default() -> Self {
        Self {
            journal: JournalConfig {
                dir: PathBuf::from("log"),
                segment_bytes: SEGMENT_BYTES,
            },
            cache_bytes: 2 << 20,
            snapshot_bytes: 256 << 20,
        }
    }
}

/// A node's Raft log. Clones refer to the same log.
#[derive(Clone)]
pub struct LogStore {
    inner: Arc<Inner>,
}

struct Inner {
    journal: Journal,
    snapshot_bytes: u64,
    /// The in-memory index. A blocking mutex: callers and the journal's writer only hold it for
    /// short synchronous sections.
    index: Arc<Mutex<Index>>,
    /// Held from a change of the index until its records are queued, so that the index and the
    /// journal see changes in the same order.
    order: tokio::sync::Mutex<()>,
}

impl LogStore {
    /// Opens the log in a directory of `disk`, or creates an empty one. Blocks.
    ///
    /// A torn tail is truncated, since it was never acknowledged as durable. Any other corruption
    /// is reported as [`JournalError::Damaged`]. A log written by another version is rejected and
    /// left unchanged.
    pub fn open(disk: Arc<dyn Disk>, config: LogConfig) -> Result<Self, JournalError> {
        let mut index = Index::new(config.cache_bytes);
        let dir = config.journal.dir.clone();
        let journal = Journal::open(disk, config.journal, &mut |position, kind, payload| {
            index.replay(position, kind, payload)
        })?;
        index.check().map_err(|(at, what)| JournalError::Damaged {
            file: at.file(&dir),
            offset: at.offset.into(),
            what,
        })?;
        Ok(Self {
            inner: Arc::new(Inner {
                journal,
                snapshot_bytes: config.snapshot_bytes,
                index: Arc::new(Mutex::new(index)),
                order: tokio::sync::Mutex::new(()),
            }),
        })
    }

    /// Returns `true` if the log has neither an entry nor a vote.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        let index = self.inner.index();
        index.last().is_none() && index.vote.is_none()
    }

    /// Applies a change and waits until it is durable. `change` updates the index and returns the
    /// journal record to write.
    async fn write(&self, change: impl FnOnce(&mut Index) -> Record) -> Result<(), JournalError> {
        let (sender, result) = oneshot::channel();
        let order = self.inner.order.lock().await;
        let records = {
            let mut index = self.inner.index();
            let mut records: Vec<Record> = committed_record(&mut index).into_iter().collect();
            records.push(change(&mut index));
            records
        };
        // The caller may have stopped waiting.
        let done: Done = Box::new(move |written| drop(sender.send(written)));
        self.inner.journal.append(records, done).await?;
        drop(order);
        durable(result).await
    }

    async fn read(
        &self,
        range: impl RangeBounds<u64> + Clone,
        max_bytes: usize,
    ) -> io::Result<Vec<Entry>> {
        loop {
            let (sources, purged) = {
                let index = self.inner.index();
                (index.sources(range.clone(), max_bytes), index.purged)
            };
            match self.fetch(sources).await {
                // The entry was purged and its file removed after the index lookup, so retry.
                Err(_) if self.inner.index().purged != purged => {}
                fetched => return fetched,
            }
        }
    }

    async fn fetch(&self, sources: Vec<Source>) -> io::Result<Vec<Entry>> {
        let cached = |source: &Source| matches!(source, Source::Memory(_));
        if sources.iter().all(cached) {
            return self.inner.fetch(sources);
        }
        let inner = self.inner.clone();
        let fetched = blocking::run(move || inner.fetch(sources)).await;
        fetched.map_err(io::Error::other)?
    }
}

impl Inner {
    fn index(&self) -> MutexGuard<'_, Index> {
        // No critical section leaves the index partly updated.
        self.index.lock()
    }

    /// Loads entries from the cache or the journal. Blocks if an entry is not cached.
    fn fetch(&self, sources: Vec<Source>) -> io::Result<Vec<Entry>> {
        let fetch = |source| match source {
            Source::Memory(entry) => Ok(Entry::clone(&entry)),
            Source::File(position) => {
                let payload = self.journal.read(position)?;
                codec::decode(&payload).map_err(io::Error::other)
            }
        };
        sources.into_iter().map(fetch).collect()
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        let record = committed_record(&mut self.index());
        if let Some(record) = record {
            // The queue is almost always empty here. If it is full, the older commit index remains
            // valid.
            self.journal.append_now(vec![record]);
        }
    }
}

/// Returns a record of the commit index if that has changed since it was last queued, and clears
/// the pending flag.
fn committed_record(index: &mut Index) -> Option<Record> {
    let is_pending = std::mem::take(&mut index.is_committed_pending);
    is_pending.then(|| record(index::COMMITTED, &index.committed))
}

fn record<T: Codec>(kind: u8, value: &T) -> Record {
    Record {
        kind: NonZeroU8::new(kind).unwrap_or(NonZeroU8::MIN),
        payload: codec::encode(value),
    }
}

async fn durable(
    result: oneshot::Receiver<Result<Vec<Position>, JournalError>>,
) -> Result<(), JournalError> {
    let result = result.await.unwrap_or_else(|_| {
        Err(JournalError::Fenced {
            doing: "write",
            source: Arc::new(io::Error::other("the writer has stopped")),
        })
    });
    result.map(drop)
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        self.read(range, usize::MAX).await
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        self.read(start..end, READ_BYTES).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.inner.index().vote)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let index = self.inner.index();
        Ok(LogState {
            last_purged_log_id: index.purged,
            last_log_id: index.last(),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        self.write(|_| record(index::VOTE, vote)).await?;
        self.inner.index().vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        let mut index = self.inner.index();
        index.is_committed_pending |= index.committed != committed;
        index.committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.inner.index().committed)
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<TypeConfig>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let mut records = Vec::new();
        let mut encoded = Vec::new();
        for entry in entries {
            let record = record(index::ENTRY, &entry);
            encoded.push((entry, record.payload.len()));
            records.push(record);
        }
        let first = encoded.first().map(|(entry, _)| entry.log_id);
        let _order = self.inner.order.lock().await;
        let (append, marks) = {
            let mut index = self.inner.index();
            if let Some(reason) = first.and_then(|first| index.rejection(first)) {
                return Err(io::Error::new(io::ErrorKind::InvalidInput, reason));
            }
            let mark = committed_record(&mut index);
            let marks = usize::from(mark.is_some());
            records.splice(0..0, mark);
            (index.append(encoded), marks)
        };
        // The writer gets the index alone. If it held the whole log, even for a moment, it could
        // be the last owner, and the log would still be open after its user had dropped it.
        let index = self.inner.index.clone();
        let done: Done = Box::new(move |written| {
            if let (Ok(positions), Some(first)) = (&written, first) {
                let positions = &positions[marks..];
                index.lock().written(append, first.index, positions);
            }
            callback.io_completed(written.map(drop).map_err(io::Error::from));
        });
        self.inner.journal.append(records, done).await?;
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        let change = |index: &mut Index| {
            index.truncate_after(last);
            record(index::TRUNCATED, &last)
        };
        Ok(self.write(change).await?)
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        let change = |index: &mut Index| {
            index.purge(upto);
            record(index::PURGED, &index.purged.unwrap_or(upto))
        };
        self.write(change).await?;
        let oldest = self.inner.index().oldest_segment();
        if let Some(segment) = oldest {
            // An error fences the journal, and is logged there.
            let done: Done = Box::new(drop);
            self.inner.journal.remove_before(segment, done)?;
        }
        Ok(())
    }
}
