//! A [`BlobStore`] that records the bytes that were read from it and stored in it.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::{
    FutureExt, StreamExt, TryFutureExt, TryStreamExt, future::BoxFuture, stream::BoxStream,
};
use weir_core::{
    BlobHash, Digest, Error, Keyspace,
    blob::{
        BlobStore, BlobStream, ByteRange, ClusterBlobs, Copies, Frame, FrameStream, Lease, Put,
        Upload, Verified,
    },
};

use super::blob_sizes::{BlobSizes, SizeHistogram};

/// The cluster's blobs as clients reach them, metered. It wraps [`ClusterBlobs`], so that every
/// layer below it has to handle retention, too.
pub struct MeteredStore {
    inner: Arc<dyn ClusterBlobs>,
    sizes: BlobSizes,
}

impl MeteredStore {
    #[must_use]
    pub fn new(inner: Arc<dyn ClusterBlobs>, sizes: BlobSizes) -> Self {
        Self { inner, sizes }
    }

    /// Counts the bytes that are taken from a stream, when it is dropped.
    fn metered<T: 'static>(
        &self,
        stream: BoxStream<'static, Result<T, Error>>,
        len: fn(&T) -> usize,
    ) -> BoxStream<'static, Result<T, Error>> {
        let mut read = Read(self.sizes.read.clone(), 0);
        stream.inspect_ok(move |piece| read.add(len(piece))).boxed()
    }
}

struct Read(SizeHistogram, u64);

impl Read {
    fn add(&mut self, bytes: usize) {
        self.1 += bytes as u64;
    }
}

impl Drop for Read {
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
        self.inner.commit().await?;
        self.sizes.observe([self.size]);
        Ok(())
    }

    fn record_progress(&mut self, name: &str) -> bool {
        self.inner.record_progress(name)
    }
}

/// These are no `async` functions, so that a lookup costs no future beside that of the store.
#[deny(clippy::missing_trait_methods)]
impl BlobStore for MeteredStore {
    fn find_missing<'store, 'digests, 'answer>(
        &'store self,
        digests: &'digests [Digest],
        lease: Lease,
    ) -> BoxFuture<'answer, Result<Vec<u32>, Error>>
    where
        'store: 'answer,
        'digests: 'answer,
    {
        self.sizes.asked.observe(digests.len() as f64);
        self.inner.find_missing(digests, lease)
    }

    fn size_of<'store, 'answer>(
        &'store self,
        blob: BlobHash,
    ) -> BoxFuture<'answer, Result<Option<u64>, Error>>
    where
        'store: 'answer,
    {
        self.inner.size_of(blob)
    }

    fn get<'store, 'answer>(
        &'store self,
        digest: Digest,
        range: ByteRange,
    ) -> BoxFuture<'answer, Result<BlobStream, Error>>
    where
        'store: 'answer,
    {
        let opened = self.inner.get(digest, range);
        opened
            .map_ok(|stream| self.metered(stream, Bytes::len))
            .boxed()
    }

    fn get_batch<'store, 'digests, 'answer>(
        &'store self,
        digests: &'digests [Digest],
    ) -> BoxFuture<'answer, Vec<Result<Bytes, Error>>>
    where
        'store: 'answer,
        'digests: 'answer,
    {
        let sizes = digests.iter().map(|digest| digest.size);
        let read = self.inner.get_batch(digests);
        read.inspect(|read| observe_ok(&self.sizes.read, sizes, read))
            .boxed()
    }

    fn get_frames<'store, 'answer>(
        &'store self,
        digest: Digest,
    ) -> BoxFuture<'answer, Result<FrameStream, Error>>
    where
        'store: 'answer,
    {
        let opened = self.inner.get_frames(digest);
        opened
            .map_ok(|stream| self.metered(stream, Frame::plain_len))
            .boxed()
    }

    fn get_frames_batch<'store, 'digests, 'answer>(
        &'store self,
        digests: &'digests [Digest],
    ) -> BoxFuture<'answer, Vec<Result<Vec<Frame>, Error>>>
    where
        'store: 'answer,
        'digests: 'answer,
    {
        let sizes = digests.iter().map(|digest| digest.size);
        let read = self.inner.get_frames_batch(digests);
        read.inspect(|read| observe_ok(&self.sizes.read, sizes, read))
            .boxed()
    }

    fn put<'store, 'answer>(&'store self, digest: Digest) -> BoxFuture<'answer, Result<Put, Error>>
    where
        'store: 'answer,
    {
        let (sizes, size) = (self.sizes.written.clone(), digest.size);
        let metered = move |put| match put {
            Put::Upload(inner) => Put::Upload(Box::new(MeteredUpload { inner, sizes, size })),
            Put::Present => Put::Present,
        };
        self.inner.put(digest).map_ok(metered).boxed()
    }

    fn put_batch<'store, 'answer>(
        &'store self,
        blobs: Vec<Verified>,
    ) -> BoxFuture<'answer, Vec<Result<(), Error>>>
    where
        'store: 'answer,
    {
        self.put_leased(blobs, Lease::WHOLE)
    }

    fn put_leased<'store, 'answer>(
        &'store self,
        blobs: Vec<Verified>,
        lease: Lease,
    ) -> BoxFuture<'answer, Vec<Result<(), Error>>>
    where
        'store: 'answer,
    {
        let sizes: Vec<_> = blobs.iter().map(|blob| blob.digest().size).collect();
        let stored = self.inner.put_leased(blobs, lease);
        stored
            .inspect(|stored| observe_ok(&self.sizes.written, sizes, stored))
            .boxed()
    }

    fn find_copies<'store, 'digests, 'answer>(
        &'store self,
        digests: &'digests [Digest],
        lease: Lease,
    ) -> BoxFuture<'answer, Result<Copies, Error>>
    where
        'store: 'answer,
        'digests: 'answer,
    {
        self.sizes.asked.observe(digests.len() as f64);
        self.inner.find_copies(digests, lease)
    }

    fn reaches_every_quorum(&self) -> bool {
        self.inner.reaches_every_quorum()
    }

    fn check_writable<'store, 'answer>(
        &'store self,
        space: Keyspace,
    ) -> BoxFuture<'answer, Result<(), Error>>
    where
        'store: 'answer,
    {
        self.inner.check_writable(space)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use weir_core::{
        NodeId,
        testing::{MemoryStore, conformance},
    };
    use weir_replication::{gateway::Replicated, testing::FaultyPeers};
    use weir_state::{
        Settings,
        consensus::Consensus,
        placement::view,
        testing::{MemoryConsensus, member},
    };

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
