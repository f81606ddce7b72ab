//! Writes to the lease journal, and its part in a checkpoint.
//!
//! A lease or mark is extended in memory first, then written to disk, and only then
//! promised. So a checkpoint, which reads the index after it has found its place in
//! the journal, misses none.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use tokio::sync::oneshot;
use weir_core::{
    Error,
    journal::{Journal, JournalError, Position, Record},
};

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
    /// `true` if a checkpoint should be written now, for leases to survive a crash
    /// or because the journal has grown to `most` bytes; then not again for a
    /// while, in case that there is no space for one.
    pub(crate) fn checkpoint_due(&self, now: u32, most: u64) -> bool {
        let wanted = !*self.state.marked()
            || self.state.overflowed.load(Relaxed)
            || self.state.written.load(Relaxed) > most;
        let wanted = wanted && now >= self.state.next_try.load(Relaxed);
        if wanted {
            self.state
                .next_try
                .store(now.saturating_add(CLOCK_STEP), Relaxed);
        }
        wanted
    }

    /// Notes a write that has the store time in it, and a lease until `end`.
    pub(crate) fn wrote(&self, now: u32, end: u32) {
        self.state.time.fetch_max(now, Relaxed);
        self.state.last_end.fetch_max(end, Relaxed);
    }

    /// Closes the journal; leases that are extended from here on are forgotten.
    pub(crate) fn close(&self) {
        let journal = self.state.journal.lock().take();
        drop(journal);
    }

    /// Writes renewed leases to the journal; returns when they are durable, as far
    /// as this store is. Fails while the volume is stalled.
    pub(crate) async fn persist(&self, renewals: &[Renewal]) -> Result<(), Error> {
        if renewals.is_empty() {
            return Ok(());
        }
        if let Some(why) = self.volume.stalled() {
            return Err(Error::Fenced(why));
        }
        self.volume.unless_stalled(self.save_leases(renewals)).await
    }

    async fn save_leases(&self, renewals: &[Renewal]) -> Result<(), Error> {
        if self.volume.fenced().is_some() {
            // Nothing is evicted from it any more.
            return Ok(());
        }
        // Marks are always waited for: once a pass has ended, the older ones keep nothing.
        let may_queue =
            self.durability == Durability::Os && renewals.iter().all(|it| it.unsaved.pass == 0);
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

    /// [`Self::persist`] on a thread that may block, also for the length of a stall.
    pub(crate) fn persist_blocking(&self, renewals: &[Renewal]) -> Result<(), Error> {
        crate::blocking::block_on(self.save_leases(renewals))
    }

    /// Queues renewed leases to be written within seconds: for reads, which promise
    /// nothing. A renewal that promises something meanwhile writes them itself.
    pub(crate) fn queue(&self, renewals: &[Renewal]) {
        if !renewals.is_empty() && !self.try_queue(renewals) {
            self.state.overflowed.store(true, Relaxed);
        }
    }

    /// Queues renewals; `false` if this queue and that of the journal are both full.
    fn try_queue(&self, renewals: &[Renewal]) -> bool {
        if self.state.queued().len() >= QUEUED_MAX && !self.hand_over_leases(false) {
            return false;
        }
        let waiting = {
            let mut queued = self.state.queued();
            queued.extend_from_slice(renewals);
            queued.len()
        };
        if waiting >= QUEUED_MAX {
            self.hand_over_leases(false);
        }
        true
    }

    /// Writes the queued leases, and the store time if that is due, without waiting
    /// for the disk. The time is written so that old leases do not begin anew after
    /// a crash. A write that fails is noticed by the next call, which blocks then.
    pub(crate) fn write_queued(&self) {
        let journal = self.state.journal.lock().clone();
        if let Some(error) = journal.as_ref().and_then(Journal::fenced) {
            // Nobody waits for an answer; a failure has fenced the volume.
            let _ = self.leases_not_written(error);
        }
        let (now, written) = (self.clock.now(), self.state.time.load(Relaxed));
        let leased = self.state.last_end.load(Relaxed) > written;
        self.hand_over_leases(leased && now >= written.saturating_add(CLOCK_STEP));
    }

    /// Passes the queued leases to the journal, or just the store time if that is due. If its
    /// queue is full, they stay queued and this returns `false`.
    fn hand_over_leases(&self, is_time_due: bool) -> bool {
        let renewals = std::mem::take(&mut *self.state.queued());
        let journal = self.state.journal.lock().clone();
        let Some(journal) = journal.filter(|_| is_time_due || !renewals.is_empty()) else {
            return true;
        };
        let records = || match renewals.is_empty() {
            true => vec![self.record(&[], 0)],
            false => self.records(&renewals),
        };
        let is_taken = journal.try_append(HEAD + renewals.len() * ENTRY, records);
        if !is_taken {
            let mut queued = self.state.queued();
            let later = std::mem::replace(&mut *queued, renewals);
            queued.extend(later);
        }
        is_taken
    }

    /// Takes all space in the journal's queue, until the disk has written a record.
    #[cfg(test)]
    pub(crate) fn fill_journal_queue(&self) {
        let journal = self.state.journal.lock().clone().unwrap();
        assert!(journal.try_append(1 << 30, || vec![self.record(&[], 0)]));
    }

    /// Appends records; returns the position of the first, or `None` if there is none or no
    /// space for a journal.
    async fn write_leases(&self, records: Vec<Record>) -> Result<Option<Position>, Error> {
        let journal = self.state.journal.lock().clone();
        let Some(journal) = journal.filter(|_| !records.is_empty()) else {
            return Ok(None);
        };
        let (done, written) = oneshot::channel();
        let done = move |positions| {
            // The caller may have gone.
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
            Err(error) => self.leases_not_written(&error).map(|()| None),
        }
    }

    /// Records of the leases among the renewals, and of the marks of each pass.
    fn records(&self, renewals: &[Renewal]) -> Vec<Record> {
        let leases = renewals.iter().copied();
        let leases: Vec<_> = leases.filter(|it| it.unsaved.lease_end > 0).collect();
        let mut marks: BTreeMap<u32, Vec<Renewal>> = BTreeMap::new();
        for renewal in renewals.iter().filter(|it| it.unsaved.pass > 0) {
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

    /// Handles a failed write. Without space the store goes on without the journal,
    /// and removes the marker first, so that after a crash every blob counts as
    /// leased. Any other error fences the volume.
    fn leases_not_written(&self, error: &JournalError) -> Result<(), Error> {
        let doing = "cannot write leases";
        match shortage(error) {
            Some(error) => tracing::warn!(%error, doing),
            None => return Err(self.volume.fence(doing, &io::Error::other(describe(error)))),
        }
        let mut marked = self.state.marked();
        self.close();
        *marked = false;
        marker::remove(&*self.volume.disk).map_err(|error| {
            self.volume
                .fence("cannot remove the marker of leases", &error)
        })
    }

    /// Begins a checkpoint, before the index is read. Renewals from here on are in
    /// the journal, from the returned file on.
    pub(crate) fn begin_checkpoint(&self) -> Result<Checkpointed, Error> {
        let volume = &self.volume;
        self.state.overflowed.store(false, Relaxed);
        if self.state.journal.lock().is_none() {
            clear(&*volume.disk)
                .map_err(|error| volume.failed("cannot clear the journal of leases", &error))?;
            if let Err(error) = self.state.begin(volume, self.segment_bytes, &mut |_| {}) {
                let doing = "cannot begin a journal of leases";
                return Err(match shortage(&error) {
                    Some(error) => volume.failed(doing, error),
                    None => volume.fence(doing, &io::Error::other(describe(&error))),
                });
            }
        }
        let position = crate::blocking::block_on(self.write_leases(vec![self.record(&[], 0)]))?;
        Ok(Checkpointed {
            // The previous number was read from disk, and may be the largest.
            number: self.state.checkpoint.fetch_add(1, Relaxed).wrapping_add(1),
            file: position.map(|position| position.segment),
        })
    }

    /// Ends a checkpoint, once it is durable: the journal continues it.
    pub(crate) fn end_checkpoint(&self, checkpointed: &Checkpointed) -> Result<(), Error> {
        let mut marked = self.state.marked();
        // The journal may have run out of space meanwhile.
        let journal = self.state.journal.lock().clone();
        let (Some(file), Some(journal)) = (checkpointed.file, journal) else {
            return Ok(());
        };
        marker::write(&*self.volume.disk, checkpointed.number).map_err(|error| {
            self.volume
                .failed("cannot write the marker of leases", &error)
        })?;
        *marked = true;
        self.state.written.store(0, Relaxed);
        // Files that stay are read in vain at the next start.
        let _ = journal.remove_before(file, Box::new(drop));
        Ok(())
    }
}

/// Checkpoint that is being written.
pub(crate) struct Checkpointed {
    pub(crate) number: u64,
    /// First journal file after it; none if there is no space for a journal.
    file: Option<u64>,
}
