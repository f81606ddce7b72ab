//! Streams the content of blobs to operators, who use it to copy refs elsewhere.

use std::sync::Arc;

use bytes::Bytes;
use futures::{
    Stream, StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use tonic::Status;
use weir_core::{Digest, Error, blob::Frame, task::spawn_blocking};
use weir_proto::cluster::{ReadBlobsRequest, ReadBlobsResponse};
use weir_service::{
    read_through::{PeekError, or_archived},
    sources::{BlobSource, SourceError},
};
use weir_state::refs::rows::digest;

use crate::{refs::Refs, to_status};

const ZSTD_LEVEL: i32 = 1;

/// Converts a part of a blob into response messages, compressing it if requested.
async fn messages(data: Bytes, compresses: bool) -> Result<Vec<ReadBlobsResponse>, Status> {
    let frames = match compresses {
        true => {
            let frames = spawn_blocking(move || Frame::compress_all(&data, ZSTD_LEVEL)).await;
            frames.map_err(|error| Status::internal(error.to_string()))?
        }
        false => vec![Frame::Plain(data)],
    };
    let message = |frame| {
        let (data, uncompressed_bytes) = match frame {
            Frame::Plain(bytes) => (bytes, 0),
            Frame::Zstd { bytes, len } => (bytes, len),
        };
        ReadBlobsResponse {
            data,
            ends: false,
            uncompressed_bytes,
        }
    };
    Ok(frames.into_iter().map(message).collect())
}

impl Refs {
    /// Streams the content of blobs, one after the other. Reading does not count as a use of them.
    pub(crate) fn read_blobs(
        self: &Arc<Self>,
        request: &ReadBlobsRequest,
    ) -> Result<impl Stream<Item = Result<ReadBlobsResponse, Status>> + use<>, Status> {
        let blobs = request.blobs.iter().map(|key| digest(key));
        let blobs: Result<Vec<Digest>, String> = blobs.collect();
        let blobs = blobs.map_err(Status::invalid_argument)?;
        let (job, compresses) = (Arc::clone(self), request.accepts_zstd);
        let read = stream::iter(blobs).then(move |blob| {
            let job = Arc::clone(&job);
            async move {
                let bytes = job.read_blob(blob).await?;
                let bytes = bytes.and_then(move |data| messages(data, compresses));
                let bytes = bytes.map_ok(|it| stream::iter(it).map(Ok)).try_flatten();
                let end = ReadBlobsResponse {
                    ends: true,
                    ..ReadBlobsResponse::default()
                };
                Ok::<_, Status>(bytes.chain(stream::iter([Ok(end)])))
            }
        });
        Ok(read.try_flatten())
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

fn status_of(error: PeekError) -> Status {
    match error {
        PeekError::Nodes(error) => to_status(error),
        PeekError::Archive(SourceError::NotFound(blob)) => to_status(Error::NotFound(blob)),
        PeekError::Archive(SourceError::Failed(cause)) => {
            Status::unavailable(format!("the archive: {cause}"))
        }
    }
}
