//! Reports the presence of one blob's chunks to an operator.

use std::collections::BTreeSet;

use weir_core::{Digest, Error, blob::ClusterBlobs};

use super::PAGE_REFS;

/// Chunk counts of a blob that is stored as chunks. A repeated chunk is counted each time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ChunkStatus {
    pub chunks: u64,
    /// Number of chunks that no node has.
    pub missing: u64,
    /// Number of chunks that were not found, but may be on a node that did not respond.
    pub unknown: u64,
}

/// Checks the presence of each chunk of a blob, without counting that as a use. Returns `None` if
/// the blob is not stored as chunks.
pub(super) async fn chunk_status(
    blobs: &dyn ClusterBlobs,
    blob: Digest,
) -> Result<Option<ChunkStatus>, Error> {
    let Some(list) = blobs.stored_as(&[blob]).await?.remove(&blob) else {
        return Ok(None);
    };
    let mut status = ChunkStatus::default();
    for page in list.chunks().chunks(PAGE_REFS) {
        let requested: BTreeSet<_> = page.iter().copied().collect();
        let presence = blobs.presence(requested).await;
        for chunk in page {
            let is_lost = presence.lost.contains(chunk);
            status.chunks += 1;
            status.missing += u64::from(is_lost);
            status.unknown += u64::from(!is_lost && !presence.idle.contains_key(chunk));
        }
    }
    Ok(Some(status))
}
