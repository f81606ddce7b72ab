//! Readability check: can every one of these blobs be read from some node?
//!
//! Refs, action results and values are served if they pass this check (guarantee P7). The response
//! does not depend on any write; blobs with too few copies are stored again in the background.

use std::{sync::Arc, time::Duration};

use futures::StreamExt;
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout},
};
use weir_core::{
    Digest, Error,
    blob::{BlobStore, ByteRange, Lease, SMALL_BLOB_BYTES},
    task::spawn,
};
use weir_reapi::tree::BatchLimits;

use super::{read_repair, settings::ClusterSettings};

/// Maximum number of concurrent background repairs. Further repairs are left to the next read, or
/// to the repair loop.
const MAX_CONCURRENT_REPAIRS: usize = 4;

/// Maximum time that the response waits for a repair. Some clients follow a hit with
/// FindMissingBlobs, which requires a write quorum of copies, and would then treat the hit as a
/// miss.
const REPAIR_HEAD_START: Duration = Duration::from_millis(750);

/// A cached check is valid for at most the lease divided by this number, so that at least three
/// quarters of a lease are left after a fetch.
const LEASE_DIVISOR: u32 = 4;

/// Checks that blobs are readable. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ReadCheck {
    store: Arc<dyn BlobStore>,
    repairs: Arc<Semaphore>,
}

/// The result of a readability check.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Readable {
    /// Every blob is on a write quorum of nodes.
    Replicated,
    /// Every blob can be read, but some are on fewer nodes than a write quorum.
    Degraded,
    /// This blob is certainly absent.
    Missing(Digest),
}

impl Readable {
    pub(super) fn absent(self) -> Option<Digest> {
        match self {
            Self::Missing(digest) => Some(digest),
            Self::Replicated | Self::Degraded => None,
        }
    }
}

/// The moment at which a check started. Caches store it to decide how long the result is valid.
#[derive(Clone, Copy)]
pub(super) struct CheckStart {
    pub(super) at: Instant,
    /// Number of the latest blob purge at that time.
    purge: u64,
}

impl CheckStart {
    pub(super) fn now(settings: &ClusterSettings) -> Self {
        Self {
            at: Instant::now(),
            purge: settings.latest_blob_purge(),
        }
    }
}

impl ReadCheck {
    pub(super) fn new(store: Arc<dyn BlobStore>) -> Self {
        Self {
            store,
            repairs: Arc::new(Semaphore::new(MAX_CONCURRENT_REPAIRS)),
        }
    }

    /// Checks the blobs and renews their leases. Returns an error if a blob can neither be read nor
    /// be shown to be absent.
    pub(super) async fn check(&self, digests: &[Digest], lease: Lease) -> Result<Readable, Error> {
        let copies = self.store.find_copies(digests, lease).await?;
        if !copies.is_degraded() {
            return Ok(Readable::Replicated);
        }
        let digest_at = |index: &u32| digests[*index as usize];
        let mut under_replicated: Vec<_> = copies.unseen.iter().map(digest_at).collect();
        if let Some(absent) = first_absent(&*self.store, &under_replicated).await? {
            return Ok(Readable::Missing(absent));
        }
        under_replicated.extend(copies.repairable.iter().map(digest_at));
        self.repair_in_background(under_replicated).await;
        Ok(Readable::Degraded)
    }

    /// Returns `true` if an earlier check that found [`Readable::Replicated`] is still valid, so
    /// that the blobs need not be checked again. All of these conditions must hold:
    ///
    /// - No blob has been purged since the earlier check started.
    /// - That check is younger than `max_age`, and than a quarter of the `lease`.
    /// - This node reaches every write quorum. A node that is cut off may have no copy itself.
    pub(super) fn is_still_valid(
        &self,
        earlier: CheckStart,
        now: CheckStart,
        max_age: Duration,
        lease: Duration,
    ) -> bool {
        earlier.purge == now.purge
            && now.at - earlier.at < max_age.min(lease / LEASE_DIVISOR)
            && self.store.reaches_every_quorum()
    }

    async fn repair_in_background(&self, digests: Vec<Digest>) {
        if digests.is_empty() {
            return;
        }
        let Ok(permit) = Arc::clone(&self.repairs).try_acquire_owned() else {
            return;
        };
        let store = Arc::clone(&self.store);
        let repair = spawn(async move {
            read_repair::restore(&*store, digests).await;
            drop(permit);
        });
        let _ = timeout(REPAIR_HEAD_START, repair).await;
    }
}

/// Reads the blobs from any node that has them, and returns the first one that is absent. Fails if
/// it cannot be determined whether a blob exists. Within a batch, an absent blob takes precedence
/// over such an error, because it allows the ref to be removed.
async fn first_absent(
    store: &dyn BlobStore,
    mut remaining: &[Digest],
) -> Result<Option<Digest>, Error> {
    while !remaining.is_empty() {
        let batch = BatchLimits::STORE.first(remaining);
        remaining = &remaining[batch.len()..];
        let is_small = |digest: &Digest| digest.size <= SMALL_BLOB_BYTES;
        let (small, large): (Vec<_>, Vec<_>) = batch.iter().copied().partition(is_small);
        let reads = store.get_batch(&small).await.into_iter();
        let mut outcomes: Vec<_> = reads.map(|read| read.map(drop)).collect();
        for digest in &large {
            outcomes.push(read_first_byte(store, *digest).await);
        }
        let mut indeterminate = Ok(());
        for (digest, outcome) in small.iter().chain(&large).zip(outcomes) {
            match outcome {
                Err(Error::NotFound(_) | Error::Corrupt(_)) => return Ok(Some(*digest)),
                outcome => indeterminate = indeterminate.and(outcome),
            }
        }
        indeterminate?;
    }
    Ok(None)
}

async fn read_first_byte(store: &dyn BlobStore, digest: Digest) -> Result<(), Error> {
    let range = ByteRange {
        offset: 0,
        length: 1,
    };
    let first = store.get(digest, range).await?.next().await;
    first.transpose().map(drop)
}

#[cfg(test)]
mod tests {
    use weir_core::testing::MemoryStore;

    use super::*;

    #[test]
    fn a_check_is_valid_until_a_purge_its_maximum_age_or_a_quarter_of_the_lease() {
        let checker = ReadCheck::new(Arc::new(MemoryStore::new()));
        let at = Instant::now();
        let seconds = Duration::from_secs;
        let earlier = CheckStart { at, purge: 1 };
        for (age, purge, lease, expected) in [
            (59, 1, 3_600, true),
            (60, 1, 3_600, false),
            (9, 1, 40, true),
            (10, 1, 40, false),
            (0, 2, 3_600, false),
        ] {
            let at = at + seconds(age);
            let now = CheckStart { at, purge };
            let is_valid = checker.is_still_valid(earlier, now, seconds(60), seconds(lease));
            assert_eq!(
                is_valid, expected,
                "age {age}, purge {purge}, lease {lease}"
            );
        }
    }
}
