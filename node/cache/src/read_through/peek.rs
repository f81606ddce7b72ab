//! Reads of archived blobs for operators and web pages, which store nothing on the nodes.

use std::{future::ready, sync::Arc};

use bytes::{Buf, Bytes};
use futures::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use weir_core::{Digest, Error, blob::BlobStream};
use weir_reapi::inspect;

use super::{Source, store::is_miss, verify};
use crate::sources::{BlobSource, SourceError};

/// The reason why neither the nodes nor the archive have served a blob.
#[derive(Debug)]
pub enum PeekError {
    /// The nodes' error, if the archive was not asked, or if the nodes may still have the blob.
    Nodes(Error),
    /// The archive's error, if the nodes do not have the blob, or if its stream fails midway.
    Archive(SourceError),
}

impl From<PeekError> for inspect::Error {
    fn from(error: PeekError) -> Self {
        match error {
            PeekError::Nodes(error) => error.into(),
            PeekError::Archive(error) => error.into(),
        }
    }
}

/// The bytes of a blob.
type PeekStream = BoxStream<'static, Result<Bytes, PeekError>>;

/// Completes a read of a whole blob from the nodes with the bytes that only `archive` can serve.
///
/// The read may fail midway, for example at an evicted chunk while one of its owners is down. If the
/// archive's bytes do not match the digest, the stream fails before its last buffer.
pub async fn or_archived(
    on_nodes: Result<BlobStream, Error>,
    archive: Option<Arc<dyn BlobSource>>,
    blob: Digest,
) -> Result<PeekStream, PeekError> {
    let buffers = match on_nodes {
        Ok(buffers) => buffers,
        Err(error) => return resume(error, archive, blob, 0).await,
    };
    let next = move |state: Option<(BlobStream, u64)>| {
        let archive = archive.clone();
        async move {
            let (mut buffers, offset) = state?;
            Some(match buffers.next().await? {
                Ok(buffer) => {
                    let state = (buffers, offset + buffer.len() as u64);
                    (Ok(stream::iter([Ok(buffer)]).boxed()), Some(state))
                }
                Err(error) => (resume(error, archive, blob, offset).await, None),
            })
        }
    };
    Ok(stream::unfold(Some((buffers, 0)), next)
        .try_flatten()
        .boxed())
}

/// Reads a blob from the archive, beginning at the offset at which the nodes have failed.
async fn resume(
    on_nodes: Error,
    archive: Option<Arc<dyn BlobSource>>,
    blob: Digest,
    mut offset: u64,
) -> Result<PeekStream, PeekError> {
    let Some(archive) = archive.filter(|_| is_miss(&on_nodes)) else {
        return Err(PeekError::Nodes(on_nodes));
    };
    let buffers = archive.read(blob).await.map_err(|error| match on_nodes {
        Error::NotFound(_) => PeekError::Archive(error),
        on_nodes => PeekError::Nodes(on_nodes),
    })?;
    // Only the whole blob can be verified, so its beginning is read and dropped.
    let buffers = verify::checked(&Source::archive(archive), blob, buffers);
    let rest = buffers.try_filter_map(move |mut buffer| {
        let skipped = offset.min(buffer.len() as u64);
        offset -= skipped;
        buffer.advance(skipped as usize);
        ready(Ok(Some(buffer).filter(|bytes| !bytes.is_empty())))
    });
    Ok(rest.map_err(PeekError::Archive).boxed())
}
