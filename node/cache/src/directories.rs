//! Reads Directory and Tree messages from a store, in bounded batches.

use std::future::ready;

use bytes::Bytes;
use futures::TryStreamExt;
use weir_core::{
    Digest, Error,
    blob::{BlobStore, ByteRange, SMALL_BLOB_BYTES, collect},
};
use weir_reapi::tree::BatchLimits;

pub(super) const READ_BATCH_BYTES: u64 = BatchLimits::STORE.bytes;

/// Reads a batch of blobs, and returns for each digest its bytes, or `None` if the blob is absent.
/// Any other error applies only to that digest, and does not mean that the blob is absent. The
/// caller must have checked the sizes.
pub(crate) async fn read_batch(
    store: &dyn BlobStore,
    batch: &[Digest],
) -> Vec<Result<Option<Bytes>, Error>> {
    if let [digest] = batch
        && digest.size > SMALL_BLOB_BYTES
    {
        return vec![read_whole(store, *digest).await];
    }
    let (small, large): (Vec<_>, Vec<_>) = batch
        .iter()
        .enumerate()
        .partition(|(_, digest)| digest.size <= SMALL_BLOB_BYTES);
    let mut found = vec![Ok(None); batch.len()];
    let digests: Vec<_> = small.iter().map(|(_, digest)| **digest).collect();
    if !digests.is_empty() {
        for ((index, _), result) in small.into_iter().zip(store.get_batch(&digests).await) {
            found[index] = present(result);
        }
    }
    for (index, digest) in large {
        found[index] = read_whole(store, *digest).await;
    }
    found
}

/// Reads a whole blob into memory; the caller has checked its size.
pub(crate) async fn read_whole(
    store: &dyn BlobStore,
    digest: Digest,
) -> Result<Option<Bytes>, Error> {
    match store.get(digest, ByteRange::ALL).await {
        Ok(stream) if digest.size <= READ_BATCH_BYTES => present(collect(stream).await),
        Ok(stream) => {
            // Preallocate, because a growing buffer could take up to twice the size.
            let whole = Vec::with_capacity(digest.size as usize);
            let whole = stream.try_fold(whole, |mut whole, block| {
                whole.extend_from_slice(&block);
                ready(Ok(whole))
            });
            present(whole.await.map(Bytes::from))
        }
        Err(error) => present(Err(error)),
    }
}

fn present(result: Result<Bytes, Error>) -> Result<Option<Bytes>, Error> {
    match result {
        Ok(bytes) => Ok(Some(bytes)),
        Err(Error::NotFound(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use weir_core::{
        blob::put_bytes,
        testing::{MemoryStore, sample},
    };

    use super::*;

    #[tokio::test]
    async fn small_large_and_absent_ones_come_in_order() {
        let store = MemoryStore::new();
        let small = put_bytes(&store, sample(1, 100)).await.unwrap();
        let large = put_bytes(&store, sample(2, 2 << 20)).await.unwrap();
        let absent = Digest::of(b"absent");
        let found = read_batch(&store, &[large, absent, small, large]).await;
        let sizes: Vec<_> = found
            .into_iter()
            .map(|bytes| bytes.unwrap().as_ref().map(Bytes::len))
            .collect();
        assert_eq!(sizes, [Some(2 << 20), None, Some(100), Some(2 << 20)]);
    }
}
