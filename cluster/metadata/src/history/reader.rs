//! Reads the history that this node has applied.

use std::{cmp::Ordering, collections::VecDeque};

use weir_core::Error;

use super::{Entry, Event, HistoryIndex, Lane};
use crate::{
    RefKey,
    consensus::Consensus,
    records::{Record, RecordKey},
};

/// Number of entries read from one lane at a time, which is at most about 4 MiB.
const PAGE_ENTRIES: u64 = 64;

/// The position of the last entry that was read in each of [`Lane::ALL`].
pub type Cursor = [u64; Lane::ALL.len()];

/// The location of a history entry: its lane and its position in that lane.
#[derive(Clone, Copy, Debug)]
pub struct Place {
    pub lane: Lane,
    pub position: u64,
}

/// A reader that merges the lanes into one sequence, oldest first. It stops at the entry that was
/// newest when it was created, so a later reader that starts at its cursor skips nothing.
pub struct HistoryReader<'a> {
    consensus: &'a dyn Consensus,
    index: HistoryIndex,
    cursor: Cursor,
    pages: [VecDeque<(u64, Box<Entry>)>; Lane::ALL.len()],
}

impl<'a> HistoryReader<'a> {
    /// Creates a reader that starts after `cursor`. The default cursor starts at the oldest entry.
    pub fn new(consensus: &'a dyn Consensus, cursor: Cursor) -> Result<Self, Error> {
        Ok(Self {
            consensus,
            index: HistoryIndex::read(consensus)?,
            cursor,
            pages: Default::default(),
        })
    }

    /// Creates a reader of all entries in the given lanes.
    pub fn of_lanes(consensus: &'a dyn Consensus, lanes: &[Lane]) -> Result<Self, Error> {
        let cursor = Lane::ALL.map(|lane| if lanes.contains(&lane) { 0 } else { u64::MAX });
        Self::new(consensus, cursor)
    }

    #[must_use]
    pub fn cursor(&self) -> Cursor {
        self.cursor
    }

    #[must_use]
    pub fn index(&self) -> &HistoryIndex {
        &self.index
    }

    /// Returns whether entries after the cursor have been discarded.
    #[must_use]
    pub fn has_gap(&self) -> bool {
        let mut lanes = Lane::ALL.iter().zip(self.cursor);
        lanes.any(|(lane, read)| {
            self.index
                .lanes
                .get(lane)
                .is_some_and(|bounds| bounds.discarded > read)
        })
    }

    pub async fn next(&mut self) -> Result<Option<(Place, Box<Entry>)>, Error> {
        for number in 0..Lane::ALL.len() {
            self.fill(number).await?;
        }
        let heads = self.pages.iter().enumerate();
        let oldest = heads
            .filter_map(|(number, page)| Some((page.front()?.1.id, number)))
            .min();
        Ok(oldest.and_then(|(_, number)| {
            let lane = Lane::ALL[number];
            let (position, entry) = self.pages[number].pop_front()?;
            self.cursor[number] = position;
            Some((Place { lane, position }, entry))
        }))
    }

    async fn fill(&mut self, number: usize) -> Result<(), Error> {
        let lane = Lane::ALL[number];
        let read = &mut self.cursor[number];
        let page = &mut self.pages[number];
        let bounds = self.index.lanes.get(&lane).copied().unwrap_or_default();
        *read = bounds.discarded.max(*read);
        if !page.is_empty() || *read >= bounds.written {
            return Ok(());
        }
        let after = RecordKey::Entry(lane, *read);
        let count = PAGE_ENTRIES.min(bounds.written - *read);
        for record in self
            .consensus
            .applied_records(Some(&after), count as usize)
            .await?
        {
            if let (RecordKey::Entry(found, position), Record::Entry(entry)) = record
                && found == lane
                && position <= bounds.written
            {
                page.push_back((position, entry));
            }
        }
        if page.is_empty() {
            *read = bounds.written;
        }
        Ok(())
    }
}

impl Place {
    /// Reads the entry, unless it has been discarded.
    pub fn read(self, consensus: &dyn Consensus) -> Result<Option<Box<Entry>>, Error> {
        match consensus.applied_record(&RecordKey::Entry(self.lane, self.position))? {
            Some(Record::Entry(entry)) => Ok(Some(entry)),
            _ => Ok(None),
        }
    }
}

/// Finds an entry by its id, with a binary search of each lane.
pub fn find_entry(consensus: &dyn Consensus, id: u64) -> Result<Option<Box<Entry>>, Error> {
    for (lane, bounds) in HistoryIndex::read(consensus)?.lanes {
        let mut first = bounds.discarded + 1;
        let mut last = bounds.written;
        while first <= last {
            let position = first.midpoint(last);
            let entry = Place { lane, position }.read(consensus)?;
            match entry.as_ref().map(|entry| entry.id).cmp(&Some(id)) {
                Ordering::Less => first = position + 1,
                Ordering::Equal => return Ok(entry),
                Ordering::Greater => last = position - 1,
            }
        }
    }
    Ok(None)
}

impl HistoryIndex {
    pub fn read(consensus: &dyn Consensus) -> Result<Self, Error> {
        match consensus.applied_record(&RecordKey::HistoryIndex)? {
            Some(Record::HistoryIndex(index)) => Ok(index),
            _ => Ok(Self::default()),
        }
    }

    /// Returns the Unix time from which the given lanes have all their entries.
    #[must_use]
    pub fn complete_since(&self, lanes: &[Lane]) -> u64 {
        let ends = lanes
            .iter()
            .filter_map(|lane| self.lanes.get(lane)?.discarded_until);
        ends.max().map_or(0, |end| end.saturating_add(1))
    }
}

impl Entry {
    /// Returns the keys of the refs that the entry is about.
    #[must_use]
    pub fn keys(&self) -> Vec<&RefKey> {
        match &self.event {
            Event::Ref { key, .. } | Event::Dropped { key, .. } => vec![key],
            Event::Pins { refs, .. } => refs.iter().map(|(key, _)| key).collect(),
            Event::Admin(_) => Vec::new(),
        }
    }

    /// Returns the [stored identity](crate::identity) of the author, or `cluster`.
    #[must_use]
    pub fn by(&self) -> &str {
        if self.author.is_cluster() {
            "cluster"
        } else {
            &self.author.identity
        }
    }
}
