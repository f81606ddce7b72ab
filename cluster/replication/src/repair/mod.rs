//! Repair: brings every blob to its owners, and removes it from other nodes. Nothing else moves
//! copies.
//!
//! ```text
//!            every other member               every owner of a slot not owned here
//!  round ──► summaries ─┬─► lists ──► copies    offer ──► verdicts
//!    ▲                  │     what I own           │        what I do not own
//!    │                  ▼       and miss           ▼
//!    └── wait ◄─── mark: nothing missing      drop: all hold or decline
//! ```
//!
//! One loop on each node handles joins, drains, removals, replacements, returning nodes, bit rot
//! and fallback replicas, without telling these cases apart. An owner fetches the blobs that it is
//! missing, and any other node drops the copies that every owner holds or has declined. Guarantees:
//!
//! - A copy is dropped only after all current owners have confirmed that they do not need it,
//!   at the epoch that this node is still at.
//! - The handoff mark is set only when every other member has listed its blobs at the current
//!   epoch, and none of them is missing here. A node lists its blobs only once it has reached the
//!   caller's epoch, and then acknowledges no write under an older one, so no write is overlooked.
//! - No state has to survive a crash: a restarted process simply begins a new round.
//! - An idle cluster sends at most one small message per pair of nodes and interval, even while a
//!   member is down. Traffic grows with the differences between nodes, not with what they hold.
//! - Uploads in progress are not fetched as well. A slot is repaired only if it still differs in a
//!   second round, unless a read or write has reported a missing copy in it. Such a report starts
//!   a round on that owner only.
//! - A node is settled only if it holds or declines every blob of its slots that another member
//!   held when the last round began. Uploads in progress do not prevent that, because the round
//!   waits for them.
//!
//! There is no guarantee of when repair finishes. A member that is down delays the handoff mark
//! until it returns or an operator removes it, because it may hold the only copy of a blob.
//!
//! The decisions are pure functions: [`plan`] chooses the blobs to fetch, [`surplus`]
//! the copies to drop, [`budget`] the speed.

mod backlog;
pub mod budget;
mod compare;
mod fetch;
mod offer;
mod owner_notifier;
pub mod peer_summaries;
pub mod plan;
mod progress;
mod refill;
pub mod surplus;
#[cfg(test)]
mod tests;
mod throttle;
mod triggers;
mod worker;

use std::{sync::Arc, time::Duration};

use progress::Progress;
use tokio::{
    sync::{Notify, mpsc, watch},
    task::AbortHandle,
};
use weir_core::{Digest, NodeId, background, blob::Inventory, report::RepairReport, task::spawn};
use weir_metadata::{consensus::Consensus, placement::view::View};

use crate::{
    gateway::MissingReplica,
    peer::{Foreground, Peers},
};

/// Interval between rounds while there is nothing to do. A round costs one small message per
/// member, and finds the missing copies that no read or write has reported. A settled node with
/// more than 30 peers waits proportionally longer.
pub const INTERVAL: Duration = Duration::from_secs(30);

/// Dependencies of the repair tasks.
pub struct RepairParts {
    pub me: NodeId,
    pub local: Arc<dyn Inventory>,
    pub peers: Arc<dyn Peers>,
    /// Receives the proposals of this node's handoff marks.
    pub consensus: Arc<dyn Consensus>,
    pub view: watch::Receiver<Arc<View>>,
    /// Blobs that other nodes offer to this one.
    pub offers: mpsc::Receiver<Digest>,
    /// Copies that reads and writes found missing on their owners.
    pub lacking: mpsc::Receiver<MissingReplica>,
    /// Counts client requests, to which repair yields.
    pub foreground: Foreground,
    /// See [`INTERVAL`].
    pub interval: Duration,
}

/// The repair tasks of one node. Dropping this aborts them, which is safe at any moment.
pub struct Repair {
    progress: Arc<Progress>,
    woken: Arc<Notify>,
    tasks: [AbortHandle; 2],
}

impl Repair {
    /// Starts the repair tasks. Must be called within a Tokio runtime.
    #[must_use]
    pub fn start(parts: RepairParts) -> Self {
        let progress = Arc::<Progress>::default();
        let woken = Arc::<Notify>::default();
        let (worker, notifier) =
            worker::Worker::new(parts, Arc::clone(&progress), Arc::clone(&woken));
        let tasks = [
            background::spawn("repair", |task| worker.run(task)),
            spawn(notifier.run()),
        ];
        Self {
            progress,
            woken,
            tasks: tasks.map(|task| task.abort_handle()),
        }
    }

    /// Returns the current progress. The call is cheap.
    #[must_use]
    pub fn report(&self) -> RepairReport {
        self.progress.report()
    }

    /// Starts a full round now: a copy was found damaged, or an operator asked for a scrub.
    pub fn wake(&self) {
        self.woken.notify_one();
    }
}

impl Drop for Repair {
    fn drop(&mut self) {
        self.tasks.iter().for_each(AbortHandle::abort);
    }
}
