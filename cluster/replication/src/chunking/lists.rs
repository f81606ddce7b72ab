//! Loads chunk lists, and caches them.

use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::time::Instant;
use weir_core::{
    BlobHash, Digest, Error,
    blob::{ByteRange, SMALL_BLOB_BYTES, batches_by_size, collect},
    blocking, memory,
    sized_lru::SizedLru,
};

use super::{ChunkList, Chunked, ListRecord};

/// Maximum number of chunks in all cached lists. That takes 12 MB, and covers about 70 GiB of
/// blobs. The newest list is cached even if it exceeds the limit.
const MAX_CACHED_CHUNKS: usize = 250_000;
/// Fixed memory overhead of a cache entry, expressed as a number of chunks.
const ENTRY_OVERHEAD_CHUNKS: usize = 8;

/// Maximum total size of the blobs whose lists one request handles at a time: about 60,000 chunks.
const MAX_GROUP_BYTES: u64 = 16 << 30;
/// Maximum number of lists that one request loads concurrently.
const MAX_CONCURRENT_LOADS: usize = 16;

/// Whether a read counts as a use of the blob.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    Use,
    Peek,
}

/// LRU cache of chunk lists. Lists never change, so an entry is never stale, but it does not prove
/// that the blob is still stored.
#[derive(Default)]
pub(super) struct ListCache(
    // A blocking mutex: held for map operations only.
    Mutex<SizedLru<Digest, Entry>>,
);

struct Entry {
    list: Arc<ChunkList>,
    /// When a read last found all parts, and renewed their leases.
    checked: Option<Instant>,
}

impl ListCache {
    pub(super) fn get(&self, blob: Digest) -> Option<Arc<ChunkList>> {
        Some(Arc::clone(&self.0.lock().get(&blob)?.list))
    }

    pub(super) fn checked(&self, blob: Digest) -> Option<Instant> {
        self.0.lock().peek(&blob)?.checked
    }

    pub(super) fn insert(&self, list: Arc<ChunkList>, checked: Option<Instant>) {
        let chunks = list.chunks().len() + ENTRY_OVERHEAD_CHUNKS;
        let mut cache = self.0.lock();
        cache.insert(list.blob(), Entry { list, checked }, chunks as u64);
        cache.shrink_to(memory::scaled(MAX_CACHED_CHUNKS) as u64);
    }
}

/// Splits blobs into groups whose lists may be in memory together.
pub(super) fn groups(blobs: &[Digest]) -> Vec<&[Digest]> {
    batches_by_size(blobs, MAX_GROUP_BYTES)
}

impl Chunked {
    /// Returns the chunk list of a blob. [`Error::NotFound`] names the part that is absent.
    pub(super) async fn list(&self, blob: Digest, access: Access) -> Result<Arc<ChunkList>, Error> {
        if let Some(list) = self.shared.lists.get(blob) {
            return Ok(list);
        }
        let record = self.record(blob.into(), access).await?;
        if record.is_partial || record.blob != blob {
            return Err(Error::NotFound(blob));
        }
        let list = Arc::new(self.table(record, access).await?);
        self.shared.lists.insert(Arc::clone(&list), None);
        Ok(list)
    }

    /// Loads the lists of one of the [`groups`], and returns each with the digest of its blob.
    pub(super) async fn lists(
        &self,
        blobs: &[Digest],
        access: Access,
    ) -> Vec<(Digest, Result<Arc<ChunkList>, Error>)> {
        let load = |blob| async move { (blob, self.list(blob, access).await) };
        let loads = stream::iter(blobs.to_vec()).map(load);
        loads.buffered(MAX_CONCURRENT_LOADS).collect().await
    }

    pub(super) async fn record(&self, blob: BlobHash, access: Access) -> Result<ListRecord, Error> {
        let key = ListRecord::key(blob);

        ListRecord::decode(key, &self.read_part(key, access).await?)
    }

    pub(super) async fn table(
        &self,
        record: ListRecord,
        access: Access,
    ) -> Result<ChunkList, Error> {
        let table = self.read_part(record.table, access).await?;
        compute(move || ChunkList::decode(record, &table)).await?
    }

    async fn read_part(&self, part: Digest, access: Access) -> Result<Bytes, Error> {
        match access {
            Access::Peek => self.inner.peek_whole(part).await,
            Access::Use if part.size > SMALL_BLOB_BYTES => {
                collect(self.inner.get(part, ByteRange::ALL).await?).await
            }
            Access::Use => {
                let read = self.inner.get_batch(&[part]).await.pop();
                read.unwrap_or_else(|| Err(Error::Internal("a batch has no result".into())))
            }
        }
    }
}

/// Runs hashing or chunking outside the async runtime's threads.
pub(super) async fn compute<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Error> {
    blocking::compute(work).await.map_err(task_failed)
}

pub(super) fn task_failed(error: tokio::task::JoinError) -> Error {
    Error::Internal(format!("a chunking task failed: {error}"))
}
