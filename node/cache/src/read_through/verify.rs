//! Verification of the bytes that a source sends.

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use weir_core::{
    Digest,
    blob::{Stage, Verified},
    task::spawn_blocking,
};

use super::{Source, aborted};
use crate::{
    batches::INLINE_HASH_BYTES,
    sources::{SourceError, SourceStream},
};

/// Reads small blobs from a source and verifies them. Returns one result per digest.
pub(super) async fn read_batch(
    source: &Source,
    blobs: Vec<Digest>,
) -> Vec<Result<Verified, SourceError>> {
    let mut read = source.blobs.read_batch(&blobs).await.into_iter();
    let source = source.clone();
    let count = blobs.len();
    let bytes = blobs.iter().map(|blob| blob.size).sum();
    let check = move || {
        let read: Vec<_> = blobs
            .iter()
            .map(|_| read.next().ok_or_else(aborted)?)
            .collect();
        let found = blobs.iter().zip(&read);
        let found = found.filter_map(|(blob, bytes)| Some(Ok((*blob, bytes.clone().ok()?))));
        let mut checked = Verified::check_all(found.collect()).into_iter();
        let result = |(blob, read): (_, Result<_, _>)| {
            let checked = read.and_then(|_| checked.next().ok_or_else(aborted))?;
            checked.map_err(|_| mismatch(&source, blob))
        };
        blobs.into_iter().zip(read).map(result).collect()
    };
    let checked = hash(bytes, check).await;
    checked.unwrap_or_else(|error| vec![Err(error); count])
}

/// Wraps a blob's stream so that the last buffer is delivered only if the hash matches.
pub(super) fn checked(source: &Source, blob: Digest, buffers: SourceStream) -> SourceStream {
    let verifier = Verifier {
        source: source.clone(),
        blob,
        buffers,
        stage: Stage::new(blob),
    };
    let next = |verifier: Option<Verifier>| async {
        match verifier {
            Some(verifier) => verifier.next().await.map(Some),
            None => Ok(None),
        }
    };
    stream::try_unfold(Some(verifier), next).boxed()
}

struct Verifier {
    source: Source,
    blob: Digest,
    buffers: SourceStream,
    stage: Stage,
}

impl Verifier {
    /// Returns the next buffer, and the verifier unless that buffer was the last.
    async fn next(self) -> Result<(Bytes, Option<Self>), SourceError> {
        let Self {
            source,
            blob,
            mut buffers,
            mut stage,
        } = self;
        let buffer = buffers.try_next().await?;
        let buffer = buffer.ok_or_else(|| mismatch(&source, blob))?;
        let input = buffer.clone();
        let update = move || stage.update(&input).map(|()| stage);
        let stage = hash(buffer.len() as u64, update).await?;
        let stage = stage.map_err(|_| mismatch(&source, blob))?;
        if stage.received() < blob.size {
            let verifier = Self {
                source,
                blob,
                buffers,
                stage,
            };
            return Ok((buffer, Some(verifier)));
        }
        stage.finish().map_err(|_| mismatch(&source, blob))?;
        // Read to the end so that the call finishes normally, because servers limit the rate of
        // cancelled streams.
        let _ = buffers.next().await;
        Ok((buffer, None))
    }
}

/// Runs hashing work on `bytes` bytes of input, on a blocking thread unless the input is small.
async fn hash<T: Send + 'static>(
    bytes: u64,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, SourceError> {
    if bytes <= INLINE_HASH_BYTES {
        Ok(work())
    } else {
        spawn_blocking(work).await.map_err(SourceError::failed)
    }
}

fn mismatch(source: &Source, blob: Digest) -> SourceError {
    source.blobs.report_mismatch(blob);
    SourceError::Failed(format!("the bytes of blob {blob} do not match its digest"))
}
