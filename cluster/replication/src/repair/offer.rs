//! Non-owners offer surplus copies to the owners, then delete them.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;
use weir_core::{Error, blob::Held};
use weir_metadata::placement::view::View;

use super::{
    peer_summaries::PeerSummaries,
    plan,
    surplus::{self, Offer, SlotState, SurplusCopies},
    worker::{RECHECK_INTERVAL, Round, Worker},
};

/// Maximum number of blobs in one offer, which then takes 768 KiB.
const MAX_OFFER_BLOBS: usize = 16 << 10;

/// The state of a slot when an owner last wanted its blobs, and the time at which to offer them
/// again if the state does not change. A full owner that wants a blob may decline it once the blob
/// is older, and no summary reflects that.
pub(super) struct LastOffer {
    state: SlotState,
    wait: Duration,
    again_at: Instant,
}

impl LastOffer {
    /// Records an offer. The delay until the next one doubles if the state is unchanged, and is
    /// `shortest` otherwise.
    fn again(last: Option<Self>, state: SlotState, shortest: Duration) -> Self {
        let wait = match last {
            Some(last) if last.state == state => (2 * last.wait).min(RECHECK_INTERVAL),
            _ => shortest,
        };
        Self {
            state,
            wait,
            again_at: Instant::now() + wait,
        }
    }
}

impl Worker {
    /// Offers surplus blobs to the owners of their slots, batch by batch, and drops
    /// those that all of them hold or decline.
    pub(super) async fn offer(
        &mut self,
        view: &Arc<View>,
        others: &PeerSummaries,
        round: &mut Round,
    ) {
        let own = self.own_summaries();
        let surplus: std::collections::BTreeSet<_> = surplus::surplus_slots(view, &own)
            .map(|(slot, _)| slot)
            .collect();
        self.last_offers.retain(|slot, _| surplus.contains(slot));
        let now = Instant::now();
        let was_offered = |offer: &Offer| {
            let last = self.last_offers.get(&offer.slot);
            last.is_some_and(|last| last.state == offer.state && now < last.again_at)
        };
        let offers = surplus::offers(view, &own, others, was_offered);
        for batch in plan::batches(offers, |offer| u64::from(offer.blobs)) {
            if self.is_superseded(view) {
                round.superseded = true;
                return;
            }
            if let Err(error) = self.offer_batch(view, batch, round).await {
                return round.trouble(|| error.to_string());
            }
        }
    }

    /// Offers the blobs of a batch of slots. Fails if the local store does.
    async fn offer_batch(
        &mut self,
        view: &Arc<View>,
        batch: Vec<Offer>,
        round: &mut Round,
    ) -> Result<(), Error> {
        let since = Instant::now();
        let slots: Vec<_> = batch.iter().map(|offer| offer.slot).collect();
        let listed = self.local.list(&slots).await?;
        self.progress
            .observe_sizes(listed.iter().map(|blob| blob.digest.size));
        let mut copies = SurplusCopies::new(view, listed);
        let mut have_all_responded = true;
        for (owner, indices) in copies.offers(view) {
            for indices in indices.chunks(MAX_OFFER_BLOBS) {
                let blobs: Vec<Held> = indices.iter().map(|index| copies.blobs()[*index]).collect();
                let offered = self.peers.offer(owner, view.epoch(), &blobs);
                match offered.await {
                    Ok(verdicts) => copies.record(view, owner, indices, &verdicts),
                    Err(error) => {
                        tracing::debug!(%owner, %error, "cannot offer surplus copies to an owner");
                        let name = view.member(owner).map_or("", |member| &member.name);
                        round.trouble(|| {
                            format!("node {name} does not respond to offers of surplus blobs")
                        });
                        have_all_responded = false;
                        break;
                    }
                }
            }
        }
        let needless = copies.droppable(view);
        // An owner's verdict is valid only for the epoch of the request.
        if self.is_superseded(view) {
            round.superseded = true;
            return Ok(());
        }
        let needless = aged(needless, since.elapsed());
        let dropped = self.local.drop_copies(&needless).await?;
        // An epoch that began meanwhile may have made this node an owner of the copies that it just
        // dropped. The next round then begins immediately.
        round.superseded = self.is_superseded(view);
        if dropped > 0 {
            round.moved += dropped;
            let bytes = needless.iter().map(|blob| blob.digest.size).sum();
            self.progress.dropped(dropped, bytes);
            tracing::debug!(dropped, "surplus copies dropped");
        }
        // Blobs that an owner still wants are offered again when a summary changes, or after a
        // delay. If any copy was droppable, the next round offers the whole batch again. That copy
        // may have been used meanwhile and so not dropped, or it may arrive again, and all
        // summaries would then be the same as now.
        if have_all_responded && needless.is_empty() {
            for Offer { slot, state, .. } in batch {
                let last = self.last_offers.remove(&slot);
                self.last_offers
                    .insert(slot, LastOffer::again(last, state, self.interval));
            }
        }
        self.throttle.pause(0, since.elapsed()).await;
        Ok(())
    }
}

/// Reduces the leases of listed copies by the time since the listing. A copy whose lease in the
/// store is longer than that was renewed meanwhile.
fn aged(mut blobs: Vec<Held>, since_listed: Duration) -> Vec<Held> {
    let seconds = u32::try_from(since_listed.as_secs()).unwrap_or(u32::MAX);
    for blob in &mut blobs {
        blob.lease_seconds = blob.lease_seconds.saturating_sub(seconds);
    }
    blobs
}
