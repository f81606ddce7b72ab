//! Snapshot repair: replaces a damaged snapshot with one built from the ref store.
//!
//! Raft only reads a snapshot when another node needs it, or when a power failure has destroyed the
//! ref store. By then it is the only copy of the entries purged from the log. So it is verified
//! once after startup, and again whenever a receiver reports damage. Verification takes time
//! proportional to the number of refs, so it runs here and does not delay applying entries. One
//! check serves all nodes that report the same damage.

use std::{io, time::Duration};

use openraft::RaftSnapshotBuilder;
use weir_core::{background::Task, blocking};

use crate::state_machine::StateMachine;

/// Minimum pause between snapshot checks. Damage may be reported each time the snapshot is sent.
const PAUSE: Duration = Duration::from_secs(1);

/// Runs forever, and verifies and repairs the newest snapshot whenever that is requested.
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
    /// Verifies the newest snapshot and rebuilds it if it is damaged. Returns `true` if it was
    /// rebuilt. Does not start a build if one is already running.
    pub(crate) async fn repair_snapshot(&self) -> io::Result<bool> {
        let snapshots = self.snapshots().clone();
        let reading = blocking::run(move || snapshots.find_damage());
        let Some(damage) = reading.await.map_err(io::Error::other)?? else {
            return Ok(false);
        };
        tracing::warn!(error = %damage, "the newest snapshot is damaged; building a new one");
        let machine = self.clone();
        let beginning = blocking::run(move || machine.idle_builder());
        match beginning.await.map_err(io::Error::other)? {
            Some(mut builder) => builder.build_snapshot().await.map(|_| true),
            None => Ok(false),
        }
    }
}
