//! Presence checks of chunked blobs on behalf of clients. Every check renews the leases of all
//! parts.

use std::{collections::HashSet, sync::Arc};

use weir_core::{
    Digest, Error,
    blob::{Copies, Lease, SMALL_BLOB_BYTES, batches_by_size},
};

use super::{
    ChunkList, Chunked, ListRecord, chunkable, is_chunkable,
    lists::{Access, groups},
};

/// Returns the distinct parts (records, tables and chunks) of the given chunk lists.
pub(super) fn parts_of<'a>(lists: impl IntoIterator<Item = &'a Arc<ChunkList>>) -> Vec<Digest> {
    distinct(lists.into_iter().flat_map(|list| list.parts()))
}

/// Removes duplicate digests, preserving the order.
pub(super) fn distinct(digests: impl Iterator<Item = Digest>) -> Vec<Digest> {
    let mut seen = HashSet::new();
    digests.filter(|digest| seen.insert(*digest)).collect()
}

/// Returns the digests at the given indices.
pub(super) fn select(digests: &[Digest], indices: &[u32]) -> HashSet<Digest> {
    indices.iter().map(|at| digests[*at as usize]).collect()
}

impl Chunked {
    /// Returns the chunks of a blob, after confirming each on a write quorum and renewing its
    /// lease. Returns `None` if the blob is not stored as chunks, or if a part cannot be confirmed.
    pub async fn split(&self, blob: Digest, lease: Lease) -> Result<Option<Vec<Digest>>, Error> {
        if !is_chunkable(blob) {
            return Ok(None);
        }
        let record = [ListRecord::key(blob)];
        if !self.inner.find_missing(&record, lease).await?.is_empty() {
            return Ok(None);
        }
        let list = self.confirmed(&[blob], lease).await?.pop();
        Ok(list.map(|list| list.chunks().to_vec()))
    }

    /// Finds the blobs that are stored neither whole nor chunked. Whole blobs and list records are
    /// checked in one request, so that only blobs with a record need another.
    pub(super) async fn find_missing_in_both_forms(
        &self,
        digests: &[Digest],
        mut candidates: Vec<Digest>,
        lease: Lease,
    ) -> Result<Vec<u32>, Error> {
        // A node of a release without chunking would reject the whole request because of a record.
        let records = chunkable(&candidates).into_iter().map(ListRecord::key);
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
        missing.retain(|at| {
            (digests.get(*at as usize)).is_some_and(|digest| !present.contains(digest))
        });
        Ok(missing)
    }

    /// Returns the chunk lists of the blobs whose parts are all on a write quorum.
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

    /// Returns the chunk lists of `blobs`, omitting any that cannot be read now. Callers report
    /// those blobs as missing or unseen, neither of which implies certain absence.
    async fn readable_lists(&self, blobs: &[Digest]) -> Vec<Arc<ChunkList>> {
        let lists = self.lists(blobs, Access::Use).await.into_iter();
        lists.filter_map(|(_, list)| list.ok()).collect()
    }

    /// Updates `copies`, which only covers whole blobs, with the unseen blobs that are stored as
    /// chunks.
    pub(super) async fn add_chunked_copies(
        &self,
        digests: &[Digest],
        mut copies: Copies,
        lease: Lease,
    ) -> Result<Copies, Error> {
        let candidates = chunkable(copies.unseen.iter().map(|at| &digests[*at as usize]));
        let mut seen = HashSet::new();
        let mut repairable = HashSet::new();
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

    /// Checks that each of `parts` has a readable copy. [`Error::NotFound`] names the first part
    /// that is certainly absent.
    pub(super) async fn check_readable(&self, parts: &[Digest], lease: Lease) -> Result<(), Error> {
        // Copies on fallback replicas and former owners can only be found by reading.
        let unseen = self.inner.find_copies(parts, lease).await?.unseen;
        let unseen = unseen.iter().map(|at| parts[*at as usize]);
        let (small, large): (Vec<_>, Vec<_>) =
            unseen.partition(|digest| digest.size <= SMALL_BLOB_BYTES);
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
