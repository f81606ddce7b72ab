//! Inventory: the operations of a store that repair needs besides the three verbs.
//!
//! Invariants every implementation keeps:
//!
//! - [`Inventory::version`] changes with every blob that comes or goes, also
//!   across restarts, so that equal versions mean equal content;
//! - nothing here counts as a use: repair never makes a blob look wanted, or it
//!   would fight eviction for ever;
//! - a copy is dropped only while nobody renewed its lease since it was listed.

use async_trait::async_trait;
use bytes::Bytes;

use super::{
    BlobStore, BlobStream, Frame, FrameStream, Put, Verified, VerifySteps, plain_frames,
    plain_frames_batch, verify_stream,
};
use crate::{
    Digest, Error, Keyspace, Slot,
    types::{
        ids::SLOTS,
        key::{ActionKey, BlobKind},
    },
};

/// Version of a store's content.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Version {
    /// Random number, minted when the store was opened.
    pub opened: u64,
    /// Number of blobs that came or went since.
    pub changes: u64,
}

/// Summary of the blobs of one slot in twelve bytes: equal summaries mean equal
/// blobs, but for one chance in 2^64.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Summary {
    pub blobs: u32,
    /// Sum of [`fingerprint`]s, modulo 2^64: the order does not matter, and
    /// taking out is subtracting.
    pub sum: u64,
}

/// Summaries of all slots, and the version that they belong to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Summaries {
    pub version: Version,
    /// One summary for each of the [`SLOTS`].
    pub slots: Vec<Summary>,
}

/// A blob that a node holds, with its age and lease there.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Held {
    pub digest: Digest,
    /// Seconds since its last use, while the store was open.
    pub idle_seconds: u32,
    /// Seconds for which it may not be evicted.
    pub lease_seconds: u32,
    /// Retention pass that keeps it; 0 for none.
    pub pass: u32,
}

/// Answer of an owner that is offered a blob.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OfferVerdict {
    /// It is here, leased for at least as long as there.
    Holds,
    /// It would be evicted here by now: let it go.
    Declines,
    /// It is lacking here and will be fetched.
    Wants,
}

/// A store whose content repair can compare, copy and reduce.
#[async_trait]
pub trait Inventory: BlobStore {
    /// Current version of the content.
    fn version(&self) -> Version;

    /// `true` if it keeps compressible blobs compressed, so that uploads may as well arrive so.
    fn compresses(&self) -> bool {
        false
    }

    /// Summaries of all slots.
    fn summaries(&self) -> Summaries;

    /// Lists the blobs of some slots, in no order.
    async fn list(&self, slots: &[Slot]) -> Result<Vec<Held>, Error>;

    /// Seconds since the last use of each blob; none for one that is not here. Counts as no
    /// use.
    async fn idle(&self, digests: &[Digest]) -> Result<Vec<Option<u32>>, Error>;

    /// Tells for each blob if it is here. One that is keeps its lease for at least
    /// as long as given, also through a crash.
    async fn hold(&self, blobs: &[Held]) -> Vec<bool>;

    /// `true` if this store has evicted blobs that were used later than this one,
    /// so that it would soon evict it again. Never true of a leased blob, unless that is purged.
    fn declines(&self, blob: &Held) -> bool;

    /// As [`BlobStore::get`] of the whole blob, without using it.
    async fn read(&self, digest: Digest) -> Result<BlobStream, Error>;

    /// As [`BlobStore::get_batch`], without using the blobs.
    async fn read_batch(&self, digests: &[Digest]) -> Vec<Result<Bytes, Error>>;

    /// As [`BlobStore::get_frames`], without using the blob.
    async fn read_frames(&self, digest: Digest) -> Result<FrameStream, Error> {
        Ok(plain_frames(self.read(digest).await?))
    }

    /// As [`BlobStore::get_frames_batch`], without using the blobs.
    async fn read_frames_batch(&self, digests: &[Digest]) -> Vec<Result<Vec<Frame>, Error>> {
        plain_frames_batch(self.read_batch(digests).await)
    }

    /// Reads the stored copy of a blob past every cache, and hashes it. A damaged copy is
    /// [`Error::Corrupt`]. The default is only right for a store without caches.
    #[doc(hidden)]
    async fn verify(&self, digest: Digest) -> Result<VerifySteps, Error> {
        let verified = verify_stream(digest, self.read(digest).await?);
        Ok(Box::pin(futures::stream::once(verified)))
    }

    /// As [`BlobStore::put`], for a copy that keeps its age and lease.
    async fn adopt(&self, blob: Held) -> Result<Put, Error>;

    /// As [`BlobStore::put_batch`], for copies that keep their age and lease.
    async fn adopt_batch(&self, blobs: Vec<(Verified, Held)>) -> Vec<Result<(), Error>>;

    /// The newest record of an action's result that is here. Counts as a use of it.
    async fn newest_result(
        &self,
        space: Keyspace,
        action: ActionKey,
    ) -> Result<Option<Verified>, Error>;

    /// Drops copies, each unless its lease was renewed since it was listed so;
    /// returns the number that went.
    async fn drop_copies(&self, blobs: &[Held]) -> Result<u64, Error>;
}

impl Summary {
    pub fn add(&mut self, digest: &Digest) {
        self.blobs = self.blobs.wrapping_add(1);
        self.sum = self.sum.wrapping_add(fingerprint(digest));
    }
}

impl Summaries {
    /// Summaries of a store that holds nothing.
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

/// Eight bytes of a hash that are not those its slot comes from, mixed with all else
/// that a blob is known by. So one blob in two namespaces counts as two.
#[must_use]
pub fn fingerprint(digest: &Digest) -> u64 {
    let mut bytes = [0; 8];
    let from = match digest.space.kind {
        BlobKind::Cas | BlobKind::ChunkList => 8,
        // Versions of a result differ only behind their action's key.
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
