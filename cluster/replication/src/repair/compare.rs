//! Comparison of slots with other members, by which owners find and fetch their missing blobs.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    iter,
    sync::Arc,
    time::Duration,
};

use futures::{StreamExt, stream};
use tokio::time::{Instant, sleep};
use weir_core::{
    Error, NodeId, Slot,
    blob::{Held, SlotQuery, Summary, listing},
};
use weir_metadata::placement::view::View;

use super::{
    fetch::{Fetcher, Outcome},
    peer_summaries::PeerSummaries,
    plan::{self, Comparison, Wanted},
    refill,
    worker::{Round, Worker},
};

/// Maximum number of members that are queried for lists concurrently.
const MAX_CONCURRENT_LISTINGS: usize = 8;

/// Maximum wait for blobs that other members already hold to arrive from their uploads. A blob
/// that takes longer counts as missing. Notifications do not start a round during the wait.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between lookups of those blobs in the local store.
const UPLOAD_POLL_INTERVAL: Duration = Duration::from_millis(200);

type Lists = BTreeMap<NodeId, Vec<Held>>;

/// The state of a batch of slots when it was listed.
struct BatchLists {
    /// Blobs in the local store.
    own: Vec<Held>,
    /// Summary of each slot on each member that responded.
    theirs: HashMap<(NodeId, Slot), Summary>,
    /// Number of blobs to fetch in each slot.
    wanted: HashMap<Slot, usize>,
    /// Slots with a blob that the local store declines.
    declined: BTreeSet<Slot>,
}

impl BatchLists {
    /// Returns `true` if every member of the comparison has listed its slot.
    fn has_all_of(&self, comparison: &Comparison) -> bool {
        let has_listed = |member: &NodeId| self.theirs.contains_key(&(*member, comparison.slot));
        comparison.members.iter().all(has_listed)
    }
}

impl Worker {
    /// Fetches the missing blobs of this node's slots, those with the fewest live owners first.
    /// Stops early if the local store fails or a new epoch begins.
    pub(super) async fn compare_and_fetch(
        &mut self,
        view: &Arc<View>,
        others: &PeerSummaries,
        mut plan: Vec<Comparison>,
        round: &mut Round,
    ) {
        round.unsettled = plan.len();
        let fetched = async {
            for slots in plan.chunk_by_mut(|one, next| one.live_owners == next.live_owners) {
                if refill::is_worthwhile(slots, others) {
                    self.refill(view, slots, round).await?;
                }
                for batch in plan::batches(slots.to_vec(), Comparison::entries) {
                    if self.is_superseded(view) {
                        round.superseded = true;
                        return Ok(());
                    }
                    self.compare_and_fetch_batch(view, &batch, round).await?;
                }
            }
            Ok::<_, Error>(())
        };
        if let Err(error) = fetched.await {
            round.trouble(|| error.to_string());
        }
        self.progress.fetching_stopped();
    }

    /// Fetches blobs that were listed after `view` was taken.
    pub(super) async fn fetch(&self, view: &View, mut missing: Vec<Wanted>) -> Outcome {
        // A retention pass may mark the source's copy after it was listed, and end before it is
        // fetched. So a marked blob gets the mark of the next pass.
        let pass = self.consensus.state().borrow().retention.next_pass();
        for wanted in missing.iter_mut().filter(|wanted| wanted.blob.pass > 0) {
            // A source that has missed several passes renews the marks that still apply by itself.
            // Its other marks would push old builds over recent ones.
            let is_stale = wanted.blob.pass < view.state().retention.pass.saturating_sub(1);
            wanted.blob.pass = if is_stale {
                0
            } else {
                wanted.blob.pass.max(pass)
            };
        }
        let fetcher = Fetcher::new(&*self.local, &*self.peers, &self.throttle, &self.progress);
        fetcher.run(missing).await
    }

    /// Removes the deferred slots that differ only by uploads in progress from the round's count.
    ///
    /// While clients write, every round finds such slots, so a node would never be settled. A
    /// blob's age cannot show that it is on its way, because its upload to this node may have
    /// failed. So this lists the slots, and waits for the missing blobs without fetching them. A
    /// slot counts as compared only when all of them are here. Otherwise it stays deferred, and
    /// the next round fetches them.
    pub(super) async fn await_uploads(
        &mut self,
        view: &View,
        deferred: Vec<Comparison>,
        round: &mut Round,
    ) {
        for batch in plan::batches(deferred, Comparison::entries) {
            // The next round lists these slots again, and reports an error that persists.
            let Ok((lists, missing)) = self.list_batch(view, &batch).await else {
                return;
            };
            let arrived = self.wait_for_blobs(view, &missing).await;
            let mut is_complete = true;
            for (comparison, is_compared) in self.record_batch(&batch, &lists, &arrived) {
                is_complete &= is_compared;
                if is_compared {
                    self.differed.remove(&comparison.slot);
                    self.progress.listed(comparison.lacking, iter::empty());
                    round.deferred -= 1;
                }
            }
            // The round can no longer be settled, and further waits would only delay the repair.
            if !is_complete || self.is_superseded(view) {
                return;
            }
        }
    }

    /// Waits up to [`UPLOAD_TIMEOUT`] for these blobs to be stored here. Returns those that are.
    async fn wait_for_blobs(&self, view: &View, wanted: &[Wanted]) -> Vec<Held> {
        let deadline = Instant::now() + UPLOAD_TIMEOUT;
        let mut pending: Vec<Held> = wanted.iter().map(|wanted| wanted.blob).collect();
        let mut arrived = Vec::new();
        while !pending.is_empty() && Instant::now() < deadline && !self.is_superseded(view) {
            sleep(UPLOAD_POLL_INTERVAL).await;
            let digests: Vec<_> = pending.iter().map(|blob| blob.digest).collect();
            let Ok(ages) = self.local.idle(&digests).await else {
                break;
            };
            let mut ages = ages.into_iter();
            arrived.extend(pending.extract_if(.., |_| ages.next().flatten().is_some()));
        }
        arrived
    }

    /// Lists a batch of slots here and on the other members, and finds the blobs that are missing
    /// here. Fails if the local store does.
    async fn list_batch(
        &self,
        view: &View,
        batch: &[Comparison],
    ) -> Result<(BatchLists, Vec<Wanted>), Error> {
        let slots: Vec<Slot> = batch.iter().map(|comparison| comparison.slot).collect();
        let own = self.local.list(&slots).await?;
        let (lists, theirs) = self.lists(view, batch, &own).await;
        for list in lists.values() {
            self.progress
                .observe_sizes(list.iter().map(|blob| blob.digest.size));
        }
        let declines = |blob: &Held| self.local.declines(blob);
        let missing = plan::compare_lists(view, batch, &own, &lists, declines);
        let mut wanted = HashMap::new();
        for Wanted { blob, .. } in &missing.wanted {
            *wanted.entry(blob.digest.slot()).or_default() += 1;
        }
        let lists = BatchLists {
            own,
            theirs,
            wanted,
            declined: missing.declined,
        };
        Ok((lists, missing.wanted))
    }

    /// Records a slot as compared if all its members have listed it, and all its missing blobs
    /// were `added` since. Returns each slot of the batch, and whether it was recorded.
    fn record_batch<'a>(
        &mut self,
        batch: &'a [Comparison],
        lists: &BatchLists,
        added: &[Held],
    ) -> Vec<(&'a Comparison, bool)> {
        let mut open = lists.wanted.clone();
        for blob in added {
            if let Some(left) = open.get_mut(&blob.digest.slot()) {
                *left = left.saturating_sub(1);
            }
        }
        let ours = summaries(lists.own.iter().chain(added));
        let mut outcomes = Vec::new();
        for comparison in batch {
            let Comparison { slot, members, .. } = comparison;
            let is_open = open.get(slot).is_some_and(|left| *left > 0);
            let is_compared = !is_open && lists.has_all_of(comparison);
            outcomes.push((comparison, is_compared));
            if is_compared {
                let ours = ours.get(slot).copied().unwrap_or_default();
                let declined = lists.declined.contains(slot);
                for member in members {
                    let theirs = lists.theirs[&(*member, *slot)];
                    self.compared
                        .record(*member, *slot, [theirs, ours], declined);
                }
            }
        }
        outcomes
    }

    /// Compares a batch of slots, and fetches its missing blobs. Fails if the local store does.
    async fn compare_and_fetch_batch(
        &mut self,
        view: &Arc<View>,
        batch: &[Comparison],
        round: &mut Round,
    ) -> Result<(), Error> {
        let (lists, missing) = self.list_batch(view, batch).await?;
        let listed = batch.iter().filter(|slot| lists.has_all_of(slot));
        self.progress.listed(
            listed.map(|comparison| comparison.lacking).sum(),
            missing.iter().map(|wanted| wanted.blob.digest.size),
        );
        let outcome = self.fetch(view, missing).await;
        round.moved += outcome.adopted.len() as u64;
        for (comparison, is_compared) in self.record_batch(batch, &lists, &outcome.adopted) {
            if is_compared {
                round.unsettled -= 1;
            } else {
                round.incomplete += 1;
                // The next round retries this slot instead of deferring it.
                self.differed.insert(comparison.slot);
            }
        }
        if let Some(error) = outcome.store_error {
            return Err(error);
        }
        if let Some((_, error)) = outcome.no_space {
            round.trouble(|| error.to_string());
        }
        let incomplete = round.incomplete;
        if incomplete > 0 {
            round.trouble(|| format!("{incomplete} slots could not be compared or copied in full"));
        }
        Ok(())
    }

    /// Queries the members for those blobs in the batch's slots that may be missing from `own`, the
    /// local blobs. Returns each member's list, and its summary of each slot. Members that do not
    /// respond are left out.
    async fn lists(
        &self,
        view: &View,
        batch: &[Comparison],
        own: &[Held],
    ) -> (Lists, HashMap<(NodeId, Slot), Summary>) {
        let slots: Vec<Slot> = batch.iter().map(|comparison| comparison.slot).collect();
        let queries = listing::queries(&slots, own);
        let mut by_member: BTreeMap<NodeId, Vec<SlotQuery>> = BTreeMap::new();
        for (Comparison { members, .. }, query) in batch.iter().zip(&queries) {
            for member in members {
                by_member.entry(*member).or_default().push(query.clone());
            }
        }
        let peers = &*self.peers;
        let epoch = view.epoch();
        let calls: Vec<_> = by_member
            .into_iter()
            .map(|(member, queries)| async move {
                let listed = peers.list(member, epoch, &queries).await;
                let listed = listed.inspect_err(|error| {
                    tracing::debug!(%member, %error, "cannot list the blobs of a member");
                });
                Some((member, queries, listed.ok()?))
            })
            .collect();
        let mut responses = stream::iter(calls).buffer_unordered(MAX_CONCURRENT_LISTINGS);
        let mut lists = Lists::new();
        let mut summaries = HashMap::new();
        while let Some(response) = responses.next().await {
            if let Some((member, queries, listing)) = response {
                let slots = queries.iter().map(|query| (member, query.slot));
                summaries.extend(slots.zip(listing.summaries));
                lists.insert(member, listing.blobs);
            }
        }
        (lists, summaries)
    }
}

fn summaries<'a>(blobs: impl Iterator<Item = &'a Held>) -> HashMap<Slot, Summary> {
    let mut summaries: HashMap<Slot, Summary> = HashMap::new();
    for Held { digest, .. } in blobs {
        let summary = summaries.entry(digest.slot()).or_default();
        summary.add(digest);
    }
    summaries
}
