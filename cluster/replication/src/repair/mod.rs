//! Repair: makes replicas equal owners. The only mover of copies.
//!
//! ```text
//!            every other member               every owner of a slot not owned here
//!  round ──► summaries ─┬─► lists ──► copies    offer ──► verdicts
//!    ▲                  │     what I own           │        what I do not own
//!    │                  ▼       and lack           ▼
//!    └── wait ◄─── mark: nothing lacking      drop: all hold or decline
//! ```
//!
//! One loop on each node, which knows of none of these, covers joins, drains,
//! removals, replacements, a node that returns, bit rot and fallback replicas: an owner
//! fetches what it lacks, and a node that is no owner drops what every owner holds
//! or has declined. Promised:
//!
//! - a copy is dropped only on the word of all current owners, given at the
//!   epoch that this node is still at;
//! - the handoff mark is set only when every other member has shown, at the
//!   current epoch, what it holds, and nothing of it is lacking here. Each
//!   node answers from the asker's epoch on, and acknowledges no write under an
//!   older one from then on: nothing slips behind;
//! - nothing is remembered that matters: a process that ends at any moment
//!   begins again with a new round;
//! - an idle cluster pays one small message for each pair and interval at most, also
//!   while a member is down, and their traffic grows with what
//!   differs and not with what they hold;
//! - what clients write arrives once: only what still differs in a second round
//!   is fetched, unless somebody has said that it is lacking. An owner is told
//!   what a read or write saw it lack, and starts a round; nobody else does;
//! - a node is settled only if it holds or declines every blob of its slots that another member
//!   held when the last round began. Uploads in progress do not prevent that: the round waits
//!   for them.
//!
//! Not promised: when. A member that is down holds up the mark until it comes
//! back or an operator removes it, as it may hold what nobody else has.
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
use weir_state::{consensus::Consensus, placement::view::View};

use crate::{
    gateway::MissingReplica,
    peer::{Foreground, Peers},
};

/// Interval between rounds while there is nothing to do: a round costs a small
/// message for each member, and finds what no note has reported. A settled node
/// with more than 30 others waits longer, in proportion.
pub const INTERVAL: Duration = Duration::from_secs(30);

/// Parts that repair is built from.
pub struct RepairParts {
    pub me: NodeId,
    pub local: Arc<dyn Inventory>,
    pub peers: Arc<dyn Peers>,
    /// Takes the handoff marks.
    pub consensus: Arc<dyn Consensus>,
    pub view: watch::Receiver<Arc<View>>,
    /// Blobs that other nodes offer to this one.
    pub offers: mpsc::Receiver<Digest>,
    /// Blobs that owners were seen to lack.
    pub lacking: mpsc::Receiver<MissingReplica>,
    /// Counts client requests, to which repair yields.
    pub foreground: Foreground,
    /// See [`INTERVAL`].
    pub interval: Duration,
}

/// Repair on one node. Stops when dropped; nothing has to be finished.
pub struct Repair {
    progress: Arc<Progress>,
    woken: Arc<Notify>,
    tasks: [AbortHandle; 2],
}

impl Repair {
    /// Starts the repair tasks. To be called within a Tokio runtime.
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

    /// Progress so far. Cheap.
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
