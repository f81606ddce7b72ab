//! Readability check: can every one of these blobs be read from some node?
//!
//! Refs, action results and values are served if so (promise P8). The response does not
//! depend on any write; blobs with too few copies are stored again in the background.

use std::{sync::Arc, time::Duration};

use futures::StreamExt;
use tokio::{sync::Semaphore, time::timeout};
use weir_core::{
    Digest, Error,
    blob::{BlobStore, ByteRange, Lease, SMALL_BLOB_BYTES},
    task::spawn,
};
use weir_reapi::tree::BatchLimits;

use super::read_repair;

/// Limit of background repairs at once. Others are left to the next read, or to the repair loop.
const MAX_CONCURRENT_REPAIRS: usize = 4;

/// Head start of a repair before the response. Some clients follow a hit with FindMissingBlobs,
/// which wants a write quorum of copies, and would take the hit for a miss.
const REPAIR_HEAD_START: Duration = Duration::from_millis(750);

/// Checks that blobs are readable. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ReadCheck {
    store: Arc<dyn BlobStore>,
    repairs: Arc<Semaphore>,
}

/// The result of a check.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Readable {
    /// Every blob is on a write quorum of nodes.
    Replicated,
    /// Every blob can be read, but some from fewer nodes.
    Degraded,
    /// This blob is certainly absent.
    Lacks(Digest),
}

impl Readable {
    pub(super) fn absent(self) -> Option<Digest> {
        match self {
            Self::Lacks(digest) => Some(digest),
            Self::Replicated | Self::Degraded => None,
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

    /// Checks the blobs and renews their leases. An error if one can neither be read nor be
    /// shown to be absent.
    pub(super) async fn check(&self, digests: &[Digest], lease: Lease) -> Result<Readable, Error> {
        let copies = self.store.find_copies(digests, lease).await?;
        if !copies.is_degraded() {
            return Ok(Readable::Replicated);
        }
        let digest_at = |index: &u32| digests[*index as usize];
        let mut scarce: Vec<_> = copies.unseen.iter().map(digest_at).collect();
        if let Some(absent) = first_absent(&*self.store, &scarce).await? {
            return Ok(Readable::Lacks(absent));
        }
        scarce.extend(copies.repairable.iter().map(digest_at));
        self.repair_in_background(scarce).await;
        Ok(Readable::Degraded)
    }

    /// `true` if blobs that were [`Readable::Replicated`] earlier, and are still leased, can be
    /// read through this node now.
    pub(super) fn earlier_checks_hold(&self) -> bool {
        self.store.reaches_every_quorum()
    }

    async fn repair_in_background(&self, digests: Vec<Digest>) {
        if digests.is_empty() {
            return;
        }
        let Ok(turn) = Arc::clone(&self.repairs).try_acquire_owned() else {
            return;
        };
        let store = Arc::clone(&self.store);
        let repair = spawn(async move {
            read_repair::restore(&*store, digests).await;
            drop(turn);
        });
        let _ = timeout(REPAIR_HEAD_START, repair).await;
    }
}

/// Reads blobs from wherever they are, until one is absent or in doubt. Within a batch, absence
/// wins over doubt: it lets the ref be withdrawn.
async fn first_absent(store: &dyn BlobStore, mut rest: &[Digest]) -> Result<Option<Digest>, Error> {
    while !rest.is_empty() {
        let batch = BatchLimits::STORE.first(rest);
        rest = &rest[batch.len()..];
        let is_small = |digest: &Digest| digest.size <= SMALL_BLOB_BYTES;
        let (small, large): (Vec<_>, Vec<_>) = batch.iter().copied().partition(is_small);
        let reads = store.get_batch(&small).await.into_iter();
        let mut outcomes: Vec<_> = reads.map(|read| read.map(drop)).collect();
        for digest in &large {
            outcomes.push(read_first_byte(store, *digest).await);
        }
        let mut doubt = Ok(());
        for (digest, outcome) in small.iter().chain(&large).zip(outcomes) {
            match outcome {
                Err(Error::NotFound(_) | Error::Corrupt(_)) => return Ok(Some(*digest)),
                outcome => doubt = doubt.and(outcome),
            }
        }
        doubt?;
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
