//! openraft's storage test suite, run on the log and the state machine.

use std::{io, sync::Arc};

use futures::Stream;
use openraft::{
    RaftSnapshotBuilder, StorageError,
    alias::SnapshotOf,
    storage::{EntryResponder, RaftStateMachine},
    testing::log::{StoreBuilder, Suite},
};
use weir_core::{
    disk::{Disk, read_exact_at},
    testing::SimDisk,
};

use crate::{
    StateCache,
    log::LogStore,
    snapshot::{Snapshot, SnapshotData},
    state_machine::{StateMachine, log_history},
    types::{LogId, SnapshotMeta, StoredMembership, TypeConfig},
};

struct Stores;

impl StoreBuilder<TypeConfig, LogStore, Portable, tempfile::TempDir> for Stores {
    async fn build(
        &self,
    ) -> Result<(tempfile::TempDir, LogStore, Portable), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let disk = SimDisk::new();
        let mut store = super::open(&disk, 2000).unwrap();
        let past = log_history(&mut store, StateCache::default(), Arc::new(|_| {}))
            .await
            .unwrap();
        let inner = StateMachine::open(dir.path(), Arc::new(disk.clone()), past).unwrap();
        Ok((dir, store, Portable { inner, disk }))
    }
}

/// Wraps a state machine or snapshot builder together with the disk that holds its snapshots. The
/// suite passes snapshots between nodes, so this wrapper represents them as bytes.
struct Portable<T = StateMachine> {
    inner: T,
    disk: SimDisk,
}

type PortableSnapshot = SnapshotOf<TypeConfig, Vec<u8>>;

impl<T> Portable<T> {
    fn pack(&self, snapshot: Snapshot) -> io::Result<PortableSnapshot> {
        let SnapshotData::Own(stored) = snapshot.snapshot else {
            return Err(io::Error::other("it is not this node's own"));
        };
        let file = self.disk.open(&stored.path)?;
        Ok(PortableSnapshot {
            meta: snapshot.meta,
            snapshot: read_exact_at(&*file, stored.len as usize, 0)?,
        })
    }
}

impl<T: RaftSnapshotBuilder<TypeConfig, SnapshotData = SnapshotData>>
    RaftSnapshotBuilder<TypeConfig> for Portable<T>
{
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> Result<PortableSnapshot, io::Error> {
        let built = self.inner.build_snapshot().await?;
        self.pack(built)
    }
}

impl RaftStateMachine<TypeConfig> for Portable {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder =
        Portable<<StateMachine as RaftStateMachine<TypeConfig>>::SnapshotBuilder>;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        self.inner.applied_state().await
    }

    async fn apply<S>(&mut self, entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + Send,
    {
        self.inner.apply(entries).await
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        Portable {
            inner: self.inner.get_snapshot_builder().await,
            disk: self.disk.clone(),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Vec<u8>,
    ) -> Result<(), io::Error> {
        let mut receiving = self.inner.receive()?;
        receiving.take(&snapshot)?;
        let received = receiving.into_inner().finish(meta.last_log_id)?;
        self.inner.install_snapshot(meta, received).await
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<PortableSnapshot>, io::Error> {
        let current = self.inner.get_current_snapshot().await?;
        current.map(|current| self.pack(current)).transpose()
    }
}

mod slow {
    use super::*;

    #[tokio::test]
    #[ignore = "slow"]
    async fn openraft_is_content() {
        Suite::test_all(Stores).await.unwrap();
    }
}
