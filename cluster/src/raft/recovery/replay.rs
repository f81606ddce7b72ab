//! Applies log entries to a [`Base`] that can only be read from start to end.
//!
//! A first run finds out which rows the entries touch. One scan of the base fetches those, and a
//! second run gives the result. That is repeated while the rows that were read lead to further ones.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet, HashSet},
    io,
    sync::Arc,
};

use openraft::{EntryPayload, LogIdOptionExt};
use weir_core::{Error, NodeId};
use weir_state::{
    ClusterState, Ref, RefKey, RefRows, Response,
    records::{Record, RecordKey, Row, RowKey},
};

use super::{LogEnd, RefCounts, base::Base};
use crate::raft::types::Entry;

type RefStore = BTreeMap<RowKey, Option<Row>>;

/// The state after the last entry that follows the base without a gap.
pub(super) struct Replayed {
    pub(super) state: ClusterState,
    pub(super) voters: BTreeSet<NodeId>,
    pub(super) end: LogEnd,
    /// Every ref that the entries touch, as it is afterwards.
    pub(super) rows: RefStore,
    pub(super) counts: RefCounts,
}

/// Rows that add each key they are asked for, as absent.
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
    /// Reads all of the base at least once, so it fails if that is damaged.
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
            // More are touched only if a command chooses its keys by what it reads.
            if replayed.rows.len() == fetched {
                replayed.rows.values().flatten().for_each(count);
                return Ok(Self { counts, ..replayed });
            }
            touched = replayed.rows;
        }
    }

    fn run(base: &Base, entries: &[Arc<Entry>], rows: RefStore) -> io::Result<Self> {
        let (head, mut rows) = (&base.head, Touched(RefCell::new(rows)));
        let (mut state, mut last) = (head.state.clone(), head.position.last);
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
                    let (index, command) = (entry.log_id.index, proposal.command.clone());
                    let effects = weir_state::apply(&mut state, &rows, index, command);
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
