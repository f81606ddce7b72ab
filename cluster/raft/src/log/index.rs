//! In-memory index of the Raft log: its entries and their positions in the journal.

use std::{
    collections::VecDeque,
    ops::{Bound, RangeBounds},
    sync::Arc,
};

use weir_core::Error;
use weir_journal::{BadRecord, FIRST_MARK, Position};

use crate::{
    codec,
    types::{Entry, LogId, Vote},
};

pub(super) const ENTRY: u8 = 1;
pub(super) const TRUNCATED: u8 = 2;
pub(super) const VOTE: u8 = FIRST_MARK;
pub(super) const PURGED: u8 = FIRST_MARK + 1;
pub(super) const COMMITTED: u8 = FIRST_MARK + 2;

/// The state of the log, including changes that are queued but not yet written.
#[derive(Default)]
pub(super) struct Index {
    slots: VecDeque<Slot>,
    pub(super) vote: Option<Vote>,
    pub(super) purged: Option<LogId>,
    pub(super) committed: Option<LogId>,
    /// `true` if `committed` has changed and is not queued yet. It is written with the next record.
    pub(super) is_committed_pending: bool,
    cached_bytes: usize,
    /// Maximum number of bytes of cached entries. Entries that are not written yet may exceed it.
    cache_bytes: usize,
    /// Number of slots at the front whose entries are no longer cached.
    uncached: usize,
    appends: u64,
}

struct Slot {
    log_id: LogId,
    /// Length of the encoded entry, in bytes.
    bytes: usize,
    /// Cumulative length of the entries up to and including this one, from an arbitrary origin.
    end: u64,
    cached: Option<Arc<Entry>>,
    /// Position of the entry in the journal, or `None` until it has been written.
    position: Option<Position>,
    /// Sequence number of the append that added the entry. After a truncation, the same index may
    /// be appended again before the first append has been written.
    append: u64,
}

/// The location from which a log entry can be read.
pub(super) enum Source {
    Memory(Arc<Entry>),
    File(Position),
}

impl Index {
    pub(super) fn new(cache_bytes: usize) -> Self {
        Self {
            cache_bytes,
            ..Self::default()
        }
    }

    pub(super) fn last(&self) -> Option<LogId> {
        self.slots.back().map(|slot| slot.log_id).or(self.purged)
    }

    /// Returns an error message if `log_id` is not a valid id for the next entry.
    pub(super) fn rejection(&self, log_id: LogId) -> Option<String> {
        let next = match self.slots.back() {
            Some(slot) => slot.log_id.index + 1,
            None => self.purged.map_or(log_id.index, |purged| purged.index + 1),
        };
        (log_id.index != next).then(|| format!("expected entry {next}, found {}", log_id.index))
    }

    /// Adds entries, each given with its encoded length. Returns the sequence number of this
    /// append, to be passed to [`Index::written`].
    pub(super) fn append(&mut self, entries: Vec<(Entry, usize)>) -> u64 {
        self.appends += 1;
        for (entry, bytes) in entries {
            self.push(entry, bytes, None);
        }
        self.appends
    }

    fn push(&mut self, entry: Entry, bytes: usize, position: Option<Position>) {
        self.cached_bytes += bytes;
        let start = self.slots.back().map_or(0, |slot| slot.end);
        self.slots.push_back(Slot {
            end: start + bytes as u64,
            log_id: entry.log_id,
            bytes,
            cached: Some(Arc::new(entry)),
            position,
            append: self.appends,
        });
        self.shrink_cache();
    }

    /// Records the journal positions at which the entries of an append were written. `first` is the
    /// log index of its first entry.
    pub(super) fn written(&mut self, append: u64, first: u64, positions: &[Position]) {
        for (index, position) in (first..).zip(positions) {
            let slot = self.offset(index).and_then(|at| self.slots.get_mut(at));
            if let Some(slot) = slot.filter(|slot| slot.append == append) {
                slot.position = Some(*position);
            }
        }
        self.shrink_cache();
    }

    pub(super) fn truncate_after(&mut self, last: Option<LogId>) {
        let retained = match last {
            Some(last) => self.offset(last.index.saturating_add(1)).unwrap_or(0),
            None => 0,
        };
        for slot in self.slots.split_off(retained.min(self.slots.len())) {
            self.forget(&slot);
        }
        self.uncached = self.uncached.min(self.slots.len());
    }

    pub(super) fn purge(&mut self, upto: LogId) {
        let removed = self.offset(upto.index.saturating_add(1)).unwrap_or(0);
        let retained = self.slots.split_off(removed.min(self.slots.len()));
        for slot in std::mem::replace(&mut self.slots, retained) {
            self.forget(&slot);
        }
        self.uncached = self.uncached.saturating_sub(removed);
        self.purged = self.purged.max(Some(upto));
    }

    /// Returns the index of the last entry that is followed by at least `bytes` bytes of entries,
    /// or 0 if there is no such entry.
    pub(super) fn last_before(&self, bytes: u64) -> u64 {
        let end = self.slots.back().map_or(0, |slot| slot.end);
        let count = self.slots.partition_point(|slot| slot.end + bytes <= end);
        count
            .checked_sub(1)
            .map_or(0, |at| self.slots[at].log_id.index)
    }

    /// Returns the oldest journal segment that holds an entry, or `None` if the first entry has not
    /// been written yet.
    pub(super) fn oldest_segment(&self) -> Option<u64> {
        match self.slots.front() {
            // Entries with a higher index were appended later.
            Some(slot) => slot.position.map(|position| position.segment),
            None => Some(u64::MAX),
        }
    }

    /// Returns the locations of the entries in `range`, up to a total of `max_bytes`. The first
    /// entry is included even if it is larger.
    pub(super) fn sources(&self, range: impl RangeBounds<u64>, max_bytes: usize) -> Vec<Source> {
        let front = self.slots.front().map_or(0, |slot| slot.log_id.index);
        let start = match range.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(start) => start.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let skipped = start.saturating_sub(front) as usize;
        let mut bytes = 0;
        self.slots
            .iter()
            .skip(skipped)
            .take_while(|slot| range.contains(&slot.log_id.index))
            .take_while(|slot| {
                let is_first = bytes == 0;
                bytes += slot.bytes;
                is_first || bytes <= max_bytes
            })
            .filter_map(|slot| match (&slot.cached, slot.position) {
                (Some(entry), _) => Some(Source::Memory(entry.clone())),
                (None, position) => position.map(Source::File),
            })
            .collect()
    }

    /// Applies one journal record to the index while the journal is being opened.
    pub(super) fn replay(
        &mut self,
        position: Position,
        kind: u8,
        payload: &[u8],
    ) -> Result<(), BadRecord> {
        match kind {
            ENTRY => {
                let entry: Entry = decode(payload)?;
                // The segments with earlier entries may have been removed. A later purge record
                // must then cover those entries, which `check` verifies.
                let starts = self.slots.is_empty()
                    && self
                        .purged
                        .is_none_or(|purged| purged.index < entry.log_id.index);
                if let Some(reason) = self.rejection(entry.log_id).filter(|_| !starts) {
                    return Err(BadRecord::Damaged(reason));
                }
                self.push(entry, payload.len(), Some(position));
            }
            TRUNCATED => self.truncate_after(decode(payload)?),
            VOTE => self.vote = Some(decode(payload)?),
            PURGED => self.purge(decode(payload)?),
            COMMITTED => self.committed = decode(payload)?,
            kind => {
                let what = format!("records of kind {kind} are unknown");
                return Err(BadRecord::Unknown(what));
            }
        }
        Ok(())
    }

    /// Checks that no entries are missing. Call it after all records have been replayed.
    pub(super) fn check(&self) -> Result<(), (Position, String)> {
        let (Some(front), Some(purged)) = (self.slots.front(), self.purged) else {
            return Ok(());
        };
        match front.position {
            Some(at) if front.log_id.index != purged.index + 1 => Err((
                at,
                format!("entries {} to here are missing", purged.index + 1),
            )),
            _ => Ok(()),
        }
    }

    fn offset(&self, index: u64) -> Option<usize> {
        let front = self.slots.front()?.log_id.index;
        index.checked_sub(front).map(|offset| offset as usize)
    }

    fn forget(&mut self, slot: &Slot) {
        if slot.cached.is_some() {
            self.cached_bytes -= slot.bytes;
        }
    }

    /// Evicts the oldest written entries from the cache until it is within its size limit.
    fn shrink_cache(&mut self) {
        while self.cached_bytes > self.cache_bytes
            && let Some(slot) = self.slots.get_mut(self.uncached)
            && slot.position.is_some()
        {
            slot.cached = None;
            self.cached_bytes -= slot.bytes;
            self.uncached += 1;
        }
    }
}

fn decode<T: codec::Codec>(payload: &[u8]) -> Result<T, BadRecord> {
    codec::decode(payload).map_err(|error| match error {
        Error::Unsupported(what) => BadRecord::Unknown(what),
        error => BadRecord::Damaged(error.to_string()),
    })
}
