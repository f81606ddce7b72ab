//! Inventory: the store operations that repair needs in addition to `find_missing`, `get` and
//! `put`.
//!
//! Every implementation upholds these invariants:
//!
//! - [`Inventory::version`] changes whenever a blob is added or removed, and across restarts, so
//!   equal versions imply equal content.
//! - Repair operations do not count as a use of a blob. Otherwise repair would keep undoing
//!   eviction.
//! - A copy is dropped only if its lease has not been renewed since it was listed.

use async_trait::async_trait;
use bytes::Bytes;
use futures::TryStreamExt;

use super::{
    BlobStore, BlobStream, Frame, FrameStream, Put, Verified, VerifySteps, plain_frames,
    plain_frames_batch, verify_stream,
};
use crate::{
    Digest, Error, Keyspace, Slot, SlotSet,
    types::{
        ids::SLOTS,
        key::{ActionKey, BlobKind},
    },
};

/// A version that changes whenever a store's set of blobs changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Version {
    /// Random number generated when the store was opened.
    pub opened: u64,
    /// Number of blobs added or removed since the store was opened.
    pub changes: u64,
}

/// A twelve-byte summary of the blobs in one slot. Equal summaries imply equal sets of blobs, with
/// a collision probability of 1 in 2^64.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Summary {
    pub blobs: u32,
    /// Sum of the blobs' [`fingerprint`]s modulo 2^64. The sum is independent of order, and a blob
    /// is removed by subtracting its fingerprint.
    pub sum: u64,
}

/// The summaries of all slots, and the store version at which they were computed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Summaries {
    pub version: Version,
    /// One summary for each of the [`SLOTS`].
    pub slots: Vec<Summary>,
}

/// A blob that a node holds, with its idle time, lease and retention mark on that node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Held {
    pub digest: Digest,
    /// Seconds since the blob was last used, counting only time during which the store was open.
    pub idle_seconds: u32,
    /// Remaining seconds during which the blob cannot be evicted.
    pub lease_seconds: u32,
    /// Number of the retention pass that marked the blob, or 0 if it is unmarked.
    pub pass: u32,
}

/// A page of a store's small blobs, in an order in which its disk can read them sequentially.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ScanPage {
    pub blobs: Vec<Held>,
    /// The position of the next page, which is greater than that of this one. `None` at the end.
    pub next: Option<u64>,
}

/// An owner's response when another node offers it a blob.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OfferVerdict {
    /// The owner has the blob, with a lease at least as long as that of the offered copy.
    Holds,
    /// The owner would have evicted the blob by now, so the offered copy can be dropped.
    Declines,
    /// The owner is missing the blob and will fetch it.
    Wants,
}

/// A store whose blobs repair can list, copy and drop.
#[async_trait]
pub trait Inventory: BlobStore {
    /// Returns the current version of the store's content.
    fn version(&self) -> Version;

    /// Returns `true` if the store compresses blobs, in which case uploads should be sent to it
    /// compressed.
    fn compresses(&self) -> bool {
        false
    }

    /// Returns `true` if the volume is so slow that compressing an upload first would save time.
    fn writes_slowly(&self) -> bool {
        false
    }

    /// Returns the seconds for which any node of the cluster has run, or 0 if they are not counted.
    fn cluster_uptime(&self) -> u32 {
        0
    }

    /// Compares the cluster uptime with another node's. If this store has missed some of it, that
    /// time is added to the idle times of its blobs.
    async fn follow_cluster_uptime(&self, _seconds: u32) -> Result<(), Error> {
        Ok(())
    }

    /// Returns the summaries of all slots.
    fn summaries(&self) -> Summaries;

    /// Lists the blobs in the given slots, in no particular order.
    async fn list(&self, slots: &[Slot]) -> Result<Vec<Held>, Error>;

    /// Lists a page of the small blobs in `slots` in disk order, roughly the newest first. The
    /// first page has position 0. Unlike [`Self::list`], a scan may omit or repeat blobs.
    async fn scan(&self, _slots: &SlotSet, _position: u64) -> Result<ScanPage, Error> {
        Ok(ScanPage::default())
    }

    /// Returns the seconds since each blob was last used, or `None` for a missing blob. Does not
    /// count as a use.
    async fn idle(&self, digests: &[Digest]) -> Result<Vec<Option<u32>>, Error>;

    /// Returns whether each blob is present, and durably extends the lease of each present blob to
    /// at least the given duration.
    async fn hold(&self, blobs: &[Held]) -> Vec<bool>;

    /// Returns `true` if this store has evicted blobs that were used more recently than `blob`, and
    /// so would soon evict it too. Always `false` for a leased blob, unless it has been purged.
    fn declines(&self, blob: &Held) -> bool;

    /// Reads a whole blob like [`BlobStore::get`], but does not count as a use.
    async fn read(&self, digest: Digest) -> Result<BlobStream, Error>;

    /// Like [`BlobStore::get_batch`], but does not count as a use of the blobs.
    async fn read_batch(&self, digests: &[Digest]) -> Vec<Result<Bytes, Error>>;

    /// Like [`BlobStore::get_frames`], but does not count as a use of the blob.
    async fn read_frames(&self, digest: Digest) -> Result<FrameStream, Error> {
        Ok(plain_frames(self.read(digest).await?))
    }

    /// Like [`BlobStore::get_frames_batch`], but does not count as a use of the blobs.
    async fn read_frames_batch(&self, digests: &[Digest]) -> Vec<Result<Vec<Frame>, Error>> {
        plain_frames_batch(self.read_batch(digests).await)
    }

    /// Reads the stored copy of a blob, bypassing all caches, and hashes it. Returns
    /// [`Error::Corrupt`] for a damaged copy. The default implementation is only correct for a
    /// store without caches.
    async fn verify(&self, digest: Digest) -> Result<VerifySteps, Error> {
        let verified = verify_stream(digest, self.read(digest).await?);
        Ok(Box::pin(futures::stream::once(verified)))
    }

    /// Like [`Self::verify`] for each of many small blobs.
    async fn verify_batch(&self, digests: &[Digest]) -> Vec<Result<(), Error>> {
        let mut results = Vec::with_capacity(digests.len());
        for digest in digests {
            results.push(async { self.verify(*digest).await?.try_collect().await }.await);
        }
        results
    }

    /// Like [`BlobStore::put`], but the new copy inherits the age and lease given in `blob`.
    async fn adopt(&self, blob: Held) -> Result<Put, Error>;

    /// Like [`BlobStore::put_batch`], but each new copy inherits the given age and lease.
    async fn adopt_batch(&self, blobs: Vec<(Verified, Held)>) -> Vec<Result<(), Error>>;

    /// Returns the newest locally stored record of an action's result. This counts as a use of the
    /// record.
    async fn newest_result(
        &self,
        space: Keyspace,
        action: ActionKey,
    ) -> Result<Option<Verified>, Error>;

    /// Drops the given copies, except those whose lease was renewed after they were listed. Returns
    /// the number of copies dropped.
    async fn drop_copies(&self, blobs: &[Held]) -> Result<u64, Error>;
}

impl Summary {
    pub fn add(&mut self, digest: &Digest) {
        self.blobs = self.blobs.wrapping_add(1);
        self.sum = self.sum.wrapping_add(fingerprint(digest));
    }
}

impl Summaries {
    /// Returns the summaries of an empty store.
    #[must_use]
    pub fn empty(version: Version) -> Self {
        Self {
            version,
            slots: vec![Summary::default(); SLOTS],
        }
    }

    #[must_use]
    pub fn of(&self, slot: Slot) -> Summary {
        self.slots.get(slot.index()).copied().unwrap_or_default()
    }
}

/// Returns a 64-bit fingerprint of a digest. It mixes the size and keyspace with eight hash bytes
/// that do not determine the slot, so the same content in two namespaces has two fingerprints.
#[must_use]
pub fn fingerprint(digest: &Digest) -> u64 {
    let mut bytes = [0; 8];
    let from = match digest.space.kind {
        BlobKind::Cas | BlobKind::ChunkList => 8,
        // Versions of a result differ only in the bytes after the action key.
        BlobKind::ActionResult => 16,
    };
    bytes.copy_from_slice(&digest.hash[from..from + 8]);
    let mut space = [0; 8];
    space[2..].copy_from_slice(&digest.space.pack());
    u64::from_le_bytes(bytes)
        ^ digest.size.wrapping_mul(0x9e37_79b9_7f4a_7c15)
        ^ u64::from_be_bytes(space).wrapping_mul(0x94d0_49bb_1331_11eb)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::{
        Keyspace,
        types::{digest::DigestFunction, key::BlobKind},
    };

    #[test]
    fn whatever_a_blob_is_known_by_changes_its_fingerprint() {
        let digest = Digest::of(b"weir");
        let space = |kind, namespace| Keyspace {
            kind,
            function: DigestFunction::Sha256,
            namespace,
        };
        let mut found = BTreeSet::new();
        for size in [4, 5] {
            for kind in [BlobKind::Cas, BlobKind::ActionResult] {
                for namespace in [0, 1, 2] {
                    let space = space(kind, namespace);
                    let digest = Digest {
                        space,
                        size,
                        ..digest
                    };
                    found.insert(fingerprint(&digest));
                }
            }
        }
        assert_eq!(found.len(), 2 * 2 * 3);
    }
}
