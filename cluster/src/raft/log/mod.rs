//! Raft's log on disk: entries, vote and marks in a [journal](weir_core::journal).
//!
//! Every change is a record, in the order openraft made the changes:
//!
//! ```text
//! kind  1  entry      an Entry
//!       2  truncated  Option<LogId>: entries after it are no more
//!    0x80  vote       a Vote          ┐ marks: the latest stands, and is
//!    0x81  purged     a LogId         │ repeated at the head of every segment
//!    0x82  committed  Option<LogId>   ┘
//! ```
//!
//! Values are encoded by `raft::codec`. One file for all of them keeps
//! their order on disk without a sync between: a vote can never be there
//! without the entries appended before it.
//!
//! Invariants:
//!
//! - `append` returns when the entries are readable, and its callback is called
//!   after the sync; `save_vote`, `truncate_after` and `purge` return after it.
//! - `save_committed` waits for nothing. The mark is written with the next
//!   record, or when the store is dropped; after a crash it may be an older one, which
//!   openraft allows. (A sync for it alone would double the syncs of a quiet cluster.)
//! - A purge removes whole segments, and only those whose every entry is purged.
//! - Entries are in memory up to [`LogConfig::cache_bytes`], those not yet
//!   written besides; older ones are read from their place in the files.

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
use weir_core::{
    blocking,
    disk::Disk,
    journal::{Done, Journal, JournalConfig, JournalError, Position, Record},
};

use self::index::{Index, Source};
use crate::raft::{
    codec::{self, Codec},
    types::{Entry, LogId, TypeConfig, Vote},
};

/// Most bytes of entries read for one follower at once. Several messages' worth.
const READ_BYTES: usize = 4 << 20;

/// Settings of Raft's log.
#[derive(Clone, Debug)]
pub struct LogConfig {
    pub journal: JournalConfig,
    /// Most bytes of recent entries that are kept in memory as well, for
    /// followers that are nearly up to date. Fewer means more reads. They are counted as
    /// encoded: in memory a push takes three times that.
    pub cache_bytes: usize,
    /// Bytes of entries after which a snapshot is made, however few entries they are.
    pub snapshot_bytes: u64,
}

impl Default for LogConfig {
    /// The directory `log`, segments of 64 MiB, 2 MiB in memory, which are some 10,000 pushes, and a
    /// snapshot after 256 MiB, which ordinary pushes do not reach before `raft.snapshot_entries`.
    fn default() -> Self {
        Self {
            journal: JournalConfig::new(PathBuf::from("log")),
            cache_bytes: 2 << 20,
            snapshot_bytes: 256 << 20,
        }
    }
}

/// The log of one node. Clones are the same log.
#[derive(Clone)]
pub struct LogStore {
    inner: Arc<Inner>,
}

struct Inner {
    journal: Journal,
    snapshot_bytes: u64,
    /// A blocking mutex: held for short synchronous sections, also by the journal's writer.
    index: Mutex<Index>,
    /// Held from a change of the index until its records are queued, so that
    /// both have the same order.
    order: tokio::sync::Mutex<()>,
}

impl LogStore {
    /// Opens the log in a directory of `disk`, or begins one. Blocks.
    ///
    /// A torn tail, which nobody was told is safe, is cut off. Anything else
    /// that is not as written is [`JournalError::Damaged`]; what another version wrote
    /// is rejected and left as it is.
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
                index: Mutex::new(index),
                order: tokio::sync::Mutex::new(()),
            }),
        })
    }

    /// `true` if the log has neither an entry nor a vote.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        let index = self.inner.index();
        index.last().is_none() && index.vote.is_none()
    }

    /// Makes a change and waits until it is durable. `change` updates the index and
    /// returns the record of it.
    async fn write(&self, change: impl FnOnce(&mut Index) -> Record) -> Result<(), JournalError> {
        let (told, result) = oneshot::channel();
        let order = self.inner.order.lock().await;
        let records = {
            let mut index = self.inner.index();
            let mut records: Vec<Record> = committed_record(&mut index).into_iter().collect();
            records.push(change(&mut index));
            records
        };
        // Nobody may wait any more.
        let done: Done = Box::new(move |written| drop(told.send(written)));
        self.inner.journal.append(records, done).await?;
        drop(order);
        durable(result).await
    }

    async fn read(
        &self,
        range: impl RangeBounds<u64> + Clone,
        most_bytes: usize,
    ) -> io::Result<Vec<Entry>> {
        loop {
            let (sources, purged) = {
                let index = self.inner.index();
                (index.sources(range.clone(), most_bytes), index.purged)
            };
            match self.fetch(sources).await {
                // Purged, and its file removed, since the index was asked.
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
        // No section under it stops half way.
        self.index.lock()
    }

    /// Blocks if an entry is not in memory.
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
            // The queue is empty or nearly so; if not, an older mark has to do.
            self.journal.append_now(vec![record]);
        }
    }
}

/// Takes the record of the commit index, if it has changed since it was written.
fn committed_record(index: &mut Index) -> Option<Record> {
    let waits = std::mem::take(&mut index.committed_waits);
    waits.then(|| record(index::COMMITTED, &index.committed))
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
        index.committed_waits |= index.committed != committed;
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
            if let Some(why) = first.and_then(|first| index.rejection(first)) {
                return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
            }
            let mark = committed_record(&mut index);
            let marks = usize::from(mark.is_some());
            records.splice(0..0, mark);
            (index.append(encoded), marks)
        };
        let inner = Arc::downgrade(&self.inner);
        let done: Done = Box::new(move |written| {
            if let (Ok(positions), Some(first), Some(inner)) = (&written, first, inner.upgrade()) {
                let positions = &positions[marks..];
                inner.index().written(append, first.index, positions);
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
