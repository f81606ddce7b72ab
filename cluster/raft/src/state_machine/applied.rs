//! A node's applied state: the ref store, and the related data held in memory.
//!
//! It is derived entirely from a snapshot file and the journal, and can be rebuilt from them at any
//! time: at startup, or in a running process whose ref store has failed.

use std::{io, ops::Range, sync::Arc};

use futures::{FutureExt, future::BoxFuture};
use openraft::{EntryPayload, RaftLogReader, storage::RaftLogStorage};
use weir_core::Error;
use weir_metadata::{
    ClusterState, Ref, RefKey, RefRows, Response,
    consensus::{RemovedRefs, RemovedRefsSink},
    records::{Record, RecordKey, Row, RowKey},
};

use super::{
    dedup::{AppliedRequests, window_start},
    state_cache::StateCache,
    trail::{self, Checkpoint},
};
use crate::{
    ref_store::{Batch, Position, RowStore, RowStores},
    snapshot::{SnapshotHeader, Snapshots},
    types::{Entry, StoredMembership, TypeConfig},
};

/// Reads log entries in order from the start of a range. It may return fewer than requested, but
/// returns at least one.
pub(crate) type EntryReader =
    Arc<dyn Fn(Range<u64>) -> BoxFuture<'static, io::Result<Vec<Entry>>> + Send + Sync>;

/// The log and the cached cluster state that the state machine starts from.
pub(crate) struct LogHistory {
    pub(crate) entries: EntryReader,
    /// Index of the last log entry on disk, or of the last purged entry if the log is empty.
    pub(crate) last: u64,
    pub(crate) state_cache: StateCache,
    pub(crate) removed_refs: RemovedRefsSink,
}

/// Builds the `LogHistory` of `log`: its last index, and a function that reads its entries.
pub(crate) async fn log_history(
    log: &mut impl RaftLogStorage<TypeConfig>,
    state_cache: StateCache,
    removed_refs: RemovedRefsSink,
) -> io::Result<LogHistory> {
    let last = log.get_log_state().await?.last_log_id;
    let reader = Arc::new(tokio::sync::Mutex::new(log.get_log_reader().await));
    let entries = move |range: Range<u64>| {
        let reader = Arc::clone(&reader);
        async move {
            let mut reader = reader.lock().await;
            reader.limited_get_log_entries(range.start, range.end).await
        }
        .boxed()
    };
    Ok(LogHistory {
        entries: Arc::new(entries),
        last: last.map_or(0, |last| last.index),
        state_cache,
        removed_refs,
    })
}

/// The ref store, log position and cluster state as of one log entry.
pub(crate) struct AppliedState {
    pub(crate) rows: Arc<dyn RowStore>,
    pub(crate) position: Position,
    recent: AppliedRequests,
    pub(crate) state: Arc<ClusterState>,
    /// Checkpoints of the most recently applied batch of entries, ending at `position`.
    pub(super) checkpoints: Vec<Checkpoint>,
    /// The refs that the most recently applied batch has removed.
    pub(super) removed: Vec<RemovedRefs>,
}

impl AppliedState {
    /// Opens the current ref store. If it is damaged or older than the newest snapshot, it is
    /// restored from that snapshot. Later entries are in the journal.
    pub(crate) fn open(stores: &dyn RowStores, snapshots: &Snapshots) -> io::Result<Self> {
        let rows = stores.open()?;
        let applied = rows.position()?.last;
        let newest = snapshots.newest()?;
        if newest.is_some_and(|(_, head)| head.position.last > applied) {
            // The old database holds a file lock, which must be released first.
            drop(rows);
            return Self::restore(stores, snapshots);
        }
        Self::of(rows)
    }

    /// Replaces the current ref store with a new one, filled from the newest snapshot if there is
    /// one.
    pub(crate) fn restore(stores: &dyn RowStores, snapshots: &Snapshots) -> io::Result<Self> {
        let rows = stores.recreate()?;
        if let Some((file, _)) = snapshots.newest()? {
            let (head, refs) = snapshots.read(&file)?;
            let path = file.path.display();
            tracing::info!(%path, "applied state is restored from a snapshot");
            for frame in refs {
                rows.fill(frame?)?;
            }
            rows.finish(&head)?;
        }
        Self::of(rows)
    }

    /// Loads the applied state from the database `rows`.
    pub(crate) fn of(rows: Arc<dyn RowStore>) -> io::Result<Self> {
        let position = rows.position()?;
        let state = rows.state()?;
        let mut recent = rows.recent()?;
        let start = window_start(&state, position.index());
        recent.retain(|(last, _)| *last >= start);
        Ok(Self {
            checkpoints: Checkpoint::of(&position, rows.sum()).into_iter().collect(),
            removed: Vec::new(),
            position,
            recent: AppliedRequests::restore(recent),
            state: Arc::new(state),
            rows,
        })
    }

    /// Returns the header for a snapshot of this state.
    pub(crate) fn head(&self) -> SnapshotHeader {
        SnapshotHeader {
            position: self.position.clone(),
            state: ClusterState::clone(&self.state),
            recent: self.recent.batches(),
        }
    }

    /// Applies entries in one transaction, and returns a response for each. `before_change` is
    /// called with the batch before it is written. After an error the ref store must be discarded,
    /// because it may hold part of the batch.
    pub(crate) fn apply(
        &mut self,
        entries: impl IntoIterator<Item = Entry>,
        before_change: impl FnOnce(&Batch) -> io::Result<()>,
    ) -> io::Result<Vec<Response>> {
        let mut state = ClusterState::clone(&self.state);
        let mut changed = false;
        let mut position = self.position.clone();
        let mut overlay = Overlay {
            rows: &*self.rows,
            batch: Batch {
                sum: self.rows.sum(),
                ..Batch::default()
            },
        };
        let mut responses = Vec::new();
        let mut checkpoints = Vec::new();
        let mut removed = Vec::new();
        for entry in entries {
            let checksum = position.checksum.map(|sum| trail::advance(sum, &entry));
            let Entry { log_id, payload } = entry;
            let index = log_id.index;
            position.last = Some(log_id);
            responses.push(match payload {
                EntryPayload::Blank => Response::Done { revision: index },
                EntryPayload::Membership(membership) => {
                    position.membership = StoredMembership::new(Some(log_id), membership);
                    Response::Done { revision: index }
                }
                EntryPayload::Normal(proposal) => {
                    let request = proposal.request;
                    let batch = &overlay.batch.requests;
                    let start = window_start(&state, index);
                    if let Some(revision) = self.recent.find(request, start, batch) {
                        Response::Done { revision }
                    } else {
                        let effects =
                            weir_metadata::apply(&mut state, &overlay, index, proposal.command)
                                .map_err(io::Error::other)?;
                        changed |= effects.changed;
                        let written = overlay.write(effects.rows, effects.records);
                        written.map_err(io::Error::other)?;
                        removed.extend(effects.removed);
                        // A rejected command changed nothing, so a retry may be evaluated again.
                        if matches!(effects.response, Response::Done { .. }) {
                            overlay.batch.requests.push((index, request));
                        }
                        effects.response
                    }
                }
            });
            position.checksum = checksum.or_else(|| trail::begin(&state));
            checkpoints.extend(Checkpoint::of(&position, overlay.batch.sum));
        }
        let mut batch = overlay.batch;
        let forget = self.recent.outdated(window_start(&state, position.index()));
        batch.state = changed.then(|| state.clone());
        before_change(&batch)?;
        self.rows.write(&batch, &position)?;
        self.position = position;
        self.checkpoints = checkpoints;
        self.removed = removed;
        self.recent.advance(&batch.requests, &forget);
        if changed {
            self.state = Arc::new(state);
        }
        Ok(responses)
    }
}

/// A view of the ref store that includes the changes of a batch that is not written yet.
struct Overlay<'a> {
    rows: &'a dyn RowStore,
    batch: Batch,
}

impl Overlay<'_> {
    /// Adds the rows that one command has changed to the batch.
    fn write(
        &mut self,
        refs: Vec<(RefKey, Option<Ref>)>,
        records: Vec<(RecordKey, Option<Record>)>,
    ) -> Result<(), Error> {
        for (key, new) in refs {
            let versions = [self.get(&key)?, new.clone()].map(|value| value.map(Row::Ref));
            self.count(&RowKey::Ref(key.clone()), versions);
            self.batch.refs.insert(key, new);
        }
        for (key, new) in records {
            let versions = [self.record(&key)?, new.clone()].map(|record| record.map(Row::Record));
            self.count(&RowKey::Record(key.clone()), versions);
            self.batch.records.insert(key, new);
        }
        Ok(())
    }

    fn count(&mut self, key: &RowKey, [old, new]: [Option<Row>; 2]) {
        old.inspect(|row| self.batch.sum.remove(key, row));
        new.inspect(|row| self.batch.sum.add(key, row));
    }
}

impl RefRows for Overlay<'_> {
    fn get(&self, key: &RefKey) -> Result<Option<Ref>, Error> {
        match self.batch.refs.get(key) {
            Some(row) => Ok(row.clone()),
            None => self.rows.get(key),
        }
    }

    fn record(&self, key: &RecordKey) -> Result<Option<Record>, Error> {
        match self.batch.records.get(key) {
            Some(record) => Ok(record.clone()),
            None => self.rows.record(key),
        }
    }
}
