//! Writes to the lease journal, and coordinates the journal with checkpoints.
//!
//! A lease or mark is first extended in memory, then written to disk, and only then confirmed to
//! the caller. A checkpoint records its position in the journal before it reads the index, so it
//! misses none.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use tokio::sync::oneshot;
use weir_core::Error;
use weir_journal::{Journal, JournalError, Position, Record};

use super::{
    CLOCK_STEP, ENTRY, HEAD, JournalState, KIND, QUEUED_MAX, RENEWAL_BATCH_SIZE, clear, describe,
    encode_record, marker, shortage,
};
use crate::{clock::Clock, config::Durability, index::Index, lease_state::Renewal, volume::Volume};

/// Makes the leases and marks in the index durable.
pub(crate) struct Leases {
    pub(crate) durability: Durability,
    pub(crate) segment_bytes: u64,
    pub(crate) volume: Arc<Volume>,
    pub(crate) clock: Arc<Clock>,
    pub(crate) index: Arc<Index>,
    pub(crate) state: JournalState,
}

impl Leases {
    /// Returns `true` if the last checkpoint and the journal together hold every confirmed lease.
    pub(crate) fn is_complete(&self) -> bool {
        *self.state.marked()
    }

    /// Returns `true` if a checkpoint should be written now, either so that leases survive a crash
    /// or because the journal has grown beyond `max_bytes` bytes. It then returns `false` for a while,
    /// in case there is no space for a checkpoint.
    pub(crate) fn checkpoint_due(&self, now: u32, max_bytes: u64) -> bool {
        let wanted = !self.is_complete()
            || self.state.is_checkpoint_requested.load(Relaxed)
            || self.state.written.load(Relaxed) > max_bytes;
        let wanted = wanted && now >= self.state.next_try.load(Relaxed);
        if wanted {
            self.state
                .next_try
                .store(now.saturating_add(CLOCK_STEP), Relaxed);
        }
        wanted
    }

    /// Records that the store time `now` and a lease that expires at `end` have been written to
    /// disk.
    pub(crate) fn wrote(&self, now: u32, end: u32) {
        self.state.time.fetch_max(now, Relaxed);
        self.state.last_end.fetch_max(end, Relaxed);
    }

    /// Closes the journal. Leases that are extended afterwards are not persisted.
    pub(crate) fn close(&self) {
        let journal = self.state.journal.lock().take();
        drop(journal);
    }

    /// Writes renewed leases to the journal, and returns when they are as durable as the store is
    /// configured to be. Fails while the volume is stalled.
    pub(crate) async fn persist(&self, renewals: &[Renewal]) -> Result<(), Error> {
        if renewals.is_empty() {
            return Ok(());
        }
        if let Some(reason) = self.volume.stalled() {
            return Err(Error::Fenced(reason));
        }
        self.volume.unless_stalled(self.save_leases(renewals)).await
    }

    async fn save_leases(&self, renewals: &[Renewal]) -> Result<(), Error> {
        if self.volume.fenced().is_some() {
            // A fenced volume never evicts, so its leases need not be saved.
            return Ok(());
        }
        // Always wait for marks to be written: once a pass has ended, older marks protect nothing.
        let may_queue = self.durability == Durability::Os
            && renewals.iter().all(|renewal| renewal.unsaved.pass == 0);
        if may_queue && self.try_queue(renewals) {
            return Ok(());
        }
        for renewals in renewals.chunks(RENEWAL_BATCH_SIZE) {
            if self.write_leases(self.records(renewals)).await?.is_some() {
                self.index.leases_saved(renewals);
            }
        }
        Ok(())
    }

    /// The blocking version of [`Self::persist`]. It also blocks for the whole duration of a disk
    /// stall.
    pub(crate) fn persist_blocking(&self, renewals: &[Renewal]) -> Result<(), Error> {
        weir_core::blocking::block_on(self.save_leases(renewals))
    }

    /// Queues renewed leases to be written within seconds. This is for reads, which do not
    /// guarantee a lease. If a later request needs the guarantee first, it writes the lease itself.
    pub(crate) fn queue(&self, renewals: &[Renewal]) {
        if !renewals.is_empty() && !self.try_queue(renewals) {
            // The queue is full, so only a checkpoint can save these.
            self.state.request_checkpoint();
        }
    }

    /// Queues renewals. Returns `false` if both this queue and the journal's queue are full.
    fn try_queue(&self, renewals: &[Renewal]) -> bool {
        if self.state.queued().len() >= QUEUED_MAX && !self.submit_queued(false) {
            return false;
        }
        let waiting = {
            let mut queued = self.state.queued();
            queued.extend_from_slice(renewals);
            queued.len()
        };
        if waiting >= QUEUED_MAX {
            self.submit_queued(false);
        }
        true
    }

    /// Submits the queued leases to the journal without waiting for the disk. Also saves the store
    /// time when that is due, so that old leases do not restart after a crash. A failed write is
    /// detected by the next call, which then blocks.
    pub(crate) fn write_queued(&self) {
        let journal = self.state.journal.lock().clone();
        if let Some(error) = journal.as_ref().and_then(Journal::fenced) {
            // No caller is waiting for the result, and a failure has already fenced the volume.
            let _ = self.handle_write_error(error);
        }
        let now = self.clock.now();
        let written = self.state.time.load(Relaxed);
        let leased = self.state.last_end.load(Relaxed) > written;
        self.submit_queued(leased && now >= written.saturating_add(CLOCK_STEP));
    }

    /// Passes the queued leases to the journal, or just the store time if that is due. If its
    /// queue is full, they stay queued and this returns `false`.
    fn submit_queued(&self, is_time_due: bool) -> bool {
        let renewals = std::mem::take(&mut *self.state.queued());
        let journal = self.state.journal.lock().clone();
        let Some(journal) = journal.filter(|_| is_time_due || !renewals.is_empty()) else {
            return true;
        };
        let records = || {
            if renewals.is_empty() {
                vec![self.record(&[], 0)]
            } else {
                self.records(&renewals)
            }
        };
        let is_taken = journal.try_append(HEAD + renewals.len() * ENTRY, records);
        if !is_taken {
            let mut queued = self.state.queued();
            let later = std::mem::replace(&mut *queued, renewals);
            queued.extend(later);
        }
        is_taken
    }

    /// Fills the journal's queue completely, until the disk has written a record.
    #[cfg(test)]
    pub(crate) fn fill_journal_queue(&self) {
        let journal = self.state.journal.lock().clone().unwrap();
        assert!(journal.try_append(1 << 30, || vec![self.record(&[], 0)]));
    }

    /// Appends records to the journal. Returns the position of the first, or `None` if there are no
    /// records or there is no space for a journal.
    async fn write_leases(&self, records: Vec<Record>) -> Result<Option<Position>, Error> {
        let journal = self.state.journal.lock().clone();
        let Some(journal) = journal.filter(|_| !records.is_empty()) else {
            return Ok(None);
        };
        let (done, written) = oneshot::channel();
        let done = move |positions| {
            // The caller may have been cancelled.
            let _ = done.send(positions);
        };
        let written = match journal.append(records, Box::new(done)).await {
            Ok(()) => match written.await {
                Ok(positions) => positions,
                // The journal was closed.
                Err(_) => return Ok(None),
            },
            Err(error) => Err(error),
        };
        match written {
            Ok(positions) => Ok(positions.first().copied()),
            Err(error) => self.handle_write_error(&error).map(|()| None),
        }
    }

    /// Builds one record for the leases in `renewals`, and one record for the marks of each pass.
    fn records(&self, renewals: &[Renewal]) -> Vec<Record> {
        let leases = renewals.iter().copied();
        let leases: Vec<_> = leases
            .filter(|renewal| renewal.unsaved.lease_end > 0)
            .collect();
        let mut marks: BTreeMap<u32, Vec<Renewal>> = BTreeMap::new();
        for renewal in renewals.iter().filter(|renewal| renewal.unsaved.pass > 0) {
            marks
                .entry(renewal.unsaved.pass)
                .or_default()
                .push(*renewal);
        }
        let leases = (!leases.is_empty()).then_some((0, leases));
        let all = leases.into_iter().chain(marks);
        all.map(|(pass, renewals)| self.record(&renewals, pass))
            .collect()
    }

    fn record(&self, renewals: &[Renewal], pass: u32) -> Record {
        let now = self.clock.now();
        let payload = encode_record(renewals, pass, now);
        let last = renewals
            .iter()
            .map(|renewal| renewal.unsaved.lease_end)
            .max();
        self.wrote(now, last.unwrap_or(0));
        let bytes = payload.len() as u64;
        self.state.written.fetch_add(bytes, Relaxed);
        Record {
            kind: KIND,
            payload,
        }
    }

    /// Handles a failed journal write. If space has run out, the store continues without the
    /// journal and removes the marker, so that every blob counts as leased after a crash. Any other
    /// error fences the volume.
    fn handle_write_error(&self, error: &JournalError) -> Result<(), Error> {
        let doing = "cannot write leases";
        match shortage(error) {
            Some(error) => tracing::warn!(%error, doing),
            None => return Err(self.volume.fence(doing, &io::Error::other(describe(error)))),
        }
        let mut marked = self.state.marked();
        self.close();
        *marked = false;
        marker::remove(&*self.volume.disk)
            .map_err(|error| self.volume.fence("cannot remove the lease marker", &error))
    }

    /// Prepares the journal for a checkpoint. Call this before reading the index. All later
    /// renewals are written to the returned journal file or a newer one.
    pub(crate) fn begin_checkpoint(&self) -> Result<PendingCheckpoint, Error> {
        let volume = &self.volume;
        self.state.is_checkpoint_requested.store(false, Relaxed);
        if self.state.journal.lock().is_none() {
            clear(&*volume.disk)
                .map_err(|error| volume.failed("cannot clear the lease journal", &error))?;
            if let Err(error) = self.state.begin(volume, self.segment_bytes, &mut |_| {}) {
                let doing = "cannot create the lease journal";
                return Err(match shortage(&error) {
                    Some(error) => volume.failed(doing, error),
                    None => volume.fence(doing, &io::Error::other(describe(&error))),
                });
            }
        }
        let position = weir_core::blocking::block_on(self.write_leases(vec![self.record(&[], 0)]))?;
        Ok(PendingCheckpoint {
            // The previous number was read from disk, and may be the largest.
            number: self.state.checkpoint.fetch_add(1, Relaxed).wrapping_add(1),
            file: position.map(|position| position.segment),
        })
    }

    /// Completes a checkpoint that is durable: points the marker to it, and removes the older
    /// journal files.
    pub(crate) fn end_checkpoint(&self, checkpointed: &PendingCheckpoint) -> Result<(), Error> {
        let mut marked = self.state.marked();
        // The journal may have run out of space meanwhile.
        let journal = self.state.journal.lock().clone();
        let (Some(file), Some(journal)) = (checkpointed.file, journal) else {
            return Ok(());
        };
        marker::write(&*self.volume.disk, checkpointed.number)
            .map_err(|error| self.volume.failed("cannot write the lease marker", &error))?;
        *marked = true;
        self.state.written.store(0, Relaxed);
        // If the removal fails, the old files are merely replayed needlessly at the next start.
        let _ = journal.remove_before(file, Box::new(drop));
        Ok(())
    }
}

/// The journal's state for a checkpoint that is being written.
pub(crate) struct PendingCheckpoint {
    pub(crate) number: u64,
    /// The first journal file with renewals after the checkpoint, or `None` if there is no space
    /// for a journal.
    file: Option<u64>,
}
