//! The chunking layer's implementation of [`BlobStore`], which decides whether to look for a blob
//! whole or as chunks.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::{BoxFuture, Either, select};
use tokio::time::timeout;
use weir_core::{
    BlobHash, Digest, Error, Keyspace,
    blob::{
        BlobStore, BlobStream, ByteRange, Copies, Frame, FrameStream, Lease, Put, Recency,
        Verified, collect,
    },
};

use super::{Chunked, ListRecord, chunkable, is_chunkable, lists::Access, read::for_blob};

/// Delay after which the less likely form of a blob (whole or chunked) is also tried. A hung owner
/// delays the proof that one form is absent, and must not delay reading the other.
const HEDGE: Duration = Duration::from_millis(100);

type Attempt<'a, T> = BoxFuture<'a, Result<T, Error>>;

/// Returns the first success of two hedged attempts. Fails with [`Error::NotFound`] only if both
/// do.
async fn either<'a, T>(mut likely: Attempt<'a, T>, other: Attempt<'a, T>) -> Result<T, Error> {
    let (first, second) = match timeout(HEDGE, &mut likely).await {
        Ok(first) => (first, other),
        Err(_) => match select(likely, other).await {
            Either::Left(done) | Either::Right(done) => done,
        },
    };
    match first {
        Ok(found) => Ok(found),
        Err(Error::NotFound(_)) => second.await,
        Err(indeterminate) => second.await.or(Err(indeterminate)),
    }
}

impl Chunked {
    /// Opens a blob whether it is stored whole or chunked, trying the more likely form first.
    pub(super) async fn open<'a, T>(
        &self,
        blob: Digest,
        whole: Attempt<'a, T>,
        chunked: Attempt<'a, T>,
    ) -> Result<T, Error> {
        let opened = if self.should_chunk(blob) || self.shared.lists.get(blob).is_some() {
            either(chunked, whole).await
        } else {
            either(whole, chunked).await
        };
        opened.map_err(|error| for_blob(blob, error))
    }

    /// Retries the failed reads of a batch as chunked blobs.
    async fn complete_batch<T: Send>(
        &self,
        digests: &[Digest],
        mut reads: Vec<Result<T, Error>>,
        convert: fn(Bytes) -> T,
    ) -> Vec<Result<T, Error>> {
        for (blob, read) in digests.iter().zip(&mut reads) {
            if read.is_err() && is_chunkable(*blob) {
                let chunked = async { collect(self.get_chunked(*blob, 0..blob.size).await?).await };
                match chunked.await {
                    Err(Error::NotFound(_)) => {}
                    chunked => *read = chunked.map(convert),
                }
            }
        }
        reads
    }

    async fn size_in_record(&self, blob: BlobHash) -> Result<u64, Error> {
        let key = ListRecord::key(blob);

        // Most lookups that reach this point are misses, which `size_of` detects much faster than a
        // read.
        let size = self.inner.size_of(key.into()).await?;
        size.ok_or(Error::NotFound(key))?;
        let record = self.record(blob, Access::Use).await?;
        let size = (!record.is_partial).then_some(record.blob.size);
        size.ok_or(Error::NotFound(key))
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl BlobStore for Chunked {
    async fn find_missing(&self, digests: &[Digest], lease: Lease) -> Result<Vec<u32>, Error> {
        let candidates = chunkable(digests);
        // A demotion must not reach the chunks of a blob, since other blobs may share them.
        if candidates.is_empty() || lease.recency == Recency::Demote {
            return self.inner.find_missing(digests, lease).await;
        }
        Box::pin(self.find_missing_in_both_forms(digests, candidates, lease)).await
    }

    async fn find_copies(&self, digests: &[Digest], lease: Lease) -> Result<Copies, Error> {
        let copies = self.inner.find_copies(digests, lease).await?;
        if copies.unseen.is_empty() {
            Ok(copies)
        } else {
            Box::pin(self.add_chunked_copies(digests, copies, lease)).await
        }
    }

    async fn size_of(&self, blob: BlobHash) -> Result<Option<u64>, Error> {
        let absent = Error::NotFound(blob.with_size(0));
        let whole = async { self.inner.size_of(blob).await?.ok_or(absent) };
        match either(Box::pin(whole), Box::pin(self.size_in_record(blob))).await {
            Err(Error::NotFound(_)) => Ok(None),
            size => size.map(Some),
        }
    }

    async fn get(&self, digest: Digest, range: ByteRange) -> Result<BlobStream, Error> {
        let whole = self.inner.get(digest, range);
        if !is_chunkable(digest) {
            return whole.await;
        }
        let chunked = Box::pin(self.get_chunked(digest, range.bytes_of(digest)?));
        self.open(digest, whole, chunked).await
    }

    async fn get_frames(&self, digest: Digest) -> Result<FrameStream, Error> {
        let whole = self.inner.get_frames(digest);
        if !is_chunkable(digest) {
            return whole.await;
        }
        let chunked = Box::pin(self.get_chunked_frames(digest));
        self.open(digest, whole, chunked).await
    }

    async fn get_batch(&self, digests: &[Digest]) -> Vec<Result<Bytes, Error>> {
        let reads = self.inner.get_batch(digests).await;
        if reads.iter().all(Result::is_ok) {
            reads
        } else {
            Box::pin(self.complete_batch(digests, reads, |bytes| bytes)).await
        }
    }

    async fn get_frames_batch(&self, digests: &[Digest]) -> Vec<Result<Vec<Frame>, Error>> {
        let reads = self.inner.get_frames_batch(digests).await;
        let convert = |bytes| vec![Frame::Plain(bytes)];
        if reads.iter().all(Result::is_ok) {
            reads
        } else {
            Box::pin(self.complete_batch(digests, reads, convert)).await
        }
    }

    async fn put(&self, digest: Digest) -> Result<Put, Error> {
        if self.should_chunk(digest) {
            Box::pin(self.put_large(digest)).await
        } else {
            self.inner.put(digest).await
        }
    }

    async fn put_batch(&self, blobs: Vec<Verified>) -> Vec<Result<(), Error>> {
        self.put_leased(blobs, Lease::WHOLE).await
    }

    async fn put_leased(&self, blobs: Vec<Verified>, lease: Lease) -> Vec<Result<(), Error>> {
        self.inner.put_leased(blobs, lease).await
    }

    fn reaches_every_quorum(&self) -> bool {
        self.inner.reaches_every_quorum()
    }

    async fn check_writable(&self, space: Keyspace) -> Result<(), Error> {
        self.inner.check_writable(space).await
    }
}
