//! Applies log entries to a [`Base`], which can only be read sequentially.
//!
//! A first run determines which rows the entries touch. One scan of the base fetches those rows,
//! and a second run produces the result. This repeats for as long as the fetched rows lead to
//! further ones.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet, HashSet},
    io,
    sync::Arc,
};

use openraft::{EntryPayload, LogIdOptionExt};
use weir_core::{Error, NodeId};
use weir_metadata::{
    ClusterState, Ref, RefKey, RefRows, Response,
    records::{Record, RecordKey, Row, RowKey},
};

use super::{LogEnd, RefCounts, base::Base};
use crate::types::Entry;

type RefStore = BTreeMap<RowKey, Option<Row>>;

/// The state after replaying all entries that follow the base without a gap.
pub(super) struct Replayed {
    pub(super) state: ClusterState,
    pub(super) voters: BTreeSet<NodeId>,
    pub(super) end: LogEnd,
    /// The final value of every row that the entries touch.
    pub(super) rows: RefStore,
    pub(super) counts: RefCounts,
}

/// A row source that records every key that is looked up. Unknown keys are added as absent.
struct Touched(RefCell<RefStore>);

impl RefRows for Touched {
    fn get(&self, key: &RefKey) -> Result<Option<Ref>, Error> {
        Ok(
            match self
                .0
                .borrow_mut()
                .entry(RowKey::Ref(key.clone()))
                .or_default()
            {
                Some(Row::Ref(found)) => Some(found.clone()),
                _ => None,
            },
        )
    }

    fn record(&self, key: &RecordKey) -> Result<Option<Record>, Error> {
        Ok(
            match self
                .0
                .borrow_mut()
                .entry(RowKey::Record(key.clone()))
                .or_default()
            {
                Some(Row::Record(record)) => Some(record.clone()),
                _ => None,
            },
        )
    }
}

impl Replayed {
    /// Replays `entries` on top of `base`. It reads the whole base at least once, so it fails if
    /// the base is damaged.
    pub(super) fn over(base: &Base, entries: &[Arc<Entry>]) -> io::Result<Self> {
        let mut touched = Self::run(base, entries, RefStore::new())?.rows;
        loop {
            touched.values_mut().for_each(|row| *row = None);
            let mut counts = RefCounts::default();
            let mut count = |row: &Row| {
                if let Row::Ref(found) = row {
                    counts.add(found.value.pushed_at, found.has_pins());
                }
            };
            for found in base.rows()? {
                let (key, row) = found?;
                match touched.get_mut(&key) {
                    Some(place) => *place = Some(row),
                    None => count(&row),
                }
            }
            let fetched = touched.len();
            let replayed = Self::run(base, entries, touched)?;
            // The second run only touches more rows if a command chooses its keys based on what it
            // reads.
            if replayed.rows.len() == fetched {
                replayed.rows.values().flatten().for_each(count);
                return Ok(Self { counts, ..replayed });
            }
            touched = replayed.rows;
        }
    }

    fn run(base: &Base, entries: &[Arc<Entry>], rows: RefStore) -> io::Result<Self> {
        let head = &base.head;
        let mut rows = Touched(RefCell::new(rows));
        let mut state = head.state.clone();
        let mut last = head.position.last;
        let mut membership = head.position.membership.membership();
        let recent = head.recent.iter().flat_map(|(_, requests)| requests);
        let mut done: HashSet<_> = recent.map(|(_, request)| *request).collect();
        for entry in entries {
            if entry.log_id.index != last.next_index() {
                continue;
            }
            last = Some(entry.log_id);
            match &entry.payload {
                EntryPayload::Membership(next) => membership = next,
                EntryPayload::Normal(proposal) if !done.contains(&proposal.request) => {
                    let index = entry.log_id.index;
                    let command = proposal.command.clone();
                    let effects = weir_metadata::apply(&mut state, &rows, index, command);
                    let effects = effects.map_err(io::Error::other)?;
                    if matches!(effects.response, Response::Done { .. }) {
                        done.insert(proposal.request);
                    }
                    let rows = rows.0.get_mut();
                    for (key, found) in effects.rows {
                        rows.insert(RowKey::Ref(key), found.map(Row::Ref));
                    }
                    for (key, record) in effects.records {
                        rows.insert(RowKey::Record(key), record.map(Row::Record));
                    }
                }
                EntryPayload::Normal(_) | EntryPayload::Blank => {}
            }
        }
        Ok(Self {
            state,
            voters: membership.voter_ids().map(NodeId).collect(),
            end: last.into(),
            rows: rows.0.into_inner(),
            counts: RefCounts::default(),
        })
    }
}
