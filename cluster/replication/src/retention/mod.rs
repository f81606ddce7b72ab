//! Retention: which refs are kept and which go, the garbage collection of a cluster.
//!
//! A cache evicts, and every push adds refs. Rules and pins say which of them have to stay.
//! One node, the leader, goes through all refs again and again:
//!
//! ```text
//!   each hour: a page of refs ──► target and manifest gone? time over? ──► RemoveRefs
//!   each day, and when rules change, the same is a retention pass:
//!                   kept by a rule or a pin? ──► closure ──► marked on all nodes that hold it
//!                   the last page ──► EndPass ──► what only earlier passes marked may go
//!   any node: a fetch found a ref incomplete ──► the absent blob gone? ──► RemoveRefs
//! ```
//!
//! Blobs are reached only through [`ClusterBlobs`], so retention does not know where or in what
//! form they are stored.
//!
//! Guaranteed:
//!
//! - a blob of a ref that a rule or a pin keeps is not evicted. A mark needs no renewal: it
//!   holds until a later pass has ended that did not renew it. A node that a pass has not
//!   reached keeps what it kept before, and derives the new marks itself ([`MarkCatchUp`]);
//! - a pinned or archived ref is never removed for a missing blob: it is reported as damaged;
//! - of an archived ref only the manifest and a small target are marked;
//! - a push or fetch marks the closure of its ref itself ([`RulesSource::lease`]);
//! - a ref is removed only when every node that may hold one of its blobs has
//!   reported it missing, or when it has expired. If the result is indeterminate, the ref stays
//!   until the next sweep;
//! - no time is over before a majority of voters says so, whatever the leader's clock shows;
//! - one that was pushed again meanwhile stays: removals go by revision;
//! - nothing here uses or leases a blob, or what nobody wants would be kept for ever;
//! - sweeps rest nine tenths of the time, and check [`PAGE_REFS`] refs a second at
//!   most: a million takes some ten minutes.
//!
//! An hourly sweep checks two blobs of each ref. The tempting alternative, its whole
//! closure, would read every manifest in the cluster. The manifest is used when its
//! ref is and at no other time, so it is evicted with what no other ref needs; what
//! else is gone before it, a fetch finds, or the next pass.
//!
//! Not guaranteed: that a ref stays whose blob is uploaded again, without a push, in
//! the moment in which it is removed.

mod admin;
mod catch_up;
mod chunk_status;
mod comparison;
mod containing;
mod distinct_bytes;
pub mod document;
mod evaluator;
mod majority_clock;
mod pass;
pub mod rules;
mod source;
pub mod survey;
#[cfg(test)]
mod tests;
mod worker;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::{sync::mpsc, task::AbortHandle};
use weir_core::{Digest, NodeId, background, blob::ClusterBlobs, clock::WallClock};
use weir_state::{RefKey, consensus::Consensus};

pub use self::{
    admin::{RetentionAdmin, report_damage},
    catch_up::{MarkCatchUp, Missed},
    chunk_status::ChunkStatus,
    distinct_bytes::{DistinctBytes, is_sampled},
    pass::closure_batch_len,
    source::RulesSource,
};
use crate::peer::Peers;

#[doc(hidden)]
pub use self::{RetentionAdmin as Keeper, RetentionTask as Retention};

#[doc(hidden)]
pub use weir_core::{blob::CopyStatus as Holding, clock::WallClock as Clock};

/// Interval between sweeps. An old ref costs little, and is a miss before it is
/// removed.
pub const INTERVAL: Duration = Duration::from_secs(3_600);

/// Seconds between retention passes while the rules stay as they are.
pub const PASS_SECONDS: u64 = 86_400;

/// Refs checked together: with the longest keys 32 MiB, and a message of 160 KB to
/// a node that owns all of their blobs.
pub const PAGE_REFS: usize = 2_000;

/// Suspected refs that may wait. One that finds no room is reported again by the
/// next fetch.
const SUSPECTS_WAITING: usize = 1_024;

/// A ref that may have lost a blob.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Suspect {
    pub key: RefKey,
    pub revision: u64,
    /// Blobs that it cannot be without, and that may be gone.
    pub blobs: Vec<Digest>,
}

/// Parts that retention is built from.
pub struct RetentionParts {
    pub me: NodeId,
    /// The handle that clients use too, above all layers.
    pub blobs: Arc<dyn ClusterBlobs>,
    /// Only for the clocks of the other voters.
    pub peers: Arc<dyn Peers>,
    pub consensus: Arc<dyn Consensus>,
    pub clock: WallClock,
    /// See [`INTERVAL`].
    pub interval: Duration,
}

/// The background task of retention on one node. Stops when dropped; nothing has to be finished.
pub struct RetentionTask {
    suspects: mpsc::Sender<Suspect>,
    removed: Arc<AtomicU64>,
    task: AbortHandle,
}

impl RetentionTask {
    /// Starts the task, which waits for the first sweep. To be called within a
    /// Tokio runtime.
    #[must_use]
    pub fn start(parts: RetentionParts) -> Self {
        let (suspects, suspected) = mpsc::channel(SUSPECTS_WAITING);
        let removed = Arc::<AtomicU64>::default();
        let worker = worker::Worker::new(parts, suspected, Arc::clone(&removed));
        Self {
            suspects,
            removed,
            task: background::spawn("retention", |task| worker.run(task)).abort_handle(),
        }
    }

    /// Queue on which fetches report refs that they found incomplete.
    #[must_use]
    pub fn suspects(&self) -> mpsc::Sender<Suspect> {
        self.suspects.clone()
    }

    /// Number of refs that this node removed since the start.
    #[must_use]
    pub fn removed_refs(&self) -> u64 {
        self.removed.load(Ordering::Relaxed)
    }

    #[doc(hidden)]
    #[must_use]
    pub fn withdrawn(&self) -> u64 {
        self.removed_refs()
    }
}

/// Sweeps through all refs once, without rests: for tests of what comes of many days.
#[cfg(any(test, feature = "testing"))]
pub async fn sweep_now(parts: RetentionParts) {
    let (_suspects, suspected) = mpsc::channel(1);
    let mut worker = worker::Worker::new(parts, suspected, Arc::default());
    worker.sweep_all().await;
}

impl Drop for RetentionTask {
    fn drop(&mut self) {
        self.task.abort();
    }
}
