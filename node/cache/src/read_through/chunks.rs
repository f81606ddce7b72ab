//! Reads a large blob from a source by fetching only the chunks that are missing from the cluster.
//!
//! The chunk list comes from the source and may be wrong, so the caller still verifies the whole
//! blob.

use std::{collections::HashSet, future::ready, sync::Arc};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use weir_core::{
    Digest,
    blob::{SMALL_BLOB_BYTES, batches_by_size},
};

use super::{Source, Transfers, aborted, is_small};
use crate::sources::{SourceError, SourceStream};

/// Number of 1 MiB batches that are read concurrently. This takes the place of a stream's flow
/// control window.
const BATCHES_AHEAD: usize = 3;

/// A blob is read in chunks only if the cluster already has at least its size divided by this
/// number.
const MIN_SHARE_DIVISOR: u64 = 8;

impl Transfers {
    /// Opens a blob of a source, without verifying it.
    pub(super) async fn open(
        &self,
        source: &Source,
        blob: Digest,
    ) -> Result<SourceStream, SourceError> {
        match self.plan(source, blob).await {
            Some((chunks, absent)) => {
                let chunks = self.read_chunks(source, &chunks, absent);
                Ok(or_whole(chunks, source.clone(), blob))
            }
            None => source.blobs.read(blob).await,
        }
    }

    /// Returns the chunks of a blob and the subset that is missing from the cluster, or `None` if
    /// reading in chunks is not worthwhile.
    async fn plan(&self, source: &Source, blob: Digest) -> Option<(Vec<Digest>, HashSet<Digest>)> {
        self.chunk_above_bytes.filter(|above| blob.size > *above)?;
        let chunks = source.blobs.chunks(blob).await?;
        if !chunks.iter().all(|chunk| chunk.size > 0 && is_small(chunk)) {
            return None;
        }
        let absent = HashSet::from_iter(self.absent(&chunks).await.ok()?);
        let present = chunks.iter().filter(|chunk| !absent.contains(chunk));
        let present: u64 = present.map(|chunk| chunk.size).sum();
        (present >= blob.size / MIN_SHARE_DIVISOR).then_some((chunks, absent))
    }

    fn read_chunks(
        &self,
        source: &Source,
        chunks: &[Digest],
        absent: HashSet<Digest>,
    ) -> SourceStream {
        let batches = batches_by_size(chunks, SMALL_BLOB_BYTES).into_iter();
        let batches: Vec<_> = batches.map(<[Digest]>::to_vec).collect();
        let this = self.clone();
        let source = source.clone();
        let absent = Arc::new(absent);
        let read = move |batch: Vec<Digest>| {
            let this = this.clone();
            let source = source.clone();
            let absent = Arc::clone(&absent);
            async move { stream::iter(this.read_chunk_batch(&source, &batch, &absent).await) }
        };
        stream::iter(batches)
            .map(read)
            .buffered(BATCHES_AHEAD)
            .flatten()
            .boxed()
    }

    /// Reads chunks from the cluster, and falls back to the source for those that the cluster does
    /// not return.
    async fn read_chunk_batch(
        &self,
        source: &Source,
        chunks: &[Digest],
        absent: &HashSet<Digest>,
    ) -> Vec<Result<Bytes, SourceError>> {
        let present: Vec<_> = chunks
            .iter()
            .copied()
            .filter(|digest| !absent.contains(digest))
            .collect();
        let mut read = if present.is_empty() {
            Vec::new().into_iter()
        } else {
            self.store.get_batch(&present).await.into_iter()
        };
        let mut local = |chunk| (!absent.contains(chunk)).then(|| read.next()?.ok())?;
        let local: Vec<_> = chunks.iter().map(&mut local).collect();
        let missing = chunks
            .iter()
            .zip(&local)
            .filter(|(_, bytes)| bytes.is_none());
        let missing: Vec<_> = missing.map(|(chunk, _)| *chunk).collect();
        let mut fetched = if missing.is_empty() {
            Vec::new().into_iter()
        } else {
            source.blobs.read_batch(&missing).await.into_iter()
        };
        let mut next = || fetched.next().ok_or_else(aborted)?;
        local
            .into_iter()
            .map(|bytes| bytes.map_or_else(&mut next, Ok))
            .collect()
    }
}

/// Continues with the whole blob if a chunk cannot be read: the source may have lost it, and still
/// have the blob.
fn or_whole(chunks: SourceStream, source: Source, blob: Digest) -> SourceStream {
    let next = |state: Option<(SourceStream, Source, Digest, u64)>| async move {
        let (mut chunks, source, blob, offset) = state?;
        Some(match chunks.next().await? {
            Ok(chunk) => {
                let offset = offset + chunk.len() as u64;
                (
                    stream::iter([Ok(chunk)]).boxed(),
                    Some((chunks, source, blob, offset)),
                )
            }
            Err(_) => {
                let whole = stream::once(async move { source.blobs.read(blob).await });
                (skip(whole.try_flatten().boxed(), offset), None)
            }
        })
    };
    stream::unfold(Some((chunks, source, blob, 0)), next)
        .flatten()
        .boxed()
}

fn skip(buffers: SourceStream, mut bytes: u64) -> SourceStream {
    let rest = move |buffer: Bytes| {
        let skipped = bytes.min(buffer.len() as u64);
        bytes -= skipped;
        ready(Ok(
            Some(buffer.slice(skipped as usize..)).filter(|rest| !rest.is_empty())
        ))
    };
    buffers.try_filter_map(rest).boxed()
}
