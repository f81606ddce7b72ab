//! Copies a large backlog in the order in which the other members have it on disk.
//!
//! Slots follow the hash, so fetching slot by slot costs the source one random read per blob, and
//! scatters the files of each artifact over this node's disk for good. A refill scans the members'
//! disks instead. In each step, every source is assigned its next blobs that are neither stored
//! here nor assigned to another source, so sources with the same content take alternate stretches.
//!
//! A refill proves nothing. The comparison of slots follows it, fetches large blobs and whatever
//! else is left, and alone decides whether a handoff is complete. So a source that fails, or whose
//! release cannot scan, is simply left to the comparison.

use std::collections::{BTreeSet, HashMap, VecDeque};

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;
use weir_core::{Digest, Error, NodeId, SlotSet, blob::Held};
use weir_metadata::placement::view::View;

use super::{
    backlog::missing_blobs,
    peer_summaries::PeerSummaries,
    plan::{Comparison, Wanted},
    worker::{Round, Worker},
};

/// Minimum number of missing blobs for a refill.
const MIN_MISSING_BLOBS: u64 = 16;

/// Number of blobs that a scan passes in about the time of one random read.
const SCANNED_PER_READ: u64 = 400;

/// Maximum number of sources in one step. Each can then have a message in flight.
const SOURCES_PER_STEP: usize = super::fetch::BATCH_WORKERS;

/// A source's share of a step ends with the page that reaches either of these limits.
const SHARE_BLOBS: usize = 8 << 10;
const SHARE_BYTES: u64 = 256 << 20;

/// Maximum number of pages in one share, so that the lists are recent when their blobs are fetched.
const SHARE_PAGES: usize = 256;

/// Returns `true` if enough is missing from these slots to pay for scanning the other members.
pub(super) fn is_worthwhile(plan: &[Comparison], others: &PeerSummaries) -> bool {
    // The summaries cover only this node's slots, but a scan passes all blobs of a member. Each
    // member holds about as many as all of them together hold of this node's slots, or fewer.
    let slots = others.values().flat_map(|summaries| summaries.slots());
    let per_member: u64 = slots.map(|(_, summary)| u64::from(summary.blobs)).sum();
    let scanned = per_member * others.len() as u64;
    missing_blobs(plan) >= MIN_MISSING_BLOBS.max(scanned / SCANNED_PER_READ)
}

/// The blobs that are fetched together.
#[derive(Default)]
struct Step {
    /// Each blob, with the number of bytes that precede it in its source's share.
    wanted: Vec<(u64, Wanted)>,
    positions: HashMap<Digest, usize>,
}

impl Step {
    /// Adds a copy on `source`, and returns `true` if its blob was not assigned before.
    fn add(&mut self, source: NodeId, blob: Held, offset: u64) -> bool {
        let position = *self
            .positions
            .entry(blob.digest)
            .or_insert(self.wanted.len());
        let is_new = position == self.wanted.len();
        if is_new {
            let sources = Vec::new();
            self.wanted.push((offset, Wanted { blob, sources }));
        }
        self.wanted[position].1.add_copy(source, &blob);
        is_new
    }

    /// Interleaves the shares, so that all sources read at the same time and each in its order.
    fn into_wanted(mut self) -> Vec<Wanted> {
        self.wanted.sort_by_key(|(offset, _)| *offset);
        self.wanted.into_iter().map(|(_, wanted)| wanted).collect()
    }
}

impl Worker {
    /// Fetches the missing small blobs of these slots, from this node's zone as far as possible,
    /// and lowers their estimates. Fails if the local store does, and stops when a new epoch
    /// begins.
    pub(super) async fn refill(
        &self,
        view: &View,
        plan: &mut [Comparison],
        round: &mut Round,
    ) -> Result<(), Error> {
        let slots: SlotSet = plan.iter().map(|comparison| comparison.slot).collect();
        let members = BTreeSet::from_iter(
            plan.iter()
                .flat_map(|comparison| comparison.members.iter().copied()),
        );
        let (near, far): (VecDeque<_>, VecDeque<_>) = members
            .into_iter()
            .map(|member| (member, 0))
            .partition(|(member, _)| view.zone(*member) == view.zone(self.me));
        let mut estimates: HashMap<_, _> = plan
            .iter_mut()
            .map(|comparison| (comparison.slot, &mut comparison.lacking))
            .collect();
        for mut sources in [near, far] {
            while !sources.is_empty() && !self.is_superseded(view) {
                let wanted = self.plan_step(&mut sources, &slots).await;
                let sizes = wanted.iter().map(|wanted| wanted.blob.digest.size);
                let backlog = self.progress.backlog();
                self.progress.listed(wanted.len() as u64, sizes);
                let outcome = self.fetch(view, wanted).await;
                // What was not fetched goes back into the estimate, and the comparison lists it.
                let mut estimated = 0;
                for blob in &outcome.adopted {
                    if let Some(left @ 1..) = estimates
                        .get_mut(&blob.digest.slot())
                        .map(|number| &mut **number)
                    {
                        *left -= 1;
                        estimated += 1;
                    }
                }
                self.progress.restore_backlog(backlog, estimated);
                round.moved += outcome.adopted.len() as u64;
                sources.retain(|(source, _)| !outcome.failed_sources.contains(source));
                outcome.store_error.map_or(Ok(()), Err)?;
            }
        }
        Ok(())
    }

    /// Assigns shares to the first of `sources`, which are members with the positions of their
    /// scans. Those whose scan continues move to the end.
    async fn plan_step(
        &self,
        sources: &mut VecDeque<(NodeId, u64)>,
        slots: &SlotSet,
    ) -> Vec<Wanted> {
        // A blocking mutex, held only to add a blob.
        let step = Mutex::default();
        let first = sources.drain(..sources.len().min(SOURCES_PER_STEP));
        let scans = first.map(|(source, position)| {
            let next = self.assign_share(source, position, slots, &step);
            async move { Some((source, next.await?)) }
        });
        let continuing = join_all(scans).await;
        sources.extend(continuing.into_iter().flatten());
        step.into_inner().into_wanted()
    }

    /// Continues the scan of `source` until it has added its share to `step`. Returns the position
    /// at which to continue, or `None` if the scan has ended or failed.
    async fn assign_share(
        &self,
        source: NodeId,
        mut position: u64,
        slots: &SlotSet,
        step: &Mutex<Step>,
    ) -> Option<u64> {
        let mut blobs = 0;
        let mut bytes = 0;
        for _ in 0..SHARE_PAGES {
            let since = Instant::now();
            let page = self.peers.scan(source, slots, position).await;
            let failed = |error: &Error| tracing::debug!(%source, %error, "cannot scan a member");
            let mut page = page.inspect_err(failed).ok()?;
            page.blobs.retain(|blob| slots.contains(blob.digest.slot()));
            self.progress
                .observe_sizes(page.blobs.iter().map(|blob| blob.digest.size));
            // This also gives a copy from another source the lease and the mark that it has on this
            // one.
            let stored = self.local.hold(&page.blobs).await;
            for (blob, is_stored) in page.blobs.into_iter().zip(stored) {
                if !is_stored && !self.local.declines(&blob) && step.lock().add(source, blob, bytes)
                {
                    blobs += 1;
                    bytes += blob.digest.size;
                }
            }
            self.throttle.pause(0, since.elapsed()).await;
            position = page.next?;
            if blobs >= SHARE_BLOBS || bytes >= SHARE_BYTES {
                break;
            }
        }
        Some(position)
    }
}
