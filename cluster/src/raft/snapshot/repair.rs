//! Snapshot repair: a damaged snapshot is replaced by one made from the rows.
//!
//! Raft does not miss a snapshot until a node needs it, or until a power cut
//! took the rows; then nothing else has what was cut from the log. So it is read
//! once after a start, and again when a node that was sent it reports damage.
//! That takes as long as there are refs, and so it happens here and not where
//! entries are applied. However many nodes report the same damage, one check
//! answers them all.

use std::{io, time::Duration};

use openraft::RaftSnapshotBuilder;
use weir_core::{background::Task, blocking};

use crate::raft::state_machine::StateMachine;

/// Pause between checks of the snapshot: reports may come as often as it is sent.
const PAUSE: Duration = Duration::from_secs(1);

/// Checks and repairs the newest snapshot on request, for ever.
pub(crate) async fn run(machine: StateMachine, task: Task) {
    loop {
        machine.snapshots().check_requested().await;
        match task.run(machine.repair_snapshot()).await {
            Ok(true) => tracing::info!("the damaged snapshot was replaced by a new one"),
            Ok(false) => {}
            Err(error) => tracing::warn!(%error, "the damaged snapshot cannot be replaced yet"),
        }
        tokio::time::sleep(PAUSE).await;
    }
}

impl StateMachine {
    /// Reads the newest snapshot to its end and replaces it if it is damaged; `true`
    /// if it did. A snapshot that is being built anyway will do.
    pub(crate) async fn repair_snapshot(&self) -> io::Result<bool> {
        let snapshots = self.snapshots().clone();
        let reading = blocking::run(move || snapshots.find_damage());
        let Some(find_damage) = reading.await.map_err(io::Error::other)?? else {
            return Ok(false);
        };
        tracing::warn!(error = %find_damage, "the newest snapshot is damaged; making another");
        let machine = self.clone();
        let beginning = blocking::run(move || machine.idle_builder());
        match beginning.await.map_err(io::Error::other)? {
            Some(mut builder) => builder.build_snapshot().await.map(|_| true),
            None => Ok(false),
        }
    }
}
