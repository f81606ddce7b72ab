//! Non-owners offer surplus copies to the owners, then delete them.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;
use weir_core::{Error, blob::Held};
use weir_state::placement::view::View;

use super::{
    peer_summaries::PeerSummaries,
    plan,
    surplus::{self, Offer, SlotState, SurplusCopies},
    worker::{RECHECK_INTERVAL, Round, Worker},
};

/// Blobs in one offer: 768 KiB.
const OFFER_BLOBS: usize = 16 << 10;

/// State of a slot when some owner wanted its blobs, and the time to offer them
/// again if it stays so: a full owner that wants a blob may decline it later, when
/// it has grown old, and no summary shows that.
pub(super) struct LastOffer {
    state: SlotState,
    wait: Duration,
    again_at: Instant,
}

impl LastOffer {
    /// Doubles the wait since the last offer if nothing has changed since.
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

    /// Offers the blobs of some slots. Fails if the own store does.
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
        let mut answered = true;
        for (owner, places) in copies.offers(view) {
            for places in places.chunks(OFFER_BLOBS) {
                let blobs: Vec<Held> = places.iter().map(|place| copies.blobs()[*place]).collect();
                let offered = self.peers.offer(owner, view.epoch(), &blobs);
                match offered.await {
                    Ok(verdicts) => copies.record(view, owner, places, &verdicts),
                    Err(error) => {
                        tracing::debug!(%owner, %error, "no verdict");
                        let name = view.member(owner).map_or("", |member| &member.name);
                        round.trouble(|| {
                            format!("node {name} does not respond to offers of surplus blobs")
                        });
                        answered = false;
                        break;
                    }
                }
            }
        }
        let needless = copies.droppable(view);
        // An owner's word holds for the epoch it was asked under.
        if self.is_superseded(view) {
            round.superseded = true;
            return Ok(());
        }
        let needless = aged(needless, since.elapsed());
        let dropped = self.local.drop_copies(&needless).await?;
        // An epoch that began meanwhile may have made this node an owner of what
        // just went: the next round begins at once.
        round.superseded = self.is_superseded(view);
        if dropped > 0 {
            round.moved += dropped;
            let bytes = needless.iter().map(|blob| blob.digest.size).sum();
            self.progress.dropped(dropped, bytes);
            tracing::debug!(dropped, "surplus copies dropped");
        }
        // What some owner still wants is offered again when a summary changes,
        // or after a while; what was used meanwhile, at the next round, and so
        // is all of this after a drop: the same copy may come again before that,
        // and then everybody holds what they held now.
        if answered && needless.is_empty() {
            for Offer { slot, state, .. } in batch {
                let last = self.last_offers.remove(&slot);
                self.last_offers
                    .insert(slot, LastOffer::again(last, state, self.interval));
            }
        }
        self.throttle.rest(0, since.elapsed()).await;
        Ok(())
    }
}

/// Reduces the leases of listed copies by the time since: one that is longer in the
/// store was renewed meanwhile.
fn aged(mut blobs: Vec<Held>, since_listed: Duration) -> Vec<Held> {
    let seconds = u32::try_from(since_listed.as_secs()).unwrap_or(u32::MAX);
    for blob in &mut blobs {
        blob.lease_seconds = blob.lease_seconds.saturating_sub(seconds);
    }
    blobs
}
