//! The Raft state machine, which applies committed entries to the ref store.
//!
//! Each batch of entries is one ref store transaction, which includes the log position. Responses
//! are sent after the transaction.
//!
//! Snapshots are built with copy-on-write while further entries are applied: the builder scans the
//! live rows, and the old value of a row is saved before it is changed ([`crate::snapshot`]).
//! The tempting alternative, copying all refs first, needs memory proportional to their number.
//!
//! If the ref store fails, it is rebuilt in the running process ([`rebuild`]). Until that finishes,
//! refs cannot be read on this node and committed entries wait, but Raft continues to vote and
//! append.

mod adapter;
mod applied;
mod apply_thread;
mod compaction;
mod dedup;
mod rebuild;
mod state_cache;
pub(super) mod state_file;
#[cfg(test)]
mod tests;
mod trail;

use std::{
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use applied::EntryReader;
use apply_thread::ApplyThread;
use parking_lot::{Mutex, MutexGuard, RwLock};
use rebuild::{being_rebuilt, warn_of_lost_rows};
use tokio::sync::{Notify, watch};
use trail::Trail;
use weir_core::{
    Error,
    blocking::{self, BackgroundDrop},
    disk::Disk,
};
use weir_metadata::{
    ClusterState, Ref, RefKey, Response,
    consensus::RemovedRefsSink,
    freshness::Confirmation,
    records::{Record, RecordKey},
};

use crate::{
    ref_store::{Batch, RefStoreDirectory, RowStore, RowStores},
    snapshot::{BeforeImages, Received, Snapshots},
    types::Entry,
};

pub(crate) use applied::{AppliedState, LogHistory, log_history};
pub use state_cache::StateCache;
pub(crate) use state_file::{AnyState, CommittedState};
pub(crate) use trail::Checkpoint;

/// Maximum number of entries applied in one transaction. Larger batches would add more latency than
/// they save.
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
    /// The current ref store, for readers, or `None` while it is being rebuilt. A blocking lock,
    /// held only to clone or replace it.
    rows: RwLock<Option<Arc<dyn RowStore>>>,
    /// The state after the last applied entry, or `None` while it is being rebuilt. A blocking
    /// mutex, held on a blocking thread while a batch is applied or a snapshot is installed. Lock
    /// it before `before_images`.
    applied_state: Mutex<Option<AppliedState>>,
    /// Before-images for the snapshot that is being built, if any. A blocking mutex, held only for
    /// short synchronous sections.
    before_images: Mutex<Option<BeforeImages>>,
    /// Wakes the compaction task after a snapshot or a failed read.
    pub(crate) compaction_due: Notify,
    state_cache: StateCache,
    /// Index of the last entry applied.
    applied: watch::Sender<u64>,
    /// Size of all refs after that entry.
    ref_bytes: AtomicU64,
    /// Recent log checkpoints. A blocking mutex, held only for short synchronous sections.
    trail: Mutex<Trail>,
    removed_refs: RemovedRefsSink,
}

impl StateMachine {
    /// Opens the applied state in `dir`. A ref store that is damaged or older than the newest
    /// snapshot is restored from that snapshot. Later entries are replayed from the log: by Raft at
    /// startup, and by [`Self::rebuild`] if the store fails afterwards.
    ///
    /// A ref store that is ahead of the local log is rebuilt too. That can happen because a
    /// follower may apply entries that a majority has before writing them itself. Raft would
    /// otherwise assume that the log was purged up to the applied index, with no snapshot of the
    /// missing entries.
    pub(crate) fn open(dir: &Path, disk: Arc<dyn Disk>, history: LogHistory) -> io::Result<Self> {
        Self::over(Arc::new(RefStoreDirectory::open(dir)?), disk, history)
    }

    /// Opens the applied state on any implementation of the ref store.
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
            // This state was still committed, and it tells a node without a log who its peers are.
            let state_cache = &history.state_cache;
            state_cache.publish(snapshots.disk(), index, &applied.state);
            // The old database holds a file lock, which must be released first.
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
            ref_bytes: AtomicU64::new(0),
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

    /// Returns a watch channel with the cluster state as applied on this node.
    pub(crate) fn state(&self) -> watch::Receiver<Arc<ClusterState>> {
        self.shared.state_cache.state.subscribe()
    }

    /// Returns a watch channel with the index of the last applied entry.
    pub(crate) fn applied(&self) -> watch::Receiver<u64> {
        self.shared.applied.subscribe()
    }

    pub(crate) fn ref_bytes(&self) -> u64 {
        self.shared.ref_bytes.load(Relaxed)
    }

    pub(crate) fn confirmation(&self) -> &Confirmation {
        &self.shared.state_cache.confirmation
    }

    pub(crate) async fn wait_applied(&self, index: u64) {
        // The sender lives as long as the state machine, which we hold.
        let _ = self.applied().wait_for(|applied| *applied >= index).await;
    }

    /// Returns the checkpoint of the applied entry at `index`, or else the nearest retained
    /// checkpoint.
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

    /// Returns the cluster state with its log index, or `None` while the state is being rebuilt.
    /// Blocks while a batch is being applied.
    pub(crate) fn agreed(&self) -> Option<CommittedState> {
        let applied = self.shared.applied_state();
        applied.as_ref().map(|applied| CommittedState {
            index: applied.position.index(),
            state: ClusterState::clone(&applied.state),
        })
    }

    /// Publishes a cluster state that another node has applied. This is used after Raft has failed
    /// on this node. If the state starts a new epoch, blocks to write it to disk.
    pub(crate) fn adopt(&self, CommittedState { index, state }: CommittedState) {
        self.shared.publish_state(index, &Arc::new(state));
    }

    /// Returns up to `limit` refs whose keys follow `after`. Blocks.
    pub(crate) fn refs_after(
        &self,
        after: Option<&RefKey>,
        limit: usize,
    ) -> io::Result<Vec<(RefKey, Ref)>> {
        let rows = self.shared.rows().ok_or_else(being_rebuilt)?;
        let page = rows.refs_after(after, limit);
        page.inspect_err(|_| self.shared.compaction_due.notify_one())
    }

    pub(crate) fn get_record(&self, key: &RecordKey) -> Result<Option<Record>, Error> {
        let rebuilding = || Error::io("cannot read a record", being_rebuilt());
        let record = self.shared.rows().ok_or_else(rebuilding)?.record(key);
        record.inspect_err(|_| self.shared.compaction_due.notify_one())
    }

    /// Returns up to `limit` records whose keys follow `after`. Blocks.
    pub(crate) fn records_after(
        &self,
        after: Option<&RecordKey>,
        limit: usize,
    ) -> io::Result<Vec<(RecordKey, Record)>> {
        let rows = self.shared.rows().ok_or_else(being_rebuilt)?;
        let page = rows.records_after(after, limit);
        page.inspect_err(|_| self.shared.compaction_due.notify_one())
    }

    pub(crate) fn snapshots(&self) -> &Snapshots {
        &self.shared.snapshots
    }

    /// Returns `true` if the ref store needs a snapshot after the one at log index `newest`, in
    /// order to free space.
    pub(crate) fn needs_snapshot(&self, newest: u64) -> bool {
        let rows = self.shared.rows();
        rows.is_some_and(|rows| rows.needs_snapshot(newest))
    }

    /// Creates an empty database that can be filled and then made current.
    pub(crate) fn spare_rows(&self) -> io::Result<Arc<dyn RowStore>> {
        self.shared.stores.create_spare()
    }

    /// Writes the cluster state to its cache file whenever it changes.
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

    /// Syncs the ref store and marks it as clean, so that the next start can trust it. Call this
    /// only after Raft has stopped.
    pub(crate) fn close(&self) -> io::Result<()> {
        match self.shared.rows() {
            Some(rows) => rows.close(),
            // The store is being rebuilt, and the next start will rebuild it again.
            None => Ok(()),
        }
    }

    /// Applies entries in one transaction, and returns a response for each.
    fn apply_batch(&self, entries: Vec<Entry>) -> io::Result<Vec<Response>> {
        let mut slot = self.shared.applied_state();
        let applied = slot.as_mut().ok_or_else(being_rebuilt)?;
        let rows = Arc::clone(&applied.rows);
        let before_change = |batch: &Batch| self.shared.save_before_images(&*rows, batch);
        let responses = applied.apply(entries, before_change);
        match &responses {
            Ok(_) => {
                self.shared.publish(applied);
                for removed in applied.removed.drain(..) {
                    (self.shared.removed_refs)(removed);
                }
            }
            Err(_) => self.shared.discard_rows(&mut slot),
        }
        responses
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

    /// Publishes the cluster state and the applied index to their watchers. If the state starts a
    /// new epoch, blocks to write it to disk.
    fn publish(&self, applied: &AppliedState) {
        // Publish the state first, so that a task waiting for an index then sees the matching
        // state.
        let index = applied.position.index();
        self.publish_state(index, &applied.state);
        self.trail.lock().extend(&applied.checkpoints);
        self.ref_bytes.store(applied.rows.sum().ref_bytes, Relaxed);
        self.applied.send_replace(index);
    }

    fn publish_state(&self, index: u64, state: &Arc<ClusterState>) {
        self.state_cache
            .publish(self.snapshots.disk(), index, state);
    }

    /// Discards a failed ref store, which stops new reads and cancels any snapshot being built from
    /// it.
    fn discard_rows(&self, applied: &mut Option<AppliedState>) {
        *applied = None;
        self.set_rows(None);
        *self.before_images() = None;
    }

    /// Installs a received snapshot and the database filled from it. This takes two renames,
    /// regardless of the number of refs. Returns `None` if the database failed in the process and
    /// must be rebuilt from the snapshot. Blocks.
    fn install(&self, received: Received) -> io::Result<Option<()>> {
        let Received { file, applied } = received;
        let mut slot = self.applied_state();
        // Cancel any snapshot build, which would mix old and new rows under the old log position.
        *self.before_images() = None;
        // Make the snapshot durable first, so that a restart from here on finds and installs it.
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
