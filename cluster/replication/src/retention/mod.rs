//! Retention, the cluster's garbage collection: decides which refs are retained and which are
//! removed.
//!
//! A cache evicts blobs, and every push adds refs. Rules and pins specify which refs must be
//! retained. The leader repeatedly scans all refs:
//!
//! ```text
//!   each hour: a page of refs ──► target or manifest lost? expired? ──► RemoveRefs
//!   each day, and when rules change, the sweep is also a retention pass:
//!                   retained by a rule or a pin? ──► closure ──► marked on all nodes that hold it
//!                   the last page ──► EndPass ──► blobs with only older marks may be evicted
//!   any node: a fetch found a ref incomplete ──► is the missing blob lost? ──► RemoveRefs
//! ```
//!
//! Blobs are only accessed through [`ClusterBlobs`], so retention does not know where or in what
//! form they are stored.
//!
//! Guarantees:
//!
//! - A blob of a ref that a rule or pin retains is not evicted. A mark needs no renewal: it lasts
//!   until a later pass ends without renewing it. A node that a pass did not reach keeps its old
//!   marks, and derives the new ones itself ([`MarkCatchUp`]).
//! - A pinned or archived ref is never removed because of a missing blob. It is reported as damaged
//!   instead.
//! - For an archived ref, only the manifest and a small target are marked.
//! - A push or fetch marks the closure of its own ref ([`RulesSource::lease`]).
//! - A ref is only removed when it has expired, or when every node that may hold one of its blobs
//!   has reported that blob missing. If the result is indeterminate, the ref stays until the next
//!   sweep.
//! - Nothing expires until a majority of the voters' clocks agree, regardless of the leader's
//!   clock.
//! - A ref that was pushed again in the meantime stays, because removals name a revision.
//! - Retention never uses or leases a blob, or unwanted blobs would never be evicted.
//! - Sweeps pause for nine tenths of the time, and check at most [`PAGE_REFS`] refs per second. A
//!   million refs take about ten minutes.
//!
//! The hourly sweep checks two blobs of each ref. The tempting alternative, checking its whole
//! closure, would read every manifest in the cluster. A manifest is used exactly when its ref is,
//! so it is evicted together with the blobs that no other ref needs. Any blob that disappears
//! earlier is detected by a fetch or by the next pass.
//!
//! Not guaranteed: a ref may still be removed if its missing blob is uploaded again, without a
//! push, at the moment of the removal.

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
mod variants;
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
use weir_metadata::{RefKey, consensus::Consensus};

pub use self::{
    admin::{RetentionAdmin, report_damage},
    catch_up::{MarkCatchUp, Missed},
    chunk_status::ChunkStatus,
    distinct_bytes::{DistinctBytes, is_sampled},
    pass::closure_batch_len,
    source::RulesSource,
};
use crate::peer::Peers;

/// Interval between sweeps. A stale ref costs little, and is already served as a miss before it is
/// removed.
pub const INTERVAL: Duration = Duration::from_secs(3_600);

/// Seconds between retention passes while the rules do not change.
pub(crate) const PASS_SECONDS: u64 = 86_400;

/// Number of refs checked in one page. With the longest keys they take 32 MiB, and a node that owns
/// all their blobs receives a message of 160 KB.
pub const PAGE_REFS: usize = 2_000;

/// Maximum number of suspect refs in the queue. One that does not fit is reported again by the next
/// fetch.
const MAX_QUEUED_SUSPECTS: usize = 1_024;

/// A ref that may have lost a blob.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Suspect {
    pub key: RefKey,
    pub revision: u64,
    /// Blobs that the ref needs, and that may be missing.
    pub blobs: Vec<Digest>,
}

/// The dependencies from which retention is built.
pub struct RetentionParts {
    pub me: NodeId,
    /// The cluster's blobs, through the same top-level handle that clients use.
    pub blobs: Arc<dyn ClusterBlobs>,
    /// Used only to read the clocks of the other voters.
    pub peers: Arc<dyn Peers>,
    pub consensus: Arc<dyn Consensus>,
    pub clock: WallClock,
    /// Interval between sweeps, normally [`INTERVAL`].
    pub interval: Duration,
}

/// The background retention task of one node. Dropping it aborts the task, which is safe at any
/// point.
pub struct RetentionTask {
    suspects: mpsc::Sender<Suspect>,
    removed: Arc<AtomicU64>,
    task: AbortHandle,
}

impl RetentionTask {
    /// Starts the task, which first waits until a sweep is due. Must be called within a Tokio
    /// runtime.
    #[must_use]
    pub fn start(parts: RetentionParts) -> Self {
        Self::start_with(parts, survey::ListedName::default())
    }

    /// Like [`Self::start`], with the names under which the usage of instances is counted.
    #[must_use]
    pub fn start_with(parts: RetentionParts, listed_name: survey::ListedName) -> Self {
        let (suspects, suspected) = mpsc::channel(MAX_QUEUED_SUSPECTS);
        let removed = Arc::<AtomicU64>::default();
        let worker = worker::Worker::new(parts, suspected, Arc::clone(&removed), listed_name);
        Self {
            suspects,
            removed,
            task: background::spawn("retention", |task| worker.run(task)).abort_handle(),
        }
    }

    /// Returns the queue on which fetches report refs that they found incomplete.
    #[must_use]
    pub fn suspects(&self) -> mpsc::Sender<Suspect> {
        self.suspects.clone()
    }

    /// Returns the number of refs that this node has removed since it started.
    #[must_use]
    pub fn removed_refs(&self) -> u64 {
        self.removed.load(Ordering::Relaxed)
    }

    #[must_use]
    pub fn withdrawn(&self) -> u64 {
        self.removed_refs()
    }
}

/// Sweeps all refs once without pausing, for tests that simulate many days.
#[cfg(any(test, feature = "testing"))]
pub async fn sweep_now(parts: RetentionParts) {
    let (_suspects, suspected) = mpsc::channel(1);
    let mut worker = worker::Worker::new(parts, suspected, Arc::default(), Default::default());
    worker.sweep_all().await;
}

impl Drop for RetentionTask {
    fn drop(&mut self) {
        self.task.abort();
    }
}
