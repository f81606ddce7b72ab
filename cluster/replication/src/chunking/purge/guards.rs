//! Checks uploads and pushes of chunked blobs against the active purges.

use std::{collections::BTreeSet, sync::Arc};

use weir_core::{Digest, Error, blob::ClusterBlobs, types::error::QuorumError};

use crate::chunking::Chunked;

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

    pub(in crate::chunking) fn is_purged(&self, blob: Digest) -> bool {
        self.state.borrow().blob_purges.contains(&blob.hash)
    }

    /// Returns `true` while a purge has suspended chunking, so that large uploads must be stored
    /// whole.
    pub(in crate::chunking) fn is_suspended(&self) -> bool {
        self.state.borrow().blob_purges.suspends_chunking()
    }

    /// Returns the number of the latest purge. Fails with a retryable error if a purge may erase an
    /// upload's chunks, because chunking is suspended or there was a purge after number `since`.
    ///
    /// A commit calls this before it checks its chunks, and again after it has stored its record.
    /// If both calls succeed, any later search for chunks finds the record.
    pub(in crate::chunking) fn check_no_purge(&self, since: Option<u64>) -> Result<u64, Error> {
        let state = self.state.borrow();
        let latest = state.blob_purges.latest();
        if !state.blob_purges.suspends_chunking() && since.is_none_or(|since| since == latest) {
            return Ok(latest);
        }
        Err(Error::NoQuorum(QuorumError {
            doing: "store the chunks of an upload during a purge",
            needed: 1,
            got: 0,
            causes: Vec::new(),
        }))
    }
}
