//! A [`BlobStore`] that records the sizes of what goes through it.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use weir_core::{
    BlobHash, Digest, Error, Keyspace,
    blob::{
        BlobStore, BlobStream, ByteRange, ClusterBlobs, Copies, Frame, FrameStream, Lease, Put,
        Verified,
    },
};

use super::blob_sizes::BlobSizes;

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
}

/// These are no `async` functions, so that a call costs no future beside that of the store.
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
        self.sizes.read.observe([digest.size]);
        self.inner.get(digest, range)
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
        self.sizes.read.observe(sizes);
        self.inner.get_batch(digests)
    }

    fn get_frames<'store, 'answer>(
        &'store self,
        digest: Digest,
    ) -> BoxFuture<'answer, Result<FrameStream, Error>>
    where
        'store: 'answer,
    {
        self.sizes.read.observe([digest.size]);
        self.inner.get_frames(digest)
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
        self.sizes.read.observe(sizes);
        self.inner.get_frames_batch(digests)
    }

    fn put<'store, 'answer>(&'store self, digest: Digest) -> BoxFuture<'answer, Result<Put, Error>>
    where
        'store: 'answer,
    {
        self.sizes.written.observe([digest.size]);
        self.inner.put(digest)
    }

    fn put_batch<'store, 'answer>(
        &'store self,
        blobs: Vec<Verified>,
    ) -> BoxFuture<'answer, Vec<Result<(), Error>>>
    where
        'store: 'answer,
    {
        let sizes = blobs.iter().map(|blob| blob.digest().size);
        self.sizes.written.observe(sizes);
        self.inner.put_batch(blobs)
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
