//! Bytes of blobs for operators, who copy refs to other places.

use std::sync::Arc;

use futures::{Stream, StreamExt, TryStreamExt, stream};
use tonic::Status;
use weir_cluster::Digest;
use weir_proto::cluster::ReadBlobsResponse;

use super::{Admin, refs::convert::digest, to_status};

impl Admin {
    /// The bytes of blobs, one after the other. Reading them is no use of them.
    pub(super) fn read_blobs(
        self: &Arc<Self>,
        blobs: Vec<String>,
    ) -> Result<impl Stream<Item = Result<ReadBlobsResponse, Status>> + use<>, Status> {
        let blobs = blobs.iter().map(|key| digest(key));
        let blobs: Result<Vec<Digest>, String> = blobs.collect();
        let blobs = blobs.map_err(Status::invalid_argument)?;
        let admin = Arc::clone(self);
        let read = stream::iter(blobs).then(move |blob| {
            let retention = admin.parts.retention.clone();
            async move {
                let bytes = retention.read(blob).await;
                let bytes = bytes.map_err(to_status)?;
                let bytes = bytes.map_ok(|data| ReadBlobsResponse { data, ends: false });
                let bytes = bytes.map_err(to_status);
                let end = ReadBlobsResponse {
                    ends: true,
                    ..ReadBlobsResponse::default()
                };
                Ok::<_, Status>(bytes.chain(stream::iter([Ok(end)])))
            }
        });
        Ok(read.try_flatten())
    }
}
