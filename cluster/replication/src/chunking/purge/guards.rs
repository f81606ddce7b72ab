//! Checks uploads and pushes of chunked blobs against the active purges.

use std::{collections::BTreeSet, sync::Arc};

use weir_core::{Digest, Error, blob::ClusterBlobs};

use crate::chunking::{Chunked, chunkable, lists::Access};

impl Chunked {
    /// Sets the hashes of the chunks that the stores are erasing, and therefore discard on upload.
    pub fn set_erased_chunks(&self, hashes: Arc<BTreeSet<[u8; 32]>>) {
        *self.shared.erased.lock() = hashes;
    }

    /// Returns the first of `blobs` that is a chunk being erased, or else the first purged blob
    /// that one of them contains as a chunk. In both cases the blob is a miss, although uploading
    /// it succeeds.
    pub async fn purged_chunk_of(&self, blobs: &[Digest]) -> Result<Option<Digest>, Error> {
        if self.state.borrow().blob_purges.is_empty() {
            return Ok(None);
        }
        let erased = Arc::clone(&self.shared.erased.lock());
        if let Some(chunk) = blobs.iter().find(|blob| erased.contains(&blob.hash)) {
            return Ok(Some(*chunk));
        }
        let lists = self.stored_as(blobs).await?;
        let state = self.state.borrow().clone();
        let mut chunks = lists.values().flat_map(|list| list.chunks()).copied();
        Ok(chunks.find(|chunk| state.blob_purges.contains(&chunk.hash)))
    }

    /// Returns `true` if the blob's own list has exactly these chunks, so that a purge finds them.
    pub async fn is_cut_into(&self, blob: Digest, chunks: &[Digest]) -> bool {
        let lists = self.lists(&chunkable(&[blob]), Access::Peek).await;
        let mut lists = lists.into_iter();
        lists.any(|(_, list)| list.is_ok_and(|list| list.chunks() == chunks))
    }

    pub(in crate::chunking) fn is_purged(&self, blob: Digest) -> bool {
        self.state.borrow().blob_purges.contains(&blob.hash)
    }

    /// Returns `true` if large uploads must be stored whole, because a purge has suspended chunking
    /// or there is no leader to confirm that none has.
    pub(in crate::chunking) fn is_suspended(&self) -> bool {
        self.last_finished_purge().is_none() || self.is_cut_off()
    }

    /// Returns the number of the latest purge, or `None` while a purge may erase chunks.
    ///
    /// A commit calls this before it checks its chunks, and again after it has stored its record
    /// and caught up with the leader. If it gets the same number twice, any later search for chunks
    /// finds the record.
    pub(in crate::chunking) fn last_finished_purge(&self) -> Option<u64> {
        let purges = &self.state.borrow().blob_purges;
        (!purges.suspends_chunking()).then(|| purges.latest())
    }
}
