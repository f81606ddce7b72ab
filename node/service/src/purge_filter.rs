//! The blob store as clients see it: without the blobs that are purged.
//!
//! Each store rejects them as well, but only once its node knows of the purge. This filter keeps a
//! gateway from reading the copy of a node that lags behind, and from sending it a new one.
//!
//! An upload of a purged blob succeeds and stores nothing, since clients fail their build on most
//! errors of an upload (docs/adr/0022).
//!
//! The methods are written without `async_trait`, so that they can return the inner store's future:
//! a request that names no purged blob costs no further allocation.

use std::{future::ready, sync::Arc};

use bytes::Bytes;
use futures::{FutureExt, TryFutureExt, future::BoxFuture};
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

    /// Ascending indices of the purged digests.
    fn purged(&self, digests: impl Iterator<Item = Digest>) -> Vec<u32> {
        self.settings.with_blob_purges(|purges| {
            if purges.is_empty() {
                return Vec::new();
            }
            let purged = (0..)
                .zip(digests)
                .filter(|(_, it)| purges.contains(&it.hash));
            purged.map(|(index, _)| index).collect()
        })
    }

    /// Replaces the purged blobs in the results of a batch read by [`Error::NotFound`].
    fn hide_purged<'f, T: 'f>(
        &self,
        digests: &'f [Digest],
        answers: BoxFuture<'f, Vec<Result<T, Error>>>,
    ) -> BoxFuture<'f, Vec<Result<T, Error>>> {
        let purged = self.purged(digests.iter().copied());
        if purged.is_empty() {
            return answers;
        }
        let without_purged = move |mut answers: Vec<_>| {
            for index in purged.into_iter().map(|index| index as usize) {
                if let Some(response) = answers.get_mut(index) {
                    *response = Err(Error::NotFound(digests[index]));
                }
            }
            answers
        };
        answers.map(without_purged).boxed()
    }
}

fn union(mut indices: Vec<u32>, more: Vec<u32>) -> Vec<u32> {
    indices.extend(more);
    indices.sort_unstable();
    indices.dedup();
    indices
}

impl BlobStore for PurgeFilter {
    fn find_missing<'s, 'd, 'f>(
        &'s self,
        digests: &'d [Digest],
        lease: Lease,
    ) -> BoxFuture<'f, Result<Vec<u32>, Error>>
    where
        's: 'f,
        'd: 'f,
    {
        let purged = self.purged(digests.iter().copied());
        let missing = self.inner.find_missing(digests, lease);
        match purged.is_empty() {
            true => missing,
            false => missing.map_ok(|missing| union(missing, purged)).boxed(),
        }
    }

    fn find_copies<'s, 'd, 'f>(
        &'s self,
        digests: &'d [Digest],
        lease: Lease,
    ) -> BoxFuture<'f, Result<Copies, Error>>
    where
        's: 'f,
        'd: 'f,
    {
        let purged = self.purged(digests.iter().copied());
        let copies = self.inner.find_copies(digests, lease);
        if purged.is_empty() {
            return copies;
        }
        let without_purged = |mut copies: Copies| {
            copies.repairable.retain(|index| !purged.contains(index));
            copies.unseen = union(copies.unseen, purged);
            copies
        };
        copies.map_ok(without_purged).boxed()
    }

    fn size_of<'s, 'f>(&'s self, blob: BlobHash) -> BoxFuture<'f, Result<Option<u64>, Error>>
    where
        's: 'f,
    {
        match self.is_purged(&blob.hash) {
            true => ready(Ok(None)).boxed(),
            false => self.inner.size_of(blob),
        }
    }

    fn get<'s, 'f>(
        &'s self,
        digest: Digest,
        range: ByteRange,
    ) -> BoxFuture<'f, Result<BlobStream, Error>>
    where
        's: 'f,
    {
        match self.is_purged(&digest.hash) {
            true => ready(Err(Error::NotFound(digest))).boxed(),
            false => self.inner.get(digest, range),
        }
    }

    fn get_batch<'s, 'd, 'f>(
        &'s self,
        digests: &'d [Digest],
    ) -> BoxFuture<'f, Vec<Result<Bytes, Error>>>
    where
        's: 'f,
        'd: 'f,
    {
        self.hide_purged(digests, self.inner.get_batch(digests))
    }

    fn get_frames<'s, 'f>(&'s self, digest: Digest) -> BoxFuture<'f, Result<FrameStream, Error>>
    where
        's: 'f,
    {
        match self.is_purged(&digest.hash) {
            true => ready(Err(Error::NotFound(digest))).boxed(),
            false => self.inner.get_frames(digest),
        }
    }

    fn get_frames_batch<'s, 'd, 'f>(
        &'s self,
        digests: &'d [Digest],
    ) -> BoxFuture<'f, Vec<Result<Vec<Frame>, Error>>>
    where
        's: 'f,
        'd: 'f,
    {
        self.hide_purged(digests, self.inner.get_frames_batch(digests))
    }

    fn put<'s, 'f>(&'s self, digest: Digest) -> BoxFuture<'f, Result<Put, Error>>
    where
        's: 'f,
    {
        match self.is_purged(&digest.hash) {
            true => ready(Ok(Put::Present)).boxed(),
            false => self.inner.put(digest),
        }
    }

    fn put_batch<'s, 'f>(&'s self, blobs: Vec<Verified>) -> BoxFuture<'f, Vec<Result<(), Error>>>
    where
        's: 'f,
    {
        self.put_leased(blobs, Lease::WHOLE)
    }

    fn put_leased<'s, 'f>(
        &'s self,
        blobs: Vec<Verified>,
        lease: Lease,
    ) -> BoxFuture<'f, Vec<Result<(), Error>>>
    where
        's: 'f,
    {
        let purged = self.purged(blobs.iter().map(Verified::digest));
        if purged.is_empty() {
            return self.inner.put_leased(blobs, lease);
        }
        Box::pin(async move {
            let mut responses = vec![Ok(()); blobs.len()];
            let others = (0..).zip(blobs);
            let others = others.filter(|(index, _)| purged.binary_search(index).is_err());
            let (indices, others): (Vec<u32>, Vec<_>) = others.unzip();
            if !others.is_empty() {
                for (index, answer) in indices
                    .into_iter()
                    .zip(self.inner.put_leased(others, lease).await)
                {
                    responses[index as usize] = answer;
                }
            }
            responses
        })
    }

    fn reaches_every_quorum(&self) -> bool {
        self.inner.reaches_every_quorum()
    }

    fn check_writable<'s, 'f>(&'s self, space: Keyspace) -> BoxFuture<'f, Result<(), Error>>
    where
        's: 'f,
    {
        self.inner.check_writable(space)
    }
}
