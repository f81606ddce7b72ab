//! Cluster-wide `mark`, which protects every copy of a blob from eviction for one retention pass.
//!
//! Each owner gets one message. Blobs that some owner is missing are then marked on all other
//! nodes, and on the owners again, because a copy may have moved to one meanwhile (see
//! `presence`). Unlike `find_missing`, this waits for every node, and reports those that failed.

use std::collections::HashMap;

use futures::{StreamExt, stream};
use weir_core::{
    Digest,
    blob::{Lease, MarkOutcome},
};
use weir_metadata::placement::view::View;

use super::{
    EpochRetry, GatewayState,
    epoch_retry::newest_epoch_in,
    fan_out::{CONCURRENT_NODES, Requests, by_node, other_holders, owners},
};

pub(super) async fn mark(gateway: &GatewayState, blobs: &[Digest], pass: u32) -> MarkOutcome {
    let mut retry = EpochRetry::default();
    let mut view = gateway.view();
    loop {
        let outcome = mark_under(gateway, &view, blobs, pass).await;
        let newest = newest_epoch_in(outcome.unreached.values());
        let Some(epoch) = newest.filter(|_| !retry.is_exhausted()) else {
            return outcome;
        };
        // Marks are not urgent, so if the view is late, use up one retry and continue.
        let newer = retry.next_view(&gateway.view, epoch).await;
        view = newer.unwrap_or_else(|| gateway.view());
    }
}

async fn mark_under(
    gateway: &GatewayState,
    view: &View,
    blobs: &[Digest],
    pass: u32,
) -> MarkOutcome {
    let mut marking = Marking {
        gateway,
        view,
        lease: Lease::kept(pass),
        copies: HashMap::new(),
        outcome: MarkOutcome::default(),
    };
    let to_owners = |blobs: &[Digest]| by_node(blobs, |blob| owners(view, blob));
    marking.send(to_owners(blobs)).await;

    let mut scattered = blobs.to_vec();
    scattered.retain(|blob| marking.copies_of(blob) < view.live_owners(*blob).count());
    let to_others = by_node(&scattered, |blob| other_holders(view, blob));
    marking.send(to_others).await;

    let mut again = to_owners(&scattered);
    again.retain(|owner, _| !marking.outcome.unreached.contains_key(owner));
    marking.send(again).await;

    scattered.retain(|blob| marking.copies_of(blob) == 0);
    marking.outcome.absent = scattered;
    marking.outcome
}

/// One attempt to mark blobs, using a single view.
struct Marking<'a> {
    gateway: &'a GatewayState,
    view: &'a View,
    lease: Lease,
    /// Number of responses that confirmed a copy of each blob.
    copies: HashMap<Digest, usize>,
    outcome: MarkOutcome,
}

impl Marking<'_> {
    fn copies_of(&self, blob: &Digest) -> usize {
        self.copies.get(blob).copied().unwrap_or(0)
    }

    async fn send(&mut self, requests: Requests) {
        let gateway = self.gateway;
        let epoch = self.view.epoch();
        let lease = self.lease;
        let calls = requests.into_iter().map(|(node, blobs)| async move {
            let response = gateway.store(node, epoch).find_missing(&blobs, lease).await;
            (node, blobs, response)
        });
        let mut responses = stream::iter(calls).buffer_unordered(CONCURRENT_NODES);
        while let Some((node, blobs, response)) = responses.next().await {
            match response {
                Ok(missing) => {
                    let mut missing = missing.into_iter().peekable();
                    for (index, blob) in (0..).zip(blobs) {
                        if missing.next_if_eq(&index).is_none() {
                            *self.copies.entry(blob).or_default() += 1;
                        }
                    }
                }
                Err(error) => drop(self.outcome.unreached.insert(node, error)),
            }
        }
    }
}
