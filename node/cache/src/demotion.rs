//! Makes the blobs that merge requests add the first to be evicted.
//!
//! An instance with a fallback shares its blobs with that fallback. So only the blobs and chunks
//! that the cluster did not have are demoted. A later read, or a use in another instance, makes
//! them ordinary blobs. A demotion that is lost only lets a blob stay longer.

use std::{collections::BTreeMap, mem, sync::Arc, time::Duration};

use parking_lot::Mutex;
use weir_core::{
    Digest,
    blob::{BlobStore, Lease, Recency},
    task::spawn,
};
use weir_listener::listen::caller::Caller;

/// Time that the slowest owner gets to store its copy. Demotions are collected for as long.
const DELAY: Duration = Duration::from_millis(500);

/// Maximum number of blobs in one batch of demotions. Further ones are not demoted.
const MAX_PENDING: usize = 100_000;

/// The queue of a node's demotions. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Demotions {
    store: Arc<dyn BlobStore>,
    /// This blocking mutex is held only to add or take digests.
    pending: Arc<Mutex<Vec<Digest>>>,
}

/// Returns the lease that a caller's presence checks grant, which must not undo its demotions.
pub(crate) fn lease_for(caller: &Caller, lease: Lease) -> Lease {
    if caller.is_provisional() {
        lease.with(Recency::Keep)
    } else {
        lease
    }
}

impl Demotions {
    pub(crate) fn new(store: Arc<dyn BlobStore>) -> Self {
        Self {
            store,
            pending: Arc::default(),
        }
    }

    /// Returns the queue, if the caller's uploads are demoted.
    pub(crate) fn of(&self, caller: &Caller) -> Option<&Self> {
        caller.is_provisional().then_some(self)
    }

    /// Returns the blobs that the cluster does not have, before they are uploaded.
    pub(crate) async fn new_among(&self, blobs: &[Digest]) -> Vec<Digest> {
        let copies = self
            .store
            .find_copies(blobs, Lease::of(0).with(Recency::Keep))
            .await;
        let unseen = copies.map(|copies| copies.unseen).unwrap_or_default();
        unseen
            .into_iter()
            .filter_map(|index| blobs.get(index as usize).copied())
            .collect()
    }

    /// Demotes blobs that have just been stored.
    pub(crate) fn add(&self, blobs: Vec<Digest>) {
        if blobs.is_empty() {
            return;
        }
        let mut pending = self.pending.lock();
        if pending.is_empty() {
            spawn(self.clone().flush());
        }
        let free = MAX_PENDING - pending.len();
        pending.extend(blobs.into_iter().take(free));
    }

    async fn flush(self) {
        tokio::time::sleep(DELAY).await;
        let mut by_space = BTreeMap::<_, Vec<_>>::new();
        let pending = mem::take(&mut *self.pending.lock());
        for blob in pending {
            by_space.entry(blob.space).or_default().push(blob);
        }
        tokio::time::sleep(DELAY).await;
        for blobs in by_space.values() {
            if let Err(error) = self
                .store
                .find_missing(blobs, Lease::of(0).with(Recency::Demote))
                .await
            {
                tracing::debug!(%error, "cannot demote blobs");
            }
        }
    }
}
