//! Implementation of [`RaftStateMachine`], openraft's interface to the state machine.

use std::{io, sync::Arc};

use futures::{Stream, StreamExt};
use openraft::{
    RaftSnapshotBuilder,
    storage::{EntryResponder, RaftStateMachine, Snapshot as RaftSnapshot},
};
use weir_core::blocking;

use super::{
    BATCH_ENTRIES, StateMachine,
    rebuild::{being_rebuilt, warn_of_lost_rows},
};
use crate::{
    ref_store::Position,
    snapshot::{Builder, Snapshot, SnapshotData, snapshot_meta},
    types::{LogId, SnapshotMeta, StoredMembership, TypeConfig},
};

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let applied = self.shared.applied_state();
        let Position {
            last, membership, ..
        } = applied.as_ref().ok_or_else(being_rebuilt)?.position.clone();
        Ok((last, membership))
    }

    async fn apply<S>(&mut self, entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + Send,
    {
        let mut batches = entries.ready_chunks(BATCH_ENTRIES);
        while let Some(batch) = batches.next().await {
            let mut responders = Vec::with_capacity(batch.len());
            let mut applying = Vec::with_capacity(batch.len());
            for item in batch {
                let (entry, responder) = item?;
                responders.push(responder);
                applying.push(entry);
            }
            let [Some(first), Some(last)] =
                [applying.first(), applying.last()].map(|e| e.map(|entry| entry.log_id.index))
            else {
                continue;
            };
            self.wait_for_space().await;
            let machine = self.clone();
            // Raft's threads send heartbeats, so they must not block on the disk.
            let apply = move || machine.apply_batch(applying);
            let applied = self.shared.apply_thread.run(apply).await;
            let responses = match applied.map_err(io::Error::other)? {
                Ok(responses) => responses,
                Err(error) => {
                    warn_of_lost_rows(&error);
                    self.rebuild(first, last).await?
                }
            };
            for (responder, response) in responders.into_iter().zip(responses) {
                if let Some(responder) = responder {
                    responder.send(response);
                }
            }
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Builder> {
        if self.shared.before_images().is_some() && !force {
            return None;
        }
        Some(self.builder())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        self.builder()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> Result<(), io::Error> {
        let applied = meta.last_log_id.map_or(0, |last| last.index);
        let installed = match snapshot {
            SnapshotData::Received(received) => {
                let shared = Arc::clone(&self.shared);
                let installing = move || shared.install(received.into_inner());
                let installed = blocking::run(installing).await;
                installed.map_err(io::Error::other)??
            }
            // This is a local snapshot, so the ref store is restored from it below.
            SnapshotData::Own(_) => None,
        };
        if installed.is_none() {
            self.rebuild(applied + 1, applied).await?;
        }
        tracing::info!(applied, "installed a snapshot from the leader");
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let shared = Arc::clone(&self.shared);
        // No entries are applied during this call, so only the header is read. The receiver detects
        // and reports damage in the remainder of the file.
        let newest = move || -> io::Result<_> {
            let newest = shared.snapshots.newest()?;
            let is_damaged = newest.is_none() && shared.snapshots.has_any()?;
            Ok((newest, is_damaged))
        };
        let newest = blocking::run(newest);
        let (newest, is_damaged) = newest.await.map_err(io::Error::other)??;
        // With no snapshot at all, openraft would consider the disk broken. So a new one is built
        // now, which cancels any build in progress.
        if is_damaged && (newest.is_none() || self.shared.before_images().is_none()) {
            tracing::warn!("the newest snapshot is damaged; building a new one");
            return self.builder().build_snapshot().await.map(Some);
        }
        Ok(newest.map(|(file, head)| RaftSnapshot {
            meta: snapshot_meta(&head.position),
            snapshot: SnapshotData::Own(file),
        }))
    }
}

impl StateMachine {
    /// Returns a snapshot builder, and cancels the build in progress, if any.
    fn builder(&self) -> Builder {
        Builder::new(Arc::clone(&self.shared), self.shared.begin(true))
    }

    /// Returns a snapshot builder, or `None` if a build is already in progress.
    pub(crate) fn idle_builder(&self) -> Option<Builder> {
        let begun = self.shared.begin(false)?;
        Some(Builder::new(Arc::clone(&self.shared), Some(begun)))
    }
}
