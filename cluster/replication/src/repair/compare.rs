//! Comparison of slots with other members: owners fetch the blobs they lack.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use futures::{StreamExt, stream};
use weir_core::{
    Error, NodeId, Slot,
    blob::{Held, SlotQuery, Summary, listing},
};
use weir_state::placement::view::View;

use super::{
    fetch::Fetcher,
    plan::{self, Comparison},
    worker::{Round, Worker},
};

/// Members that are asked for lists at once.
const MAX_CONCURRENT_LISTINGS: usize = 8;

type Lists = BTreeMap<NodeId, Vec<Held>>;

impl Worker {
    /// Compares the slots owned here, batch by batch, and fetches what is
    /// lacking. Ends early when the own store takes no more or the epoch passes.
    pub(super) async fn compare_and_fetch(
        &mut self,
        view: &Arc<View>,
        plan: Vec<Comparison>,
        round: &mut Round,
    ) {
        round.unsettled = plan.len();
        for batch in plan::batches(plan, Comparison::entries) {
            if self.is_superseded(view) {
                round.superseded = true;
                break;
            }
            if let Err(error) = self.compare_and_fetch_batch(view, &batch, round).await {
                round.trouble(|| error.to_string());
                break;
            }
        }
        self.progress.fetching_stopped();
    }

    /// Compares and fetches some slots. Fails if the own store does.
    async fn compare_and_fetch_batch(
        &mut self,
        view: &Arc<View>,
        batch: &[Comparison],
        round: &mut Round,
    ) -> Result<(), Error> {
        let slots: Vec<Slot> = batch.iter().map(|comparison| comparison.slot).collect();
        let own = self.local.list(&slots).await?;
        let (lists, theirs) = self.lists(view, batch, &own).await;
        for list in lists.values() {
            self.progress
                .observe_sizes(list.iter().map(|blob| blob.digest.size));
        }
        let local = Arc::clone(&self.local);
        let mut found = plan::compare_lists(view, batch, &own, &lists, |blob| local.declines(blob));
        // A pass may mark the source between the list and the copy, and then end.
        let pass = self.consensus.state().borrow().retention.next_pass();
        for wanted in found.wanted.iter_mut().filter(|it| it.blob.pass > 0) {
            wanted.blob.pass = wanted.blob.pass.max(pass);
        }
        let is_listed = |members: &[NodeId]| members.iter().all(|id| lists.contains_key(id));
        let listed = batch.iter().filter(|slot| is_listed(&slot.members));
        self.progress.listed(
            listed.map(|comparison| comparison.lacking).sum(),
            found.wanted.iter().map(|wanted| wanted.blob.digest.size),
        );
        let mut open: HashMap<Slot, usize> = HashMap::new();
        for wanted in &found.wanted {
            *open.entry(wanted.blob.digest.slot()).or_default() += 1;
        }
        let fetcher = Fetcher::new(&*self.local, &*self.peers, &self.throttle, &self.progress);
        let outcome = fetcher.run(found.wanted).await;
        round.moved += outcome.adopted.len() as u64;
        for blob in &outcome.adopted {
            if let Some(left) = open.get_mut(&blob.digest.slot()) {
                *left = left.saturating_sub(1);
            }
        }
        let ours = summaries(own.iter().chain(&outcome.adopted));
        for Comparison { slot, members, .. } in batch {
            let is_open = open.get(slot).is_some_and(|left| *left > 0);
            if is_open || !is_listed(members) {
                round.incomplete += 1;
                // It is not put off when it is tried again.
                self.differed.insert(*slot);
                continue;
            }
            round.unsettled -= 1;
            let ours = ours.get(slot).copied().unwrap_or_default();
            let declined = found.declined.contains(slot);
            for member in members {
                if let Some(theirs) = theirs.get(&(*member, *slot)) {
                    self.compared
                        .record(*member, *slot, [*theirs, ours], declined);
                }
            }
        }
        if let Some(error) = outcome.trouble {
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

    /// Asks members for the blobs of the slots to compare that this node, which
    /// holds `own`, may lack. Returns the lists, and the summary of each slot
    /// there. Members that do not answer are left out.
    async fn lists(
        &self,
        view: &View,
        batch: &[Comparison],
        own: &[Held],
    ) -> (Lists, HashMap<(NodeId, Slot), Summary>) {
        let slots: Vec<Slot> = batch.iter().map(|comparison| comparison.slot).collect();
        let asked = listing::queries(&slots, own);
        let mut questions: BTreeMap<NodeId, Vec<SlotQuery>> = BTreeMap::new();
        for (Comparison { members, .. }, asked) in batch.iter().zip(&asked) {
            for member in members {
                questions.entry(*member).or_default().push(asked.clone());
            }
        }
        let (peers, epoch) = (&*self.peers, view.epoch());
        let calls: Vec<_> = questions
            .into_iter()
            .map(|(member, asked)| async move {
                let listed = peers.list(member, epoch, &asked).await;
                let listed = listed.inspect_err(|error| {
                    tracing::debug!(%member, %error, "no list");
                });
                Some((member, asked, listed.ok()?))
            })
            .collect();
        let mut responses = stream::iter(calls).buffer_unordered(MAX_CONCURRENT_LISTINGS);
        let (mut lists, mut summaries) = (Lists::new(), HashMap::new());
        while let Some(response) = responses.next().await {
            if let Some((member, asked, listing)) = response {
                let slots = asked.iter().map(|asked| (member, asked.slot));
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
