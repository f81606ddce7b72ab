//! Appends entries to the history, and discards the oldest ones of a full lane.

use weir_core::{Digest, Error};

use super::{Description, Entry, Event, HistoryIndex, Lane, MAX_DESCRIPTION_BYTES};
use crate::{
    Pin, PinId, Ref, RefKey,
    consensus::RemovedRefs,
    identity::displayed,
    records::{Record, RecordKey, transaction::Transaction},
};

/// Approximate sizes of the non-text parts of an entry. Lane limits use these estimates, because
/// the state machine must not depend on the storage encoding.
const ENTRY_BYTES: usize = 120;
const VALUE_BYTES: usize = 160;
const TARGET_BYTES: usize = 70;

/// Maximum size of an entry about pins; larger changes are split over several entries. Seventeen
/// entries must fit into 128 KiB, because sled stores a larger page in a separate file and can fail
/// to delete that file when the page is replaced.
const MAX_PINS_ENTRY_BYTES: usize = 6 << 10;

/// The age at which the entries of [routine](Lane::is_routine) lanes expire.
const ROUTINE_SECONDS: u64 = 366 * 86_400;

/// One of this many new entries discards expired ones, and at most twice this many. So most pushes
/// read no old entry, and a clock that is briefly ahead discards few.
const EXPIRY_INTERVAL: u64 = 16;

impl Transaction<'_> {
    /// Adds a history entry for the current command, unless the command has no author.
    pub(crate) fn log(&mut self, lane: Lane, event: Event) -> Result<(), Error> {
        let (Some((author, at)), revision) = (self.author.clone(), self.revision) else {
            return Ok(());
        };
        self.append(lane, |id| Entry {
            id,
            revision,
            at,
            author,
            event,
        })
    }

    /// Records that a ref was replaced or removed. A removal is also reported in the command's
    /// effects, even if the cluster version has no history.
    pub(crate) fn log_ref(
        &mut self,
        lane: Lane,
        key: &RefKey,
        values: [Option<&Ref>; 2],
        why: &str,
    ) -> Result<(), Error> {
        let [old, new] = values.map(|row| row.map(|row| Box::new(row.without_pins())));
        let key = key.clone();
        let why = why.to_owned();
        if new.is_none() {
            match self.removed.last_mut().filter(|last| last.why == why) {
                Some(last) => last.keys.push(key.clone()),
                None => self.removed.push(RemovedRefs {
                    keys: vec![key.clone()],
                    why: why.clone(),
                    index: self.revision,
                }),
            }
        }
        self.log(lane, Event::Ref { key, old, new, why })
    }

    /// Records that one pin of some refs has changed from `old` to `new`.
    pub(crate) fn log_pins(
        &mut self,
        id: &PinId,
        [old, new]: [Option<Pin>; 2],
        refs: &[(RefKey, Digest)],
    ) -> Result<(), Error> {
        let lane = match &self.author {
            Some((author, _))
                if !id.owner.is_empty() && displayed(&author.identity) == id.owner =>
            {
                Lane::ClientPins
            }
            _ => Lane::Operators,
        };
        let longest = refs.iter().map(|(key, _)| key.text_bytes()).max();
        let per_entry = MAX_PINS_ENTRY_BYTES / (TARGET_BYTES + longest.unwrap_or(0));
        for refs in refs.chunks(per_entry.max(1)) {
            let id = id.clone();
            let old = old.clone();
            let new = new.clone();
            let refs = refs.to_vec();
            self.log(lane, Event::Pins { id, old, new, refs })?;
        }
        Ok(())
    }

    pub(crate) fn log_description(&mut self, mut description: Description) -> Result<(), Error> {
        let Description { subject, old, new } = &mut description;
        for text in [subject, old, new] {
            if let Some((end, _)) = text
                .char_indices()
                .find(|(at, _)| *at >= MAX_DESCRIPTION_BYTES)
            {
                text.replace_range(end.., "…");
            }
        }
        self.log(Lane::Admin, Event::Admin(description))
    }

    /// Returns the lane for a ref change other than a push, based on the command's author.
    pub(crate) fn lane_of_author(&self) -> Lane {
        match &self.author {
            Some((author, _)) if !author.is_cluster() => Lane::Operators,
            _ => Lane::Cleanup,
        }
    }

    /// Appends the entry that `make` builds for the next ID, and discards the oldest entries if the
    /// lane is full or they have expired.
    pub(crate) fn append(
        &mut self,
        lane: Lane,
        make: impl FnOnce(u64) -> Entry,
    ) -> Result<(), Error> {
        let mut index = self.history_index()?;
        let entry = Box::new(make(index.last_id + 1));
        index.last_id = index.last_id.max(entry.id);
        let bounds = index.lanes.entry(lane).or_default();
        bounds.bytes += entry.bytes();
        let checks_age = lane.is_routine() && bounds.written.is_multiple_of(EXPIRY_INTERVAL);
        let last_expiring = bounds.discarded + if checks_age { 2 * EXPIRY_INTERVAL } else { 0 };
        while bounds.discarded < bounds.written
            && (bounds.bytes > lane.max_bytes() || bounds.discarded < last_expiring)
        {
            let key = RecordKey::Entry(lane, bounds.discarded + 1);
            if let Some(Record::Entry(oldest)) = self.record(&key)? {
                if bounds.bytes <= lane.max_bytes()
                    && entry.at.saturating_sub(oldest.at) < ROUTINE_SECONDS
                {
                    break;
                }
                bounds.bytes = bounds.bytes.saturating_sub(oldest.bytes());
                bounds.discarded_until = bounds.discarded_until.max(Some(oldest.at));
            }
            bounds.discarded += 1;
            self.set_record(key, None);
        }
        bounds.written += 1;
        self.set_record(
            RecordKey::Entry(lane, bounds.written),
            Some(Record::Entry(entry)),
        );
        self.set_record(RecordKey::HistoryIndex, Some(Record::HistoryIndex(index)));
        Ok(())
    }

    pub(crate) fn history_index(&self) -> Result<HistoryIndex, Error> {
        Ok(match self.record(&RecordKey::HistoryIndex)? {
            Some(Record::HistoryIndex(index)) => index,
            _ => HistoryIndex::default(),
        })
    }
}

impl Entry {
    /// Returns the size that the entry counts towards [`Lane::max_bytes`].
    fn bytes(&self) -> u64 {
        let event = match &self.event {
            Event::Ref { key, old, new, why } => {
                let values = old
                    .iter()
                    .chain(new)
                    .map(|row| VALUE_BYTES + row.value.pushed_by.len());
                key.text_bytes() + why.len() + values.sum::<usize>()
            }
            Event::Dropped { key, .. } => key.text_bytes() + 2 * TARGET_BYTES,
            Event::Pins { id, old, new, refs } => {
                let notes = old.iter().chain(new).map(|pin| pin.note.len());
                let refs = refs.iter().map(|(key, _)| key.text_bytes() + TARGET_BYTES);
                id.name.len() + id.owner.len() + notes.chain(refs).sum::<usize>()
            }
            Event::Admin(description) => description.text_bytes(),
        };
        (ENTRY_BYTES + self.author.identity.len() + self.author.address.len() + event) as u64
    }
}

impl Description {
    pub(crate) fn text_bytes(&self) -> usize {
        self.subject.len() + self.old.len() + self.new.len()
    }
}
