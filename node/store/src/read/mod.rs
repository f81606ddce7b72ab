//! Reads of stored blobs. Every byte is checked against its checksum before it is returned.

pub(crate) mod large;
mod small;

use std::sync::Arc;

use bytes::Bytes;
use futures::stream;
use weir_cluster::{
    Digest, Error,
    blob::{BlobStream, SMALL_BLOB_BYTES, STREAM_BUFFER_BYTES, collect},
};

use self::large::OpenFile;
use crate::{
    blocking::ReadPool, files::OpenFileLimit, index::Index, quarantine::Quarantine,
    segments::Segments, volume::Volume,
};

/// Most bytes of a batch that are copied from the page cache on the async thread: some 100 µs.
const READ_IN_PLACE_BYTES: u64 = 1 << 20;

/// Reads blobs without counting that as a use, and quarantines damaged ones.
pub(crate) struct Reader {
    pub(crate) volume: Arc<Volume>,
    pub(crate) index: Arc<Index>,
    pub(crate) segments: Arc<Segments>,
    pub(crate) quarantine: Arc<Quarantine>,
    pub(crate) pool: ReadPool,
    pub(crate) open_files: OpenFileLimit,
}

impl Reader {
    /// Streams a stored blob. Counts as no use of it.
    pub(crate) async fn stream(
        self: &Arc<Self>,
        digest: Digest,
        range: std::ops::Range<u64>,
    ) -> Result<BlobStream, Error> {
        if range.is_empty() && (digest.is_empty_blob() || self.index.contains(&digest)) {
            return Ok(Box::pin(stream::empty()));
        }
        if digest.size > SMALL_BLOB_BYTES {
            let reader = self.clone();
            let open = self
                .pool
                .run(move || OpenFile::open(reader, &digest))
                .await??;
            return Ok(open.stream(range));
        }
        let bytes = match self.read_cached(&digest) {
            Some(bytes) => bytes,
            None => {
                let reader = self.clone();
                self.pool.run(move || reader.read_small(&digest)).await??
            }
        };
        let bytes = bytes.slice(range.start as usize..range.end as usize);
        debug_assert!(bytes.len() <= STREAM_BUFFER_BYTES);
        Ok(Box::pin(stream::once(async { Ok(bytes) })))
    }

    /// Reads whole blobs; one result per digest, in order. Counts as no use of
    /// them.
    pub(crate) async fn read_all(
        self: &Arc<Self>,
        digests: &[Digest],
    ) -> Vec<Result<Bytes, Error>> {
        let mut results = vec![Ok(Bytes::new()); digests.len()];
        let mut small = self.in_disk_order(digests);
        small.retain(|index| {
            let digest = digests[*index];
            !digest.is_empty_blob() && digest.size <= SMALL_BLOB_BYTES
        });
        let bytes: u64 = small.iter().map(|index| digests[*index].size).sum();
        if bytes <= READ_IN_PLACE_BYTES {
            small.retain(|index| {
                let cached = self.read_cached(&digests[*index]);
                cached.map(|bytes| results[*index] = Ok(bytes)).is_none()
            });
        }
        if !small.is_empty() {
            let reader = self.clone();
            let wanted: Vec<_> = small.iter().map(|index| digests[*index]).collect();
            let read = move || wanted.iter().map(|it| reader.read_small(it)).collect();
            let read: Result<Vec<_>, _> = self.pool.run(read).await;
            let read = read.unwrap_or_else(|error| vec![Err(error); small.len()]);
            for (index, result) in small.into_iter().zip(read) {
                results[index] = result;
            }
        }
        for (digest, result) in digests.iter().zip(&mut results) {
            if digest.size > SMALL_BLOB_BYTES {
                *result = match self.stream(*digest, 0..digest.size).await {
                    Ok(stream) => collect(stream).await,
                    Err(error) => Err(error),
                };
            }
        }
        results
    }
}
