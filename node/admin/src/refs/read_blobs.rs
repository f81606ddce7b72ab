//! Streams the content of blobs to operators, who use it to copy refs elsewhere.
//!
//! Small blobs and chunks are read in batches, and sent as they are stored. The receiver verifies
//! them. Whatever a batch does not return is read like any other blob, or from the archive.

use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream::BoxStream};
use tonic::Status;
use weir_cache::{
    read_through::{PeekError, or_archived},
    sources::{BlobSource, SourceError},
};
use weir_core::{
    Digest, Error,
    blob::{Frame, SMALL_BLOB_BYTES, batches_by_size},
    blocking,
};
use weir_metadata::refs::rows::digest;
use weir_proto::cluster::{ReadBlobsRequest, ReadBlobsResponse};

use crate::{
    progress::{UpdateSender, Updates, run_while_connected},
    refs::Refs,
    to_status,
};

const ZSTD_LEVEL: i32 = 1;

/// Maximum size of the blobs that are read together.
const BATCH_BYTES: u64 = 2 << 20;

/// Maximum number of messages that wait for the caller. Each has up to 1 MiB.
const QUEUED_MESSAGES: usize = 8;

/// One ReadBlobs call.
struct Call {
    job: Arc<Refs>,
    accepts_zstd: bool,
    sender: UpdateSender<ReadBlobsResponse>,
}

impl Refs {
    /// Streams the content of blobs, one after the other. Reading does not count as a use of them.
    pub(crate) fn read_blobs(
        self: &Arc<Self>,
        request: &ReadBlobsRequest,
    ) -> Result<Updates<ReadBlobsResponse>, Status> {
        let blobs = request.blobs.iter().map(|key| digest(key));
        let blobs: Result<Vec<Digest>, String> = blobs.collect();
        let blobs = blobs.map_err(Status::invalid_argument)?;
        let job = Arc::clone(self);
        let accepts_zstd = request.accepts_zstd;
        Ok(run_while_connected(QUEUED_MESSAGES, |sender| async move {
            let call = Call {
                job,
                accepts_zstd,
                sender,
            };
            for batch in batches_by_size(&blobs, BATCH_BYTES) {
                for (blob, stored) in batch.iter().zip(call.read_stored(batch).await?) {
                    match stored {
                        Some(frames) => call.send(frames, true).await,
                        None => call.send_in_parts(*blob).await?,
                    }
                }
            }
            Ok(())
        }))
    }

    /// Opens a blob on the nodes, or else in the archive.
    pub(super) async fn read_blob(
        &self,
        blob: Digest,
    ) -> Result<BoxStream<'static, Result<Bytes, Status>>, Status> {
        let state = self.cluster.consensus.state().borrow().clone();
        let may_be_archived = state.archive.is_some() && !state.blob_purges.contains(&blob.hash);
        let archive: Arc<dyn BlobSource> = self.archive.reader.clone();
        let on_nodes = self.retention.read(blob).await;
        let bytes = or_archived(on_nodes, may_be_archived.then_some(archive), blob).await;
        Ok(bytes.map_err(status_of)?.map_err(status_of).boxed())
    }
}

impl Call {
    /// Returns the frames of each blob that is small, and that its nearest owner has.
    async fn read_stored(&self, blobs: &[Digest]) -> Result<Vec<Option<Vec<Frame>>>, Status> {
        let mut small = blobs.to_vec();
        small.retain(|blob| self.accepts_zstd && blob.size <= SMALL_BLOB_BYTES);
        let read = self.job.retention.read_frames_batch(&small).await;
        let read = Vec::from_iter(blobs.iter().map(|blob| read.get(blob).cloned()));
        let compress = || {
            read.into_iter()
                .map(|frames| frames.map(compressed))
                .collect()
        };
        blocking::compute(compress).await.map_err(internal)
    }

    async fn send_in_parts(&self, blob: Digest) -> Result<(), Status> {
        let mut sent = self.send_chunks(blob).await?;
        if sent < blob.size {
            let mut buffers = self.job.read_blob(blob).await?;
            while let Some(mut buffer) = buffers.try_next().await? {
                sent -= buffer
                    .split_to(sent.min(buffer.len() as u64) as usize)
                    .len() as u64;
                let mut frames = vec![Frame::Plain(buffer)];
                let accepts_zstd = self.accepts_zstd;
                if accepts_zstd {
                    let compress = blocking::compute(|| compressed(frames));
                    frames = compress.await.map_err(internal)?;
                }
                self.send(frames, false).await;
            }
        }
        self.send(Vec::new(), true).await;
        Ok(())
    }

    /// Sends the chunks of a blob up to the first that a batch does not return. Returns the number
    /// of the blob's bytes that were sent.
    async fn send_chunks(&self, blob: Digest) -> Result<u64, Status> {
        let state = self.job.cluster.consensus.state().borrow().clone();
        let mut sent = 0;
        if blob.size <= SMALL_BLOB_BYTES || state.blob_purges.contains(&blob.hash) {
            return Ok(sent);
        }
        let lists = self.job.retention.stored_as(&[blob]).await.ok();
        let list = lists.and_then(|mut lists| lists.remove(&blob));
        let chunks = list.as_deref().map_or(&[][..], |list| list.chunks());
        for batch in batches_by_size(chunks, BATCH_BYTES) {
            for (chunk, stored) in batch.iter().zip(self.read_stored(batch).await?) {
                let Some(frames) = stored else {
                    return Ok(sent);
                };
                self.send(frames, false).await;
                sent += chunk.size;
            }
        }
        Ok(sent)
    }

    /// Sends a message for each frame. If the blob `ends` with them, the last message says so.
    async fn send(&self, frames: Vec<Frame>, ends: bool) {
        let mut messages = Vec::from_iter(frames.into_iter().map(message));
        if ends {
            let last = messages.pop().unwrap_or_default();
            messages.push(ReadBlobsResponse { ends, ..last });
        }
        for message in messages {
            self.sender.send(message).await;
        }
    }
}

/// Compresses the frames that are not compressed yet.
fn compressed(frames: Vec<Frame>) -> Vec<Frame> {
    let compress = |frame| match frame {
        Frame::Plain(data) => Frame::compress_all(&data, ZSTD_LEVEL),
        compressed @ Frame::Zstd { .. } => vec![compressed],
    };
    frames.into_iter().flat_map(compress).collect()
}

fn message(frame: Frame) -> ReadBlobsResponse {
    let (data, uncompressed_bytes) = match frame {
        Frame::Plain(bytes) => (bytes, 0),
        Frame::Zstd { bytes, len } => (bytes, len),
    };
    ReadBlobsResponse {
        data,
        ends: false,
        uncompressed_bytes,
    }
}

fn internal(error: impl ToString) -> Status {
    Status::internal(error.to_string())
}

fn status_of(error: PeekError) -> Status {
    match error {
        PeekError::Nodes(error) => to_status(error),
        PeekError::Archive(SourceError::NotFound(blob)) => to_status(Error::NotFound(blob)),
        PeekError::Archive(SourceError::Failed(cause)) => {
            Status::unavailable(format!("the archive: {cause}"))
        }
    }
}
