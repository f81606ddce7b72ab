//! A view of the cluster's blobs that falls back to the archive and upstreams on a miss.

use std::{future::ready, ops::Range, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use futures::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use parking_lot::Mutex;
use tokio::time::sleep;
use weir_core::{
    BlobHash, Digest, Error, Keyspace,
    blob::{
        BlobStore, BlobStream, ByteRange, Copies, Frame, FrameStream, Lease, Put, Verified,
        collect, plain_frames,
    },
};

use super::{Source, Transfers, activity::ActiveRead, is_small};
use crate::{closure_builder::is_indeterminate, sources::SourceError};

/// Interval at which a batch that is waiting for a source checks whether other requests need its
/// memory.
const STARVATION_CHECK: Duration = Duration::from_secs(5);

/// A store whose reads fall back to sources, in order. All other calls concern the cluster alone.
/// If no source delivers a blob, the error is the cluster's own. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ReadThrough {
    transfers: Transfers,
    sources: Arc<[Source]>,
    is_client: bool,
    failure: Arc<Mutex<Option<SourceError>>>,
}

impl ReadThrough {
    /// Creates a store for the node's own reads from one source.
    pub(crate) fn new(transfers: Transfers, source: Source) -> Self {
        Self {
            is_client: false,
            ..Self::for_client(transfers, vec![source])
        }
    }

    /// Creates a store for the reads of a client. Background work yields to these reads.
    pub(super) fn for_client(transfers: Transfers, sources: Vec<Source>) -> Self {
        Self {
            transfers,
            sources: sources.into(),
            is_client: true,
            failure: Arc::default(),
        }
    }

    /// Returns the reason why a blob was not found: the source either failed or does not have it.
    pub(crate) fn explain_miss(&self, blob: Digest) -> SourceError {
        let failure = self.failure.lock().clone();
        failure.unwrap_or(SourceError::NotFound(blob))
    }

    fn note(&self, error: SourceError) {
        if matches!(error, SourceError::Failed(_)) {
            *self.failure.lock() = Some(error);
        }
    }

    fn begin(&self) -> Option<ActiveRead> {
        self.is_client.then(|| self.transfers.activity.begin())
    }

    fn admits(&self, source: &Source, blob: Digest) -> bool {
        self.transfers.admit_read(source, blob).is_ok()
    }

    /// Opens a range of a blob at the first source that has it.
    async fn fetch(&self, blob: Digest, range: Range<u64>) -> Option<BlobStream> {
        if is_small(&blob) {
            let bytes = self.fetch_small(&[blob]).await.pop()??;
            let part = bytes.slice(range.start as usize..range.end as usize);
            return Some(stream::iter((!part.is_empty()).then_some(Ok(part))).boxed());
        }
        let reading = self.begin();
        for source in self
            .sources
            .iter()
            .filter(|source| self.admits(source, blob))
        {
            let opened = if range.is_empty() {
                let probed = self.transfers.probe(source, blob).await;
                probed.map(|()| stream::empty().boxed())
            } else {
                self.transfers.read_large(source, blob, range.clone()).await
            };
            match opened {
                // No other source can take over midway: the bytes so far may be wrong.
                Ok(buffers) => {
                    let this = self.clone();
                    let miss = move |error| {
                        let _until_dropped = &reading;
                        this.note(error);
                        Error::NotFound(blob)
                    };
                    return Some(buffers.map_err(miss).boxed());
                }
                Err(error) => self.note(error),
            }
        }
        None
    }

    /// Reads each small blob from the first source that has it.
    async fn fetch_small(&self, blobs: &[Digest]) -> Vec<Option<Bytes>> {
        let _reading = self.begin();
        let mut found = vec![None; blobs.len()];
        for source in self.sources.iter() {
            let wanted = (0..blobs.len())
                .filter(|index| found[*index].is_none() && self.admits(source, blobs[*index]));
            let wanted: Vec<_> = wanted.collect();
            let digests: Vec<_> = wanted.iter().map(|index| blobs[*index]).collect();
            let read = self.transfers.read_small(source, &digests).await;
            for (index, read) in wanted.into_iter().zip(read) {
                found[index] = read.map_err(|error| self.note(error)).ok();
            }
        }
        found
    }

    /// Replaces the misses in the results of a batch with blobs from the sources.
    async fn fill<T: Send>(
        &self,
        blobs: &[Digest],
        results: &mut [Result<T, Error>],
        wrap: fn(Bytes) -> T,
    ) {
        let mut small = Vec::new();
        let mut large = Vec::new();
        for (blob, result) in blobs.iter().zip(results) {
            if result.as_ref().is_err_and(is_miss)
                && self.sources.iter().any(|source| self.admits(source, *blob))
            {
                let list = if is_small(blob) {
                    &mut small
                } else {
                    &mut large
                };
                list.push((*blob, result));
            }
        }
        if small.is_empty() && large.is_empty() {
            return;
        }
        let fill = async {
            let digests: Vec<_> = small.iter().map(|(blob, _)| *blob).collect();
            let fetched = self.fetch_small(&digests).await;
            for ((_, result), bytes) in small.into_iter().zip(fetched) {
                if let Some(bytes) = bytes {
                    *result = Ok(wrap(bytes));
                }
            }
            for (blob, result) in large {
                if let Some(buffers) = self.fetch(blob, 0..blob.size).await {
                    *result = collect(buffers).await.map(wrap);
                }
            }
        };
        tokio::select! {
            biased;
            () = fill => {}
            () = self.starvation(), if self.is_client => {}
        }
    }

    /// Completes when other requests are starved of response memory. A batch holds such memory
    /// while it waits for a source, so a slow source must then be treated as a miss.
    async fn starvation(&self) {
        sleep(STARVATION_CHECK).await;
        while !self.transfers.limits.responses.is_starving() {
            sleep(STARVATION_CHECK).await;
        }
    }

    /// Continues a stream from the sources if the cluster fails midway, as it does when only some
    /// chunks of a blob were evicted.
    fn resuming<T: Send + 'static>(
        &self,
        local: BoxStream<'static, Result<T, Error>>,
        blob: Digest,
        range: Range<u64>,
        len: fn(&T) -> usize,
        wrap: fn(Bytes) -> T,
    ) -> BoxStream<'static, Result<T, Error>> {
        let Range { start, end } = range;
        let parts = stream::unfold(
            Some((self.clone(), local, start)),
            move |state| async move {
                let (this, mut local, offset) = state?;
                let error = match local.next().await? {
                    Ok(item) => {
                        let state = (this, local, offset + len(&item) as u64);
                        return Some((stream::once(ready(Ok(item))).boxed(), Some(state)));
                    }
                    Err(error) => error,
                };
                let rest = if matches!(error, Error::NotFound(_)) || is_indeterminate(&error) {
                    this.fetch(blob, offset..end).await
                } else {
                    None
                };
                let rest = match rest {
                    Some(rest) => rest.map_ok(wrap).boxed(),
                    None => stream::once(ready(Err(error))).boxed(),
                };
                Some((rest, None))
            },
        );
        parts.flatten().boxed()
    }
}

/// Returns `true` if the read should fall back to a source. This includes indeterminate errors:
/// while a node is down, no blob that it may own is certainly absent.
pub(super) fn is_miss(error: &Error) -> bool {
    matches!(error, Error::NotFound(_) | Error::Corrupt(_)) || is_indeterminate(error)
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl BlobStore for ReadThrough {
    async fn get(&self, blob: Digest, range: ByteRange) -> Result<BlobStream, Error> {
        let local = self.transfers.store.get(blob, range).await;
        match local {
            Ok(local) => {
                Ok(
                    self.resuming(local, blob, range.bytes_of(blob)?, Bytes::len, |bytes| {
                        bytes
                    }),
                )
            }
            Err(error) if is_miss(&error) => {
                self.fetch(blob, range.bytes_of(blob)?).await.ok_or(error)
            }
            Err(error) => Err(error),
        }
    }

    async fn get_frames(&self, blob: Digest) -> Result<FrameStream, Error> {
        let whole = 0..blob.size;
        match self.transfers.store.get_frames(blob).await {
            Ok(local) => Ok(self.resuming(local, blob, whole, Frame::plain_len, Frame::Plain)),
            Err(error) if is_miss(&error) => {
                self.fetch(blob, whole).await.map(plain_frames).ok_or(error)
            }
            Err(error) => Err(error),
        }
    }

    async fn get_batch(&self, blobs: &[Digest]) -> Vec<Result<Bytes, Error>> {
        let mut results = self.transfers.store.get_batch(blobs).await;
        self.fill(blobs, &mut results, |bytes| bytes).await;
        results
    }

    async fn get_frames_batch(&self, blobs: &[Digest]) -> Vec<Result<Vec<Frame>, Error>> {
        let mut results = self.transfers.store.get_frames_batch(blobs).await;
        let wrap = |bytes| vec![Frame::Plain(bytes)];
        self.fill(blobs, &mut results, wrap).await;
        results
    }

    async fn find_missing(&self, blobs: &[Digest], lease: Lease) -> Result<Vec<u32>, Error> {
        self.transfers.store.find_missing(blobs, lease).await
    }

    async fn find_copies(&self, blobs: &[Digest], lease: Lease) -> Result<Copies, Error> {
        self.transfers.store.find_copies(blobs, lease).await
    }

    async fn size_of(&self, blob: BlobHash) -> Result<Option<u64>, Error> {
        self.transfers.store.size_of(blob).await
    }

    async fn put(&self, blob: Digest) -> Result<Put, Error> {
        self.transfers.store.put(blob).await
    }

    async fn put_batch(&self, blobs: Vec<Verified>) -> Vec<Result<(), Error>> {
        self.put_leased(blobs, Lease::WHOLE).await
    }

    async fn put_leased(&self, blobs: Vec<Verified>, lease: Lease) -> Vec<Result<(), Error>> {
        self.transfers.store.put_leased(blobs, lease).await
    }

    fn reaches_every_quorum(&self) -> bool {
        self.transfers.store.reaches_every_quorum()
    }

    async fn check_writable(&self, space: Keyspace) -> Result<(), Error> {
        self.transfers.store.check_writable(space).await
    }
}
