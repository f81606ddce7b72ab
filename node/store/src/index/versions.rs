//! Versions of action results and values: only the newest few of a key stay in the index.
//!
//! All versions of a key have the same hash table key, so each additional version slows down
//! lookups. Nothing else refers to a record, and readers want only the newest.

use std::{cmp::Reverse, collections::BTreeSet};

use weir_core::{
    Digest,
    types::key::{ActionKey, BlobKind},
};

use super::{Index, Shard, SmallEntry, shard_of};

/// The number of versions of a key that stay in the index. It is more than one, so that the
/// acknowledged version survives if a newer one that reached only this node is damaged.
const RETAINED_VERSIONS: usize = 4;

impl Index {
    /// Returns `true` if the index has so many newer versions that it would drop this record
    /// immediately.
    pub(crate) fn is_superseded(&self, digest: &Digest) -> bool {
        let shard = self.read(shard_of(&digest.hash));
        let newer = self
            .versions(&shard, digest)
            .filter(|entry| entry.key.hash > digest.hash);
        newer.count() >= RETAINED_VERSIONS
    }

    /// Returns and clears the set of segments from which superseded records were dropped.
    pub(crate) fn take_superseded(&self) -> BTreeSet<u32> {
        std::mem::take(&mut self.superseded.lock())
    }

    /// Drops the old versions of a record that was just added.
    pub(super) fn drop_superseded(&self, shard: &mut Shard, added: &Digest) {
        let describe = |entry: &SmallEntry| {
            (
                entry.digest(),
                entry.extent.location.segment,
                entry.footprint(),
            )
        };
        let mut versions: Vec<_> = self.versions(shard, added).map(describe).collect();
        versions.sort_unstable_by_key(|(digest, ..)| Reverse(digest.hash));
        for (digest, segment, footprint) in versions.into_iter().skip(RETAINED_VERSIONS) {
            let key_of = |entry: &SmallEntry| self.key(&entry.key.hash);
            shard.small.remove(self.key(&digest.hash), &digest, key_of);
            self.counts.removed(&digest, footprint);
            self.counts.removed_from(segment, footprint);
            self.superseded.lock().insert(segment);
        }
    }

    /// Returns the records that have the same action key as `of`. Returns nothing if `of` is not
    /// such a record.
    fn versions<'a>(
        &self,
        shard: &'a Shard,
        of: &'a Digest,
    ) -> impl Iterator<Item = &'a SmallEntry> + use<'a> {
        let is_record = of.space.kind == BlobKind::ActionResult;
        let entries = is_record.then(|| shard.small.iter_key(self.key(&of.hash)));
        entries.into_iter().flatten().filter(|entry| {
            let digest = entry.digest();
            digest.space == of.space && ActionKey::of_record(&digest) == ActionKey::of_record(of)
        })
    }
}
