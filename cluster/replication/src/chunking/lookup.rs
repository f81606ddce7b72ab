//! Presence of chunked blobs for clients. Every check renews the leases of all parts.

use std::{collections::HashSet, sync::Arc};

use weir_core::{
    Digest, Error,
    blob::{Copies, Lease, SMALL_BLOB_BYTES, batches_by_size},
};

use super::{
    ChunkList, Chunked, ListRecord,
    lists::{Access, groups},
};

/// The distinct parts of these lists.
pub(super) fn parts_of<'a>(lists: impl IntoIterator<Item = &'a Arc<ChunkList>>) -> Vec<Digest> {
    distinct(lists.into_iter().flat_map(|list| list.parts()))
}

/// Removes repeats, and keeps the order.
pub(super) fn distinct(digests: impl Iterator<Item = Digest>) -> Vec<Digest> {
    let mut seen = HashSet::new();
    digests.filter(|digest| seen.insert(*digest)).collect()
}

/// The digests at these indices.
pub(super) fn select(digests: &[Digest], indices: &[u32]) -> HashSet<Digest> {
    indices.iter().map(|at| digests[*at as usize]).collect()
}

impl Chunked {
    /// The chunks of a blob, each confirmed by a write quorum and leased. `None` if the blob is not
    /// stored as chunks, or if a part is unconfirmed.
    pub async fn split(&self, blob: Digest, lease: Lease) -> Result<Option<Vec<Digest>>, Error> {
        if !self.may_be_chunked(blob) {
            return Ok(None);
        }
        let record = [ListRecord::key(blob)];
        if !self.inner.find_missing(&record, lease).await?.is_empty() {
            return Ok(None);
        }
        let list = self.confirmed(&[blob], lease).await?.pop();
        Ok(list.map(|list| list.chunks().to_vec()))
    }

    /// Looks for the whole blobs and their records in one request, so that only blobs with a record
    /// cost a further one.
    pub(super) async fn find_missing_in_both_forms(
        &self,
        digests: &[Digest],
        mut candidates: Vec<Digest>,
        lease: Lease,
    ) -> Result<Vec<u32>, Error> {
        let records = candidates.iter().map(|blob| ListRecord::key(*blob));
        let queried: Vec<_> = digests.iter().copied().chain(records).collect();
        let mut missing = self.inner.find_missing(&queried, lease).await?;
        let absent = select(&queried, &missing);
        candidates
            .retain(|blob| absent.contains(blob) && !absent.contains(&ListRecord::key(*blob)));
        let mut present = HashSet::new();
        for group in groups(&candidates) {
            let lists = self.confirmed(group, lease).await?;
            present.extend(lists.iter().map(|list| list.blob()));
        }
        missing.retain(|at| (digests.get(*at as usize)).is_some_and(|it| !present.contains(it)));
        Ok(missing)
    }

    /// The lists of those blobs whose parts are all on a write quorum.
    async fn confirmed(
        &self,
        blobs: &[Digest],
        lease: Lease,
    ) -> Result<Vec<Arc<ChunkList>>, Error> {
        let mut lists = self.readable_lists(blobs).await;
        let parts = parts_of(&lists);
        let missing = select(&parts, &self.inner.find_missing(&parts, lease).await?);
        lists.retain(|list| !list.parts().any(|part| missing.contains(&part)));
        Ok(lists)
    }

    /// Omits a list that cannot be read now. "Missing" and "unseen" both allow for that.
    async fn readable_lists(&self, blobs: &[Digest]) -> Vec<Arc<ChunkList>> {
        let lists = self.lists(blobs, Access::Use).await.into_iter();
        lists.filter_map(|(_, list)| list.ok()).collect()
    }

    /// Corrects `copies`, which is about whole blobs, for those of the unseen that are chunked.
    pub(super) async fn add_chunked_copies(
        &self,
        digests: &[Digest],
        mut copies: Copies,
        lease: Lease,
    ) -> Result<Copies, Error> {
        let candidates = self.candidates(copies.unseen.iter().map(|at| &digests[*at as usize]));
        let (mut seen, mut repairable) = (HashSet::new(), HashSet::new());
        for group in groups(&candidates) {
            let lists = self.readable_lists(group).await;
            let parts = parts_of(&lists);
            let found = self.inner.find_copies(&parts, lease).await?;
            copies.has_scarce |= found.has_scarce;
            let unseen = select(&parts, &found.unseen);
            let scarce = select(&parts, &found.repairable);
            for list in lists {
                if !list.parts().any(|part| unseen.contains(&part)) {
                    seen.insert(list.blob());
                    if list.parts().any(|part| scarce.contains(&part)) {
                        repairable.insert(list.blob());
                    }
                }
            }
        }
        let is_in = |set: &HashSet<Digest>, at: &u32| set.contains(&digests[*at as usize]);
        let more = copies.unseen.iter().filter(|at| is_in(&repairable, at));
        copies.repairable.extend(more);
        copies.repairable.sort_unstable();
        copies.unseen.retain(|at| !is_in(&seen, at));
        Ok(copies)
    }

    /// Checks that each of these parts has a readable copy. [`Error::NotFound`] names the first one
    /// that is certainly absent.
    pub(super) async fn check_readable(&self, parts: &[Digest], lease: Lease) -> Result<(), Error> {
        // Fallback replicas and former owners are found only by a read.
        let unseen = self.inner.find_copies(parts, lease).await?.unseen;
        let unseen = unseen.iter().map(|at| parts[*at as usize]);
        let (small, large): (Vec<_>, Vec<_>) = unseen.partition(|it| it.size <= SMALL_BLOB_BYTES);
        for batch in batches_by_size(&small, SMALL_BLOB_BYTES) {
            for read in self.inner.get_batch(batch).await {
                read?;
            }
        }
        for table in large {
            let size = self.inner.size_of(table.into()).await?;
            size.ok_or(Error::NotFound(table))?;
        }
        Ok(())
    }
}
