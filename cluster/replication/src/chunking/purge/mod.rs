//! Purges of chunked blobs: finds the chunks that no other blob uses.
//!
//! Chunks have no reference counts, so this reads every chunk list in the cluster. The result only
//! remains valid while chunking is suspended ([`BlobPurges::suspends_chunking`]).
//!
//! Stores erase by hash, so a chunk is shared if a list in any namespace contains its hash. Partial
//! lists do not count, because an upload that has lost a chunk resumes before that chunk.

pub mod erasure_list;
mod guards;
#[cfg(test)]
mod tests;

use std::{
    cmp::Reverse,
    collections::{BTreeSet, HashSet},
    sync::Arc,
};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use weir_core::{Digest, Error, blob::ClusterBlobs, types::key::BlobKind};
use weir_metadata::{BlobPurges, ContentHash};

use super::{ChunkList, ListRecord, lists::compute};
use crate::gateway::Replicated;

/// Number of list records that are read in one batch.
const RECORD_BATCH: usize = 4_096;
/// Maximum number of chunk tables that are read and held in memory concurrently.
const CONCURRENT_TABLES: usize = 4;

/// The effect of a purge on chunked blobs.
#[derive(Default, Debug)]
pub struct ChunkSurvey {
    /// The hashes to erase: the subset of `all` that no other chunked blob uses.
    pub erased: BTreeSet<[u8; 32]>,
    /// Hashes of the tables and chunks of the newly and previously purged blobs, including shared
    /// ones.
    pub all: BTreeSet<[u8; 32]>,
    /// Number of chunks of the newly purged blobs that are in `erased`.
    pub exclusive_chunks: u64,
    /// Number of chunks that are retained because other blobs use them.
    pub shared_chunks: u64,
    /// The blobs that share chunks with the purged ones, each with the number of shared chunks,
    /// highest first.
    pub sharing: Vec<(Digest, u64)>,
    /// The blobs that contain a purged blob as a chunk, each with the number of such chunks.
    pub incomplete: Vec<(Digest, u64)>,
}

/// Performs the two steps of a purge that operate on stored blobs, below the chunking layer.
#[derive(Clone)]
pub struct ChunkPurger(Replicated);

impl ChunkPurger {
    #[must_use]
    pub fn new(blobs: Replicated) -> Self {
        Self(blobs)
    }

    /// Makes [`Self::is_searching`] true on this node until the returned value is dropped.
    #[must_use]
    pub fn announce_search(&self) -> impl Send + use<> {
        Arc::clone(self.0.chunk_searches())
    }

    #[must_use]
    pub fn is_searching(&self) -> bool {
        Arc::strong_count(self.0.chunk_searches()) > 1
    }

    /// Determines the effect of purging `hashes` in addition to `purges`. `parts` are treated like
    /// chunks of those blobs, but are not counted. Does not count as a use of any blob. Fails if a
    /// durable chunk list may be unreachable.
    pub async fn survey(
        &self,
        hashes: &BTreeSet<ContentHash>,
        parts: &BTreeSet<[u8; 32]>,
        purges: &BlobPurges,
    ) -> Result<ChunkSurvey, Error> {
        let mut earlier = self.read_hashes(purges.purged_chunks()).await?;
        earlier.extend(parts);
        survey(&self.0, hashes, purges, earlier).await
    }

    /// Reads the hashes in an erasure list. Returns an empty set if there is no list or it was
    /// lost.
    async fn read_hashes(&self, list: Option<Digest>) -> Result<BTreeSet<[u8; 32]>, Error> {
        let Some(list) = list else {
            return Ok(BTreeSet::new());
        };
        let bytes = read_part(&self.0, list).await?;
        Ok(erasure_list::decode(&bytes.unwrap_or_default()))
    }

    /// Stores an erasure list that contains `hashes` and the hashes of the `earlier` list, and
    /// returns its digest.
    pub async fn store_list(
        &self,
        hashes: &BTreeSet<[u8; 32]>,
        earlier: Option<Digest>,
    ) -> Result<Digest, Error> {
        erasure_list::store(&self.0, hashes, earlier).await
    }
}

async fn survey(
    blobs: &Replicated,
    hashes: &BTreeSet<ContentHash>,
    purges: &BlobPurges,
    mut earlier: BTreeSet<[u8; 32]>,
) -> Result<ChunkSurvey, Error> {
    let is_named = |hash: &[u8; 32]| hashes.contains(&ContentHash(*hash));
    let records = complete_records(blobs).await?.into_iter();
    let (named, mut others): (Vec<_>, Vec<_>) =
        records.partition(|record| is_named(&record.blob.hash));
    // A node that lags behind still has the records of earlier purges.
    others.retain(|record| !purges.contains(&record.blob.hash));

    let mut chunks = BTreeSet::new();
    let mut tables = BTreeSet::new();
    for record in named {
        tables.insert(record.table.hash);
        if let Some(list) = read_list(blobs, record).await? {
            chunks.extend(list.chunks().iter().map(|chunk| chunk.hash));
        }
    }

    let mut survey = ChunkSurvey::default();
    let mut shared = HashSet::new();
    // Otherwise the chunks of old purges, which every node has erased, would prevent new purges.
    let space = erasure_list::MAX_HASHES.saturating_sub(chunks.len() + tables.len());
    if earlier.len() > space {
        tracing::warn!(
            "the list of purged chunks is full; volumes that missed an earlier purge must rejoin empty"
        );
        earlier = earlier.into_iter().take(space).collect();
    }
    survey.all = chunks
        .iter()
        .chain(&tables)
        .chain(&earlier)
        .copied()
        .collect();
    let lists = stream::iter(others).map(|record| read_list(blobs, record));
    let mut lists = lists.buffered(CONCURRENT_TABLES);
    while let Some(list) = lists.try_next().await? {
        let Some(list) = list else { continue };
        if !earlier.is_empty() {
            list.parts().for_each(|part| _ = earlier.remove(&part.hash));
        }
        let used = list.chunks().iter().map(|chunk| chunk.hash);
        let used = used.filter(|hash| is_named(hash) || chunks.contains(hash));
        let (purged, retained): (HashSet<_>, HashSet<_>) = used.partition(is_named);
        if !purged.is_empty() {
            survey.incomplete.push((list.blob(), purged.len() as u64));
        }
        if !retained.is_empty() {
            survey.sharing.push((list.blob(), retained.len() as u64));
        }
        shared.extend(retained);
    }
    chunks.retain(|hash| !shared.contains(hash));
    survey.sharing.sort_by_key(|(_, count)| Reverse(*count));
    survey.shared_chunks = shared.len() as u64;
    survey.exclusive_chunks = chunks.len() as u64;
    survey.erased = chunks;
    survey.erased.append(&mut tables);
    survey.erased.append(&mut earlier);
    Ok(survey)
}

/// Returns the list records of all chunked blobs, excluding partial lists.
async fn complete_records(blobs: &Replicated) -> Result<Vec<ListRecord>, Error> {
    let keys = Vec::from_iter(blobs.blobs_of_kind(BlobKind::ChunkList).await?);
    let mut records = Vec::new();
    for batch in keys.chunks(RECORD_BATCH) {
        let mut read = blobs.peek_batch(batch).await;
        for key in batch {
            let bytes = match read.remove(key) {
                None => read_part(blobs, *key).await?,
                bytes => bytes,
            };
            let record = bytes.map(|bytes| ListRecord::decode(*key, &bytes));
            records.extend(record.transpose()?.filter(|record| !record.is_partial));
        }
    }
    Ok(records)
}

/// Reads the chunk list of a record. Returns `None` if its table was evicted.
async fn read_list(blobs: &Replicated, record: ListRecord) -> Result<Option<ChunkList>, Error> {
    let Some(table) = read_part(blobs, record.table).await? else {
        return Ok(None);
    };
    let list = compute(move || ChunkList::decode(record, &table)).await?;
    list.map(Some)
}

/// Reads a list record or chunk table. Returns `None` if no copy is reachable and the unreachable
/// nodes cannot hold a write quorum of copies.
async fn read_part(blobs: &Replicated, part: Digest) -> Result<Option<Bytes>, Error> {
    if let Ok(bytes) = blobs.peek_whole(part).await {
        return Ok(Some(bytes));
    }
    // A read cannot prove absence while a node is down, and can miss a copy that is moving.
    let presence = blobs.presence([part].into()).await;
    if presence.idle.is_empty() && !presence.may_hide_blobs {
        return Ok(None);
    }
    blobs.peek_whole(part).await.map(Some)
}
