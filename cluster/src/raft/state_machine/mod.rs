//! Raft's state machine: applies committed entries to the rows.
//!
//! One batch of entries is one transaction of the rows, with the position in the
//! log in it. Entries are answered after the transaction.
//!
//! A snapshot is built while further entries are applied, by copy-on-write: the
//! builder walks the rows as they are, and whoever changes a row meanwhile first
//! saves its before-image ([`crate::raft::snapshot`]). The tempting alternative, a
//! copy of all refs in memory, costs as much memory as there are refs.
//!
//! Rows whose database has failed are rebuilt in the running process
//! ([`rebuild`]). Until then refs cannot be read here, and committed entries wait;
//! Raft votes and appends meanwhile.

mod adapter;
mod applied;
mod apply_thread;
mod compaction;
mod dedup;
mod rebuild;
mod state_cache;
#[cfg(test)]
mod tests;
mod trail;

use std::{io, path::Path, sync::Arc};

use applied::EntryReader;
use apply_thread::ApplyThread;
use openraft::EntryPayload;
use parking_lot::{Mutex, MutexGuard, RwLock};
use rebuild::{being_rebuilt, warn_of_lost_rows};
use tokio::sync::{Notify, watch};
use trail::Trail;
use weir_core::{
    Error,
    blocking::{self, BackgroundDrop},
    disk::Disk,
};
use weir_state::{
    ClusterState, Command, Ref, RefKey, Response,
    consensus::{RemovedRefs, RemovedRefsSink},
    records::{Record, RecordKey},
};

use crate::raft::{
    ref_store::{Batch, RefStoreDirectory, RowStore, RowStores},
    snapshot::{BeforeImages, Received, Snapshots},
    types::Entry,
};

pub(crate) use applied::{AppliedState, LogHistory, log_history};
pub use state_cache::StateCache;
pub(crate) use state_cache::{AnyState, CommittedState};
pub(crate) use trail::Checkpoint;

/// Most entries in one transaction. More would delay answers more than it saves.
const BATCH_ENTRIES: usize = 512;

/// The state machine of one node. Clones share it.
#[derive(Clone)]
pub(crate) struct StateMachine {
    shared: Arc<MachineState>,
}

/// State that all clones of a [`StateMachine`] and its snapshot builders share.
pub(crate) struct MachineState {
    stores: Arc<dyn RowStores>,
    pub(crate) snapshots: Snapshots,
    entries: EntryReader,
    apply_thread: ApplyThread,
    /// Current rows, for readers; none while they are being rebuilt. A blocking lock:
    /// held to clone or store it.
    rows: RwLock<Option<Arc<dyn RowStore>>>,
    /// State after the last applied entry; none while it is being rebuilt. A blocking
    /// mutex: held while a batch is applied or a snapshot installed, by a thread
    /// that may block. Taken before `before_images`.
    applied_state: Mutex<Option<AppliedState>>,
    /// Of the snapshot that is being built. A blocking mutex: held for short
    /// synchronous sections.
    before_images: Mutex<Option<BeforeImages>>,
    /// Notified after a snapshot, and after a read that failed.
    pub(crate) compaction_due: Notify,
    state_cache: StateCache,
    /// Index of the last entry applied.
    applied: watch::Sender<u64>,
    /// A blocking mutex: held for short synchronous sections.
    trail: Mutex<Trail>,
    removed_refs: RemovedRefsSink,
}

impl StateMachine {
    /// Opens the applied state in `dir`. RefStore that are damaged, or older than
    /// the newest snapshot, are restored from it; the rest is read from the
    /// log, by Raft now and by [`Self::rebuild`] when rows are lost later.
    ///
    /// Rows that are ahead of the log on this disk are made anew. A follower
    /// applies what a majority has before it has written that itself; Raft
    /// would take the log for one that was cut off at the rows, with no
    /// snapshot of what is missing.
    pub(crate) fn open(dir: &Path, disk: Arc<dyn Disk>, history: LogHistory) -> io::Result<Self> {
        Self::over(Arc::new(RefStoreDirectory::open(dir)?), disk, history)
    }

    /// Opens the applied state over any implementation of the rows.
    pub(crate) fn over(
        stores: Arc<dyn RowStores>,
        disk: Arc<dyn Disk>,
        history: LogHistory,
    ) -> io::Result<Self> {
        let snapshots = Snapshots::open(disk)?;
        let mut applied = AppliedState::open(&*stores, &snapshots)?;
        let index = applied.position.index();
        let is_in_snapshot = || -> io::Result<bool> {
            let newest = snapshots.newest()?;
            Ok(newest.is_some_and(|(_, head)| index <= head.position.index()))
        };
        if index > history.last && !is_in_snapshot()? {
            tracing::warn!(
                applied = index,
                log = history.last,
                "applied state is ahead of the log on this disk; rebuilding it"
            );
            // It was committed all the same, and tells a node without a log who its peers are.
            let state_cache = &history.state_cache;
            state_cache.publish(snapshots.disk(), index, &applied.state);
            // The old ones hold a lock.
            drop(applied);
            applied = AppliedState::restore(&*stores, &snapshots)?;
        }
        let shared = MachineState {
            stores,
            snapshots,
            entries: history.entries,
            apply_thread: ApplyThread::new()?,
            rows: RwLock::new(Some(Arc::clone(&applied.rows))),
            before_images: Mutex::new(None),
            compaction_due: Notify::new(),
            state_cache: history.state_cache,
            applied: watch::Sender::new(0),
            trail: Mutex::default(),
            removed_refs: history.removed_refs,
            applied_state: Mutex::new(None),
        };
        shared.publish(&applied);
        *shared.applied_state() = Some(applied);
        Ok(Self {
            shared: Arc::new(shared),
        })
    }

    /// The cluster state as applied here, and its changes.
    pub(crate) fn state(&self) -> watch::Receiver<Arc<ClusterState>> {
        self.shared.state_cache.state.subscribe()
    }

    /// Index of the last entry applied, and its changes.
    pub(crate) fn applied(&self) -> watch::Receiver<u64> {
        self.shared.applied.subscribe()
    }

    pub(crate) async fn wait_applied(&self, index: u64) {
        // The sender lives as long as the state machine, which we hold.
        let _ = self.applied().wait_for(|applied| *applied >= index).await;
    }

    /// The checkpoint of an applied entry, or else the nearest one that is still known.
    pub(crate) fn checkpoint_near(&self, index: u64) -> Option<Checkpoint> {
        self.shared.trail.lock().nearest(index)
    }

    pub(crate) fn get_ref(&self, key: &RefKey) -> Result<Option<Ref>, Error> {
        match self.shared.rows() {
            Some(rows) => rows
                .get(key)
                .inspect_err(|_| self.shared.compaction_due.notify_one()),
            None => Err(Error::io("cannot read a ref", being_rebuilt())),
        }
    }

    /// The cluster state and the index that it follows from. Blocks while a batch
    /// is applied; none while the state is being rebuilt.
    pub(crate) fn agreed(&self) -> Option<CommittedState> {
        let applied = self.shared.applied_state();
        applied.as_ref().map(|applied| CommittedState {
            index: applied.position.index(),
            state: ClusterState::clone(&applied.state),
        })
    }

    /// Publishes the cluster state that another node has applied, for a node whose
    /// own part in Raft has ended. Blocks when a new epoch begins, to write it down.
    pub(crate) fn adopt(&self, CommittedState { index, state }: CommittedState) {
        self.shared.publish_state(index, &Arc::new(state));
    }

    /// A page of at most `most` refs from behind the key `after`. Blocks.
    pub(crate) fn refs_after(
        &self,
        after: Option<&RefKey>,
        most: usize,
    ) -> io::Result<Vec<(RefKey, Ref)>> {
        let rows = self.shared.rows().ok_or_else(being_rebuilt)?;
        let page = rows.refs_after(after, most);
        page.inspect_err(|_| self.shared.compaction_due.notify_one())
    }

    pub(crate) fn get_record(&self, key: &RecordKey) -> Result<Option<Record>, Error> {
        let rebuilding = || Error::io("cannot read a record", being_rebuilt());
        let record = self.shared.rows().ok_or_else(rebuilding)?.record(key);
        record.inspect_err(|_| self.shared.compaction_due.notify_one())
    }

    /// A page of at most `most` records from behind the key `after`. Blocks.
    pub(crate) fn records_after(
        &self,
        after: Option<&RecordKey>,
        most: usize,
    ) -> io::Result<Vec<(RecordKey, Record)>> {
        let rows = self.shared.rows().ok_or_else(being_rebuilt)?;
        let page = rows.records_after(after, most);
        page.inspect_err(|_| self.shared.compaction_due.notify_one())
    }

    pub(crate) fn snapshots(&self) -> &Snapshots {
        &self.shared.snapshots
    }

    /// Empty rows, to be filled and then made the current ones.
    pub(crate) fn spare_rows(&self) -> io::Result<Arc<dyn RowStore>> {
        self.shared.stores.create_spare()
    }

    /// Writes the cluster state to its cache whenever it changes.
    pub(crate) async fn persist_state(self) {
        let mut states = self.state();
        states.mark_changed();
        while states.changed().await.is_ok() {
            let shared = Arc::clone(&self.shared);
            let persisting = move || shared.state_cache.persist(shared.snapshots.disk());
            if blocking::run(persisting).await.is_err() {
                return;
            }
        }
    }

    /// Makes the rows durable, so that the next start may trust them. Only after
    /// Raft has stopped.
    pub(crate) fn close(&self) -> io::Result<()> {
        match self.shared.rows() {
            Some(rows) => rows.close(),
            // The next start finds none and rebuilds them.
            None => Ok(()),
        }
    }

    /// Applies entries in one transaction; one answer for each.
    fn apply_batch(&self, entries: Vec<Entry>) -> io::Result<Vec<Response>> {
        let mut slot = self.shared.applied_state();
        let applied = slot.as_mut().ok_or_else(being_rebuilt)?;
        let rows = Arc::clone(&applied.rows);
        let before_change = |batch: &Batch| self.shared.save_before_images(&*rows, batch);
        let removed_refs: Vec<_> = entries.iter().filter_map(removal).collect();
        let responses = applied.apply(entries, before_change);
        match &responses {
            Ok(_) => {
                self.shared.publish(applied);
                removed_refs
                    .into_iter()
                    .for_each(|one| (self.shared.removed_refs)(one));
            }
            Err(_) => self.shared.discard_rows(&mut slot),
        }
        responses
    }
}

/// The removal in an entry, if it says why.
fn removal(entry: &Entry) -> Option<RemovedRefs> {
    let EntryPayload::Normal(proposal) = &entry.payload else {
        return None;
    };
    match proposal.command.inner() {
        Command::RemoveRefs { refs, why, .. } if !why.is_empty() => Some(RemovedRefs {
            keys: refs.iter().map(|(key, _)| key.clone()).collect(),
            why: why.clone(),
            index: entry.log_id.index,
        }),
        _ => None,
    }
}

impl MachineState {
    fn rows(&self) -> Option<Arc<dyn RowStore>> {
        self.rows.read().clone()
    }

    fn set_rows(&self, rows: Option<Arc<dyn RowStore>>) {
        *self.rows.write() = rows;
    }

    pub(crate) fn applied_state(&self) -> MutexGuard<'_, Option<AppliedState>> {
        self.applied_state.lock()
    }

    pub(crate) fn before_images(&self) -> MutexGuard<'_, Option<BeforeImages>> {
        self.before_images.lock()
    }

    /// Publishes state and index to those who wait for them. Blocks when a new
    /// epoch begins, to write it down.
    fn publish(&self, applied: &AppliedState) {
        // State first: whoever waits for an index then finds its state.
        let index = applied.position.index();
        self.publish_state(index, &applied.state);
        self.trail.lock().extend(&applied.checkpoints);
        self.applied.send_replace(index);
    }

    fn publish_state(&self, index: u64, state: &Arc<ClusterState>) {
        self.state_cache
            .publish(self.snapshots.disk(), index, state);
    }

    /// Discards rows that failed: nobody reads them any more, and no snapshot of
    /// them is finished.
    fn discard_rows(&self, applied: &mut Option<AppliedState>) {
        *applied = None;
        self.set_rows(None);
        *self.before_images() = None;
    }

    /// Installs a received snapshot and the rows that were filled from it: two
    /// renames, however many refs there are. Blocks. None if the rows were lost
    /// over it: then they have to be rebuilt, from this snapshot.
    fn install(&self, received: Received) -> io::Result<Option<()>> {
        let Received { file, applied } = received;
        let mut slot = self.applied_state();
        // A snapshot that is being built would mix the rows of before and
        // after under the position of before.
        *self.before_images() = None;
        // Durable first: from here a restart finds it and installs it.
        self.snapshots.publish(&applied.position, file)?;
        if let Err(error) = applied.rows.make_current() {
            warn_of_lost_rows(&error);
            self.discard_rows(&mut slot);
            return Ok(None);
        }
        self.set_rows(Some(Arc::clone(&applied.rows)));
        self.publish(&applied);
        drop(slot.replace(applied).map(BackgroundDrop::new));
        Ok(Some(()))
    }
}
