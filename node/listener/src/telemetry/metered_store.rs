//! A [`BlobStore`] that records the bytes that were read from it and stored in it.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream::BoxStream};
use weir_core::{
    BlobHash, Digest, Error, Keyspace,
    blob::{
        BlobStore, BlobStream, ByteRange, ClusterBlobs, Copies, Frame, FrameStream, Lease, Put,
        Upload, Verified,
    },
};

use super::blob_sizes::{BlobSizes, SizeHistogram};

/// The cluster's blob store as clients use it, with metrics. It wraps [`ClusterBlobs`] rather than
/// any store, so that every layer below it has to handle retention too.
pub struct MeteredStore {
    inner: Arc<dyn ClusterBlobs>,
    sizes: BlobSizes,
}

impl MeteredStore {
    #[must_use]
    pub fn new(inner: Arc<dyn ClusterBlobs>, sizes: BlobSizes) -> Self {
        Self { inner, sizes }
    }

    /// Wraps a stream so that the number of bytes read from it is recorded when it is dropped.
    fn metered<T: 'static>(
        &self,
        stream: BoxStream<'static, Result<T, Error>>,
        len: fn(&T) -> usize,
    ) -> BoxStream<'static, Result<T, Error>> {
        let mut read = ReadCounter(self.sizes.read.clone(), 0);
        stream.inspect_ok(move |piece| read.add(len(piece))).boxed()
    }

    async fn store_batch(&self, blobs: Vec<Verified>, lease: Lease) -> Vec<Result<(), Error>> {
        let sizes: Vec<_> = blobs.iter().map(|blob| blob.digest().size).collect();
        let stored = self.inner.put_leased(blobs, lease).await;
        observe_ok(&self.sizes.written, sizes, &stored);
        stored
    }
}

struct ReadCounter(SizeHistogram, u64);

impl ReadCounter {
    fn add(&mut self, bytes: usize) {
        self.1 += bytes as u64;
    }
}

impl Drop for ReadCounter {
    fn drop(&mut self) {
        self.0.observe([self.1]);
    }
}

fn observe_ok<T>(
    histogram: &SizeHistogram,
    sizes: impl IntoIterator<Item = u64>,
    outcomes: &[Result<T, Error>],
) {
    let all = sizes.into_iter().zip(outcomes);
    histogram.observe(all.filter_map(|(size, outcome)| outcome.is_ok().then_some(size)));
}

struct MeteredUpload {
    inner: Box<dyn Upload>,
    sizes: SizeHistogram,
    size: u64,
}

#[async_trait]
impl Upload for MeteredUpload {
    async fn write(&mut self, buffer: Bytes) -> Result<(), Error> {
        self.inner.write(buffer).await
    }

    async fn commit(self: Box<Self>) -> Result<(), Error> {
        self.commit_with_new_chunks().await.map(drop)
    }

    async fn commit_with_new_chunks(self: Box<Self>) -> Result<Option<Vec<Digest>>, Error> {
        let chunks = self.inner.commit_with_new_chunks().await?;
        self.sizes.observe([self.size]);
        Ok(chunks)
    }

    fn record_progress(&mut self, name: &str) -> bool {
        self.inner.record_progress(name)
    }
}

#[deny(clippy::missing_trait_methods)]
#[async_trait]
impl BlobStore for MeteredStore {
    async fn find_missing(&self, digests: &[Digest], lease: Lease) -> Result<Vec<u32>, Error> {
        self.sizes
            .find_missing_digests
            .observe(digests.len() as f64);
        self.inner.find_missing(digests, lease).await
    }

    async fn size_of(&self, blob: BlobHash) -> Result<Option<u64>, Error> {
        self.inner.size_of(blob).await
    }

    async fn get(&self, digest: Digest, range: ByteRange) -> Result<BlobStream, Error> {
        let stream = self.inner.get(digest, range).await?;
        Ok(self.metered(stream, Bytes::len))
    }

    async fn get_batch(&self, digests: &[Digest]) -> Vec<Result<Bytes, Error>> {
        let read = self.inner.get_batch(digests).await;
        observe_ok(
            &self.sizes.read,
            digests.iter().map(|digest| digest.size),
            &read,
        );
        read
    }

    async fn get_frames(&self, digest: Digest) -> Result<FrameStream, Error> {
        let stream = self.inner.get_frames(digest).await?;
        Ok(self.metered(stream, Frame::plain_len))
    }

    async fn get_frames_batch(&self, digests: &[Digest]) -> Vec<Result<Vec<Frame>, Error>> {
        let read = self.inner.get_frames_batch(digests).await;
        observe_ok(
            &self.sizes.read,
            digests.iter().map(|digest| digest.size),
            &read,
        );
        read
    }

    async fn put(&self, digest: Digest) -> Result<Put, Error> {
        Ok(match self.inner.put(digest).await? {
            Put::Upload(inner) => {
                let sizes = self.sizes.written.clone();
                let size = digest.size;
                Put::Upload(Box::new(MeteredUpload { inner, sizes, size }))
            }
            Put::Present => Put::Present,
        })
    }

    async fn put_batch(&self, blobs: Vec<Verified>) -> Vec<Result<(), Error>> {
        self.store_batch(blobs, Lease::WHOLE).await
    }

    async fn put_leased(&self, blobs: Vec<Verified>, lease: Lease) -> Vec<Result<(), Error>> {
        self.store_batch(blobs, lease).await
    }

    async fn find_copies(&self, digests: &[Digest], lease: Lease) -> Result<Copies, Error> {
        self.sizes
            .find_missing_digests
            .observe(digests.len() as f64);
        self.inner.find_copies(digests, lease).await
    }

    fn reaches_every_quorum(&self) -> bool {
        self.inner.reaches_every_quorum()
    }

    async fn check_writable(&self, space: Keyspace) -> Result<(), Error> {
        self.inner.check_writable(space).await
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use weir_core::{
        NodeId,
        testing::{MemoryStore, conformance},
    };
    use weir_metadata::{
        Settings,
        consensus::Consensus,
        placement::view,
        testing::{MemoryConsensus, member},
    };
    use weir_replication::{gateway::Replicated, testing::FaultyPeers};

    use super::*;

    #[tokio::test]
    async fn a_metered_store_is_a_store() {
        let me = NodeId(1);
        let members = [(me, member(1))].into_iter().collect();
        let consensus = MemoryConsensus::founded(Settings::default(), members).unwrap();
        let view = view::watch(me, consensus.state());
        let peers = Arc::new(FaultyPeers::new(&BTreeMap::new(), &view));
        let blobs = Replicated::new(me, Arc::new(MemoryStore::new()), peers, view);
        conformance::check(&MeteredStore::new(Arc::new(blobs), BlobSizes::default())).await;
    }
}
