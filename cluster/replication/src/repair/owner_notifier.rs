//! Notifies owners of blobs that a read or write found missing there.
//!
//! A notified owner compares the slot and fetches the blob by itself. Notifications are sent
//! outside the repair loop, which a hanging owner would block.
//!
//! While an owner is down, every write reports a missing copy. So notifications for an
//! unresponsive owner are dropped for a while: it compares all of its slots when it returns.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::{StreamExt, stream};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, timeout_at},
};
use weir_core::{
    Digest, NodeId, Slot,
    blob::{Held, Inventory},
};
use weir_metadata::placement::view::View;

use crate::{gateway::MissingReplica, peer::Peers};

/// Period over which reports of missing copies are collected into one message per owner.
const BATCH_PERIOD: Duration = Duration::from_secs(1);
/// Maximum number of reports that are collected in one period. The owners' own rounds find the
/// remaining copies.
const MAX_BATCH_REPORTS: usize = 1_024;
/// Time for which an unresponsive owner is not notified.
const BACKOFF: Duration = Duration::from_secs(30);
/// Maximum number of owners that are notified concurrently.
const MAX_CONCURRENT_OWNERS: usize = 16;

/// Task that turns reports of missing copies into notifications of their owners.
pub(super) struct OwnerNotifier {
    pub(super) me: NodeId,
    pub(super) local: Arc<dyn Inventory>,
    pub(super) peers: Arc<dyn Peers>,
    pub(super) view: watch::Receiver<Arc<View>>,
    pub(super) reports: mpsc::Receiver<MissingReplica>,
    /// Queue for the slots in which this node itself is missing a blob.
    pub(super) own: mpsc::Sender<Slot>,
}

impl OwnerNotifier {
    /// Runs until all senders of reports have been dropped.
    pub(super) async fn run(mut self) {
        let mut backoffs: BTreeMap<NodeId, Instant> = BTreeMap::new();
        while let Some(first) = self.reports.recv().await {
            let mut missing: BTreeMap<NodeId, BTreeSet<Digest>> = BTreeMap::new();
            let now = Instant::now();
            backoffs.retain(|_, until| *until > now);
            let until = now + BATCH_PERIOD;
            let mut next = Some(first);
            let mut count = 0;
            while let Some(MissingReplica { owner, digest }) = next {
                if owner == self.me {
                    // A full queue has woken the loop, which compares all slots.
                    let _ = self.own.try_send(digest.slot());
                } else if count < MAX_BATCH_REPORTS && !backoffs.contains_key(&owner) {
                    count += 1;
                    missing.entry(owner).or_default().insert(digest);
                }
                next = if Instant::now() < until {
                    timeout_at(until, self.reports.recv()).await.ok().flatten()
                } else {
                    // Reports may arrive faster than they are read, so the timeout alone might
                    // never end the loop.
                    None
                };
            }
            let notifications: Vec<_> = missing
                .into_iter()
                .map(|(owner, digests)| self.notify(owner, digests))
                .collect();
            let unresponsive: Vec<_> = stream::iter(notifications)
                .buffer_unordered(MAX_CONCURRENT_OWNERS)
                .filter_map(|unresponsive| async move { unresponsive })
                .collect()
                .await;
            let until = Instant::now() + BACKOFF;
            backoffs.extend(unresponsive.into_iter().map(|owner| (owner, until)));
        }
    }

    /// Offers the given blobs to their owner, as far as this node holds them. Returns the owner if
    /// it does not respond.
    async fn notify(&self, owner: NodeId, digests: BTreeSet<Digest>) -> Option<NodeId> {
        let view = self.view.borrow().clone();
        view.member(owner)?;
        let owned = digests
            .into_iter()
            .filter(|digest| view.owns(owner, *digest));
        let mut blobs: Vec<_> = owned
            .map(|digest| Held {
                digest,
                idle_seconds: 0,
                lease_seconds: 0,
                pass: 0,
            })
            .collect();
        let mut is_held = self.local.hold(&blobs).await.into_iter();
        blobs.retain(|_| is_held.next().unwrap_or(false));
        if blobs.is_empty() {
            return None;
        }
        let offered = self.peers.offer(owner, view.epoch(), &blobs);
        let error = offered.await.err()?;
        tracing::debug!(%owner, %error, "cannot notify an owner");
        Some(owner)
    }
}
