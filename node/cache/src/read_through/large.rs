//! Transfers of large blobs: into a spool file that readers follow, and from there into the cluster.
//!
//! The file decouples the three parties. Fed from one stream, the slowest reader or owner would set
//! the pace for all, and a late reader could not join. Without space for a file, each reader and
//! each copy gets a stream of its own.

use std::{future::ready, ops::Range, sync::Arc};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio_util::sync::CancellationToken;
use weir_core::{
    Digest,
    blob::{Put, STREAM_BUFFER_BYTES},
    task::spawn,
};
use weir_listener::spool::SpoolFile;

use super::{Source, Transfers, aborted, verify};
use crate::{
    single_flight::wait_for,
    sources::{SourceError, SourceStream},
};

const BUFFER_BYTES: u64 = STREAM_BUFFER_BYTES as u64;

/// Memory needed by one upload, for its replay buffer or its windows of chunks.
const UPLOAD_BYTES: u64 = 8 << 20;

/// Maximum number of spool files for transfers. Each holds a file descriptor.
const MAX_SPOOL_FILES: usize = 256;

/// The state of the transfer of one blob.
pub(super) struct Progress {
    file: Arc<SpoolFile>,
    /// Number of bytes in the file. It reaches the size of the blob only if the hash has matched.
    len: u64,
    /// The failure of the download, or the outcome of the upload.
    outcome: Option<Result<(), SourceError>>,
    /// Priority token of the transfer's [`Source`]. Cancelling it stops the transfer from yielding
    /// to clients.
    yield_token: Option<CancellationToken>,
}

type Transfer = watch::Receiver<Progress>;

/// Returns the maximum number of concurrent downloads. Each needs a flow control window in addition
/// to its buffer.
pub(super) fn max_concurrent_downloads(budget_bytes: u64) -> usize {
    (budget_bytes / (2 * BUFFER_BYTES)).clamp(8, 64) as usize
}

/// Returns the maximum number of concurrent uploads. It leaves half of the budget to the transfers
/// that clients are waiting for.
pub(super) fn max_concurrent_uploads(budget_bytes: u64) -> usize {
    (budget_bytes / 2 / UPLOAD_BYTES).max(1) as usize
}

impl Transfers {
    /// Opens a non-empty range of a blob, once its first bytes have arrived. The end of the range
    /// is withheld until the whole blob is verified.
    pub(super) async fn read_large(
        &self,
        source: &Source,
        blob: Digest,
        range: Range<u64>,
    ) -> Result<SourceStream, SourceError> {
        let Some(mut transfer) = self.join_large(source, blob, true).await? else {
            let mut buffers = slice(self.read_verified(source, blob).await?, range);
            let first = buffers.try_next().await?;
            return Ok(stream::iter(first.map(Ok)).chain(buffers).boxed());
        };
        source.expedite(transfer.borrow().yield_token.as_ref());
        readable(&mut transfer, blob, &range).await?;
        Ok(self.follow(transfer, blob, range))
    }

    pub(super) async fn copy_large(
        &self,
        source: &Source,
        blob: Digest,
    ) -> Result<(), SourceError> {
        let Some(mut transfer) = self.join_large(source, blob, false).await? else {
            return self.upload(blob, self.read_verified(source, blob)).await;
        };
        source.expedite(transfer.borrow().yield_token.as_ref());
        let outcome = wait_for(&mut transfer, |progress| progress.outcome.clone()).await;
        outcome.ok_or_else(aborted)?
    }

    async fn read_verified(
        &self,
        source: &Source,
        blob: Digest,
    ) -> Result<SourceStream, SourceError> {
        Ok(verify::checked(
            source,
            blob,
            self.open(source, blob).await?,
        ))
    }

    /// Joins or starts the transfer of a blob. Returns `None` if the spool is full.
    async fn join_large(
        &self,
        source: &Source,
        blob: Digest,
        for_client: bool,
    ) -> Result<Option<Transfer>, SourceError> {
        let key = source.key(blob);
        if let Some(transfer) = self.large.join(&key) {
            return Ok(Some(transfer));
        }
        let permit = Arc::clone(&self.downloads).acquire_owned().await;
        let permit = permit.map_err(SourceError::failed)?;
        let file = if self.large.len() < MAX_SPOOL_FILES {
            self.spool.create_reserved(blob.size).await.ok()
        } else {
            None
        };
        let Some(file) = file.map(Arc::new) else {
            return Ok(self.large.join(&key));
        };
        let progress = Progress {
            file,
            len: 0,
            outcome: None,
            yield_token: source.yield_token.clone(),
        };
        let (transfer, leader) = self.large.join_or_lead(key, progress);
        if let Some(leader) = leader {
            let this = self.clone();
            let source = source.clone();
            spawn(async move {
                let outcome = this.transfer_large(&source, blob, &leader, permit, for_client);
                let outcome = outcome.await;
                if let Err(error) = &outcome {
                    tracing::debug!(%blob, ?error, "a blob from a source was not stored");
                }
                leader.send_modify(|progress| progress.outcome = Some(outcome));
            });
        }
        Ok(Some(transfer))
    }

    async fn transfer_large(
        &self,
        source: &Source,
        blob: Digest,
        progress: &watch::Sender<Progress>,
        permit: OwnedSemaphorePermit,
        for_client: bool,
    ) -> Result<(), SourceError> {
        let file = Arc::clone(&progress.borrow().file);
        let mut buffers = self.read_verified(source, blob).await?;
        loop {
            // Reserve memory for one buffer at a time, so that a long download does not block
            // batches.
            let _memory = self.reserve(BUFFER_BYTES).await?;
            let Some(buffer) = buffers.try_next().await? else {
                break;
            };
            let len = buffer.len() as u64;
            file.append(buffer).await.map_err(SourceError::failed)?;
            progress.send_modify(|progress| progress.len += len);
        }
        drop(permit);
        if for_client {
            self.activity.quiet().await;
        }
        let spooled = self.follow(progress.subscribe(), blob, 0..blob.size);
        self.upload(blob, ready(Ok(spooled))).await
    }

    /// Stores a blob, unless it is present. `open` runs only once the upload has its memory.
    async fn upload(
        &self,
        blob: Digest,
        open: impl Future<Output = Result<SourceStream, SourceError>>,
    ) -> Result<(), SourceError> {
        let _permit = self.uploads.acquire().await;
        let memory = self.reserve(UPLOAD_BYTES.min(self.budget_bytes / 2));
        let _memory = memory.await?;
        let Put::Upload(mut upload) = self.store.put(blob).await? else {
            return Ok(());
        };
        let mut buffers = open.await?;
        while let Some(buffer) = buffers.try_next().await? {
            upload.write(buffer).await?;
        }
        Ok(upload.commit().await?)
    }

    /// Streams a range of a spool file while it grows.
    fn follow(&self, transfer: Transfer, blob: Digest, range: Range<u64>) -> SourceStream {
        let next = move |(this, mut transfer, mut range): (Self, Transfer, Range<u64>)| async move {
            if range.is_empty() {
                return Ok(None);
            }
            let (file, end) = readable(&mut transfer, blob, &range).await?;
            this.check_not_purged(blob)?;
            let len = (end - range.start).min(BUFFER_BYTES);
            let buffer = file.read(range.start, len as usize).await;
            range.start += len;
            let buffer = buffer.map_err(SourceError::failed)?;
            Ok(Some((buffer, (this, transfer, range))))
        };
        stream::try_unfold((self.clone(), transfer, range), next).boxed()
    }
}

/// Waits until the beginning of a non-empty range can be read. Returns the file, and the offset up
/// to which it can be read.
async fn readable(
    transfer: &mut Transfer,
    blob: Digest,
    range: &Range<u64>,
) -> Result<(Arc<SpoolFile>, u64), SourceError> {
    let read = |progress: &Progress| {
        let end = match &progress.outcome {
            // A failed upload does not concern readers.
            _ if progress.len == blob.size => range.end,
            Some(Err(error)) => return Some(Err(error.clone())),
            _ => progress.len.min(range.end - 1),
        };
        (end > range.start).then(|| Ok((Arc::clone(&progress.file), end)))
    };
    wait_for(transfer, read).await.ok_or_else(aborted)?
}

/// Returns a non-empty range of a verified stream. The last buffer of the range is withheld until
/// the whole stream has ended and is verified.
fn slice(buffers: SourceStream, range: Range<u64>) -> SourceStream {
    let Range { start, end } = range;
    let next = move |(mut buffers, mut offset): (SourceStream, u64)| async move {
        while offset < end {
            let buffer: Bytes = buffers.try_next().await?.ok_or_else(aborted)?;
            let within = |at: u64| at.saturating_sub(offset).min(buffer.len() as u64) as usize;
            let part = buffer.slice(within(start)..within(end));
            offset += buffer.len() as u64;
            if offset >= end {
                while buffers.try_next().await?.is_some() {}
            }
            if !part.is_empty() {
                return Ok(Some((part, (buffers, offset))));
            }
        }
        Ok(None)
    };
    stream::try_unfold((buffers, 0), next).boxed()
}
