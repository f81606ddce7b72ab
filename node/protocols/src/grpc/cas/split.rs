//! SplitBlob and SpliceBlob: a blob as a list of chunks.
//!
//! Both accept any chunking function. It is only a preference for a split, and a splice verifies
//! the concatenation wherever the client has cut.

use std::sync::Arc;

use tonic::{Response, Status};
use weir_core::Digest;
use weir_listener::listen::caller::Connection;
use weir_proto::reapi::{
    SpliceBlobRequest, SpliceBlobResponse, SplitBlobRequest, SplitBlobResponse, chunking_function,
};
use weir_reapi::digest;

use super::Cas;
use crate::grpc::{admission::with_permit, arguments::digest_function};

/// Maximum number of fields in a SpliceBlob request, nearly all of which are chunks. This is enough
/// for 64 GiB at the announced average chunk size.
pub(super) const MAX_SPLICE_FIELDS: usize = 300_000;

/// Maximum number of fields in a SplitBlob request. The message defines four.
pub(super) const MAX_SPLIT_FIELDS: usize = 64;

/// Encoded size of the largest chunk's entry in a response.
const ENTRY_BYTES: usize = 72;

/// Maximum number of chunks in a response, which covers a blob of about 16 GiB. gRPC clients reject
/// messages over 4 MiB by default.
const MAX_SPLIT_CHUNKS: usize = ((4 << 20) - 1_024) / ENTRY_BYTES;

/// Number of copies of a response that are in memory: the digests, the message and its encoding.
const RESPONSE_COPIES: usize = 3;

impl Cas {
    pub(super) async fn split_blob(
        self: Arc<Self>,
        connection: Connection,
        request: SplitBlobRequest,
    ) -> Result<Response<SplitBlobResponse>, Status> {
        let caller = connection.caller(request.instance_name)?;
        let caller = caller.hashing_by(digest_function(request.digest_function)?);
        let blob = digest::required(request.blob_digest.as_ref(), "blob_digest")?;
        let Some(chunks) = self.splitter.split(&caller, blob, MAX_SPLIT_CHUNKS).await? else {
            return Err(Status::not_found(format!(
                "no chunk list is available for blob {blob}; read it whole"
            )));
        };
        let bytes = chunks.len() * ENTRY_BYTES * RESPONSE_COPIES;
        let share = self.limits.responses.share_of(&caller);
        let permit = share.acquire(bytes as u64).await?;
        Ok(with_permit(split_response(chunks), permit))
    }

    /// Handles SpliceBlob. Never returns ALREADY_EXISTS, which Bazel treats as a failed upload. The
    /// leases of the chunks are renewed even if the blob is already present.
    pub(super) async fn splice_blob(
        self: Arc<Self>,
        connection: Connection,
        request: SpliceBlobRequest,
    ) -> Result<Response<SpliceBlobResponse>, Status> {
        let caller = connection.caller(request.instance_name)?;
        let caller = caller.hashing_by(digest_function(request.digest_function)?);
        let blob = digest::required(request.blob_digest.as_ref(), "blob_digest")?;
        let chunks = request.chunk_digests.into_iter();
        let chunks = chunks.map(|chunk| digest::parse(&chunk));
        let chunks = chunks.collect::<Result<Vec<_>, _>>()?;
        self.splitter.splice(&caller, blob, &chunks).await?;
        Ok(Response::new(SpliceBlobResponse {
            blob_digest: request.blob_digest,
        }))
    }
}

fn split_response(chunks: Vec<Digest>) -> SplitBlobResponse {
    SplitBlobResponse {
        chunk_digests: chunks.into_iter().map(digest::to_wire).collect(),
        chunking_function: chunking_function::Value::FastCdc2020 as i32,
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use weir_replication::chunking::MAX_CHUNK_BYTES;

    use super::*;

    #[test]
    fn the_longest_response_fits_the_message_limit_of_clients() {
        let largest = Digest {
            size: MAX_CHUNK_BYTES,
            ..Digest::of(b"a")
        };
        let bytes = split_response(vec![largest; MAX_SPLIT_CHUNKS]).encoded_len();
        assert!(((4 << 20) - 2_048..4 << 20).contains(&bytes), "{bytes}");
    }
}
