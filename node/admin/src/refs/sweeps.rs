//! Background scans of all refs: the leader's, which follow each retention pass and each election,
//! and every node's search for refs that wait for space.

use std::{num::NonZeroUsize, sync::Weak, time::Duration};

use lru::LruCache;
use tokio::time::sleep;
use weir_core::{background::Task, memory};

use super::{Refs, over_limit::Schedule};
use crate::to_status;

/// Interval at which the leader checks whether a sweep is due, and the pause after a failed sweep.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_secs(60);

/// Number of closures that are remembered as fully listed, so that each is walked only once. This
/// takes 8 MB.
const MAX_CACHED_CLOSURES: NonZeroUsize = NonZeroUsize::new(100_000).unwrap();

/// Runs the leader's sweeps. A sweep marks the unlisted blobs of pinned refs, and upgrades refs in
/// an old format, which a restore can bring back at any time. A mark outlasts the next retention
/// pass, so a sweep has that long to finish. Ends when the admin listener is dropped.
pub(crate) async fn run(weak: Weak<Refs>, task: Task) {
    let mut fully_listed = LruCache::sparse(memory::scaled_entries(MAX_CACHED_CLOSURES));
    let mut swept = None;
    let mut pause = POLL_INTERVAL;
    let mut over_limit = Schedule::default();
    loop {
        sleep(std::mem::replace(&mut pause, POLL_INTERVAL)).await;
        let Some(job) = weak.upgrade() else { return };
        over_limit.run_if_due(&job, &task).await;
        let consensus = &job.cluster.consensus;
        let state = consensus.state().borrow().clone();
        let roles = consensus.roles();
        let round = Some((roles.term, state.retention.pass, state.may_have_pins()));
        if roles.leader != Some(job.cluster.me) || swept == round {
            continue;
        }
        let sweep = async {
            let marked = if state.may_have_pins() {
                job.sweep_pinned(&mut fully_listed).await
            } else {
                Ok(())
            };
            job.upgrade_all().await?;
            marked.map_err(to_status)
        };
        match task.run(sweep).await {
            Ok(()) => swept = round,
            Err(status) => {
                tracing::debug!(%status, "cannot sweep the refs; will retry");
                pause = RETRY_PAUSE;
            }
        }
    }
}
