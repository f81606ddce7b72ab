//! The chunks of one blob, for an operator who asks where it is.

use std::collections::BTreeSet;

use weir_core::{Digest, Error, blob::ClusterBlobs};

use super::PAGE_REFS;

/// The state of a blob that is stored as chunks. A chunk that repeats counts each time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ChunkStatus {
    pub chunks: u64,
    /// Chunks that no node has.
    pub missing: u64,
    /// Chunks that were not found, but may be on a node that did not respond.
    pub unknown: u64,
}

/// Looks for each chunk of a blob, without using it. None if the blob is not stored as chunks.
pub(super) async fn chunk_status(
    blobs: &dyn ClusterBlobs,
    blob: Digest,
) -> Result<Option<ChunkStatus>, Error> {
    let Some(list) = blobs.stored_as(&[blob]).await?.remove(&blob) else {
        return Ok(None);
    };
    let mut status = ChunkStatus::default();
    for page in list.chunks().chunks(PAGE_REFS) {
        let asked: BTreeSet<_> = page.iter().copied().collect();
        let presence = blobs.presence(asked).await;
        for chunk in page {
            let is_lost = presence.lost.contains(chunk);
            status.chunks += 1;
            status.missing += u64::from(is_lost);
            status.unknown += u64::from(!is_lost && !presence.idle.contains_key(chunk));
        }
    }
    Ok(Some(status))
}
