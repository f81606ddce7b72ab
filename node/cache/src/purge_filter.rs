//! The blob store as clients see it, with purged blobs hidden.
//!
//! Each store rejects purged blobs as well, but only once its node knows of the purge. This filter
//! keeps a gateway from reading a copy from a node that lags behind, and from sending that node a
//! new one.
//!
//! An upload of a purged blob succeeds and stores nothing, since clients fail their build on most
//! errors of an upload (docs/design/retention.md#purges).

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use weir_core::{
    BlobHash, Digest, Error, Keyspace,
    blob::{BlobStore, BlobStream, ByteRange, Copies, Frame, FrameStream, Lease, Put, Verified},
};

use super::settings::ClusterSettings;

pub(super) struct PurgeFilter {
    pub(super) inner: Arc<dyn BlobStore>,
    pub(super) settings: ClusterSettings,
}

impl PurgeFilter {
    fn is_purged(&self, hash: &[u8; 32]) -> bool {
        self.settings
            .with_blob_purges(|purges| purges.contains(hash))
    }

    /// Returns the indices of the purged digests in ascending order.
    fn purged(&self, digests: impl Iterator<Item = Digest>) -> Vec<u32> {
        self.settings.with_blob_purges(|purges| {
            if purges.is_empty() {
                return Vec::new();
            }
            let purged = (0..)
                .zip(digests)
                .filter(|(_, digest)| purges.contains(&digest.hash));
            purged.map(|(index, _)| index).collect()
        })
    }

    /// Awaits a batch read, and replaces the results of purged blobs with [`Error::NotFound`].
    async fn hide_purged<T>(
        &self,
        digests: &[Digest],
        read: impl Future<Output = Vec<Result<T, Error>>>,
    ) -> Vec<Result<T, Error>> {
        let purged = self.purged(digests.iter().copied());
        let mut results = read.await;
        for index in purged.into_iter().map(|index| index as usize) {
            if let Some(result) = results.get_mut(index) {
                *result = Err(Error::NotFound(digests[index]));
            }
        }
        results
    }

    /// Stores the blobs that are not purged, and reports success for the purged ones.
    async fn put_unpurged(&self, blobs: Vec<Verified>, lease: Lease) -> Vec<Result<(), Error>> {
        let purged = self.purged(blobs.iter().map(Verified::digest));
        if purged.is_empty() {
            return self.inner.put_leased(blobs, lease).await;
        }
        let mut results = vec![Ok(()); blobs.len()];
        let (indices, others): (Vec<u32>, Vec<_>) = (0..)
            .zip(blobs)
            .filter(|(index, _)| purged.binary_search(index).is_err())
            .unzip();
        if !others.is_empty() {
            let stored = self.inner.put_leased(others, lease).await;
            for (index, result) in indices.into_iter().zip(stored) {
                results[index as usize] = result;
            }
        }
        results
    }
}

/// Adds the indices in `more` to an ascending list, which stays ascending and free of duplicates.
fn merge(indices: &mut Vec<u32>, more: Vec<u32>) {
    indices.extend(more);
    indices.sort_unstable();
    indices.dedup();
}

#[deny(clippy::missing_trait_methods)]
#[async_trait]
impl BlobStore for PurgeFilter {
    async fn find_missing(&self, digests: &[Digest], lease: Lease) -> Result<Vec<u32>, Error> {
        let purged = self.purged(digests.iter().copied());
        let mut missing = self.inner.find_missing(digests, lease).await?;
        if !purged.is_empty() {
            merge(&mut missing, purged);
        }
        Ok(missing)
    }

    async fn find_copies(&self, digests: &[Digest], lease: Lease) -> Result<Copies, Error> {
        let purged = self.purged(digests.iter().copied());
        let mut copies = self.inner.find_copies(digests, lease).await?;
        if !purged.is_empty() {
            copies.repairable.retain(|index| !purged.contains(index));
            merge(&mut copies.unseen, purged);
        }
        Ok(copies)
    }

    async fn size_of(&self, blob: BlobHash) -> Result<Option<u64>, Error> {
        if self.is_purged(&blob.hash) {
            return Ok(None);
        }
        self.inner.size_of(blob).await
    }

    async fn get(&self, digest: Digest, range: ByteRange) -> Result<BlobStream, Error> {
        if self.is_purged(&digest.hash) {
            return Err(Error::NotFound(digest));
        }
        self.inner.get(digest, range).await
    }

    async fn get_batch(&self, digests: &[Digest]) -> Vec<Result<Bytes, Error>> {
        let read = self.inner.get_batch(digests);
        self.hide_purged(digests, read).await
    }

    async fn get_frames(&self, digest: Digest) -> Result<FrameStream, Error> {
        if self.is_purged(&digest.hash) {
            return Err(Error::NotFound(digest));
        }
        self.inner.get_frames(digest).await
    }

    async fn get_frames_batch(&self, digests: &[Digest]) -> Vec<Result<Vec<Frame>, Error>> {
        let read = self.inner.get_frames_batch(digests);
        self.hide_purged(digests, read).await
    }

    async fn put(&self, digest: Digest) -> Result<Put, Error> {
        if self.is_purged(&digest.hash) {
            return Ok(Put::Present);
        }
        self.inner.put(digest).await
    }

    async fn put_batch(&self, blobs: Vec<Verified>) -> Vec<Result<(), Error>> {
        self.put_unpurged(blobs, Lease::WHOLE).await
    }

    async fn put_leased(&self, blobs: Vec<Verified>, lease: Lease) -> Vec<Result<(), Error>> {
        self.put_unpurged(blobs, lease).await
    }

    fn reaches_every_quorum(&self) -> bool {
        self.inner.reaches_every_quorum()
    }

    async fn check_writable(&self, space: Keyspace) -> Result<(), Error> {
        self.inner.check_writable(space).await
    }
}
