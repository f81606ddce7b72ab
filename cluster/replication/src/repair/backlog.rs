//! The backlog that repair reports: blobs that this node is missing, has declined, or holds for
//! others.
//!
//! A round starts with an estimate from the blob counts of each slot, which the lists then correct.
//! Counts alone are misleading in a full store: a blob that it has evicted, and will not fetch
//! again, looks like a missing one.

use weir_core::{Digest, blob::Held};
use weir_metadata::placement::view::View;

use super::{
    peer_summaries::{PeerSummaries, SparseSummaries},
    plan::Comparison,
    surplus,
    triggers::Wakeup,
    worker::Worker,
};

/// A blob that any store declines once it has begun to evict.
const OLDEST_BLOB: Held = Held {
    digest: Digest {
        size: 1,
        ..Digest::EMPTY
    },
    idle_seconds: u32::MAX,
    lease_seconds: 0,
    pass: 0,
};

/// Returns the estimated number of missing blobs in the slots of a plan.
pub(super) fn missing_blobs(plan: &[Comparison]) -> u64 {
    plan.iter().map(|comparison| comparison.lacking).sum()
}

impl Worker {
    /// Returns `true` if this node is expected to be missing blobs: it has just started or was
    /// woken, a handoff is in progress, or the last round failed.
    pub(super) fn is_catching_up(&self, view: &View, wakeup: &Wakeup) -> bool {
        wakeup.woken || view.placements().len() > 1 || !self.progress.report().trouble.is_empty()
    }

    /// Reduces the plan's estimates of missing blobs by the differences that eviction explains.
    pub(super) fn estimate_missing(
        &self,
        plan: &mut [Comparison],
        own: &SparseSummaries,
        others: &PeerSummaries,
        is_catching_up: bool,
    ) {
        let waits_for_lists = !is_catching_up && self.local.declines(&OLDEST_BLOB);
        let declined = self.compared.declined(own, others);
        for Comparison { slot, lacking, .. } in plan {
            *lacking = if waits_for_lists {
                0
            } else {
                lacking.saturating_sub(declined.get(slot).copied().unwrap_or(0))
            };
        }
    }

    /// Publishes the numbers of missing and surplus blobs.
    pub(super) fn report_backlog(&self, view: &View, own: &SparseSummaries, missing: u64) {
        let surplus = surplus::surplus_slots(view, own);
        let surplus = surplus.map(|(_, summary)| u64::from(summary.blobs)).sum();
        self.progress.set_backlog(missing, surplus);
    }

    /// Publishes the number of declined blobs.
    pub(super) fn report_declined(&mut self, others: &PeerSummaries) {
        let own = self.own_summaries();
        let declined = self.compared.declined(&own, others).into_values().sum();
        self.progress
            .change(|report| report.declined_blobs = declined);
    }
}
