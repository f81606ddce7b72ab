//! CAS service (`build.bazel.remote.execution.v2.ContentAddressableStorage`).

use std::{
    convert::Infallible,
    sync::Arc,
    task::{Context, Poll},
};

use http::{Request, Response};
use tonic::{Status, body::Body, server::NamedService};
use tower::Service;
use weir_cache::{blobs::Blobs, split::Splitter};
use weir_listener::{
    config::ApiConfig,
    listen::{admission::Limits, caller::Connection},
};
use weir_proto::reapi::content_addressable_storage_server::SERVICE_NAME;

use super::{
    admission::with_permit,
    arguments::digest_function,
    find_missing_codec::{FindMissingCodec, FindMissingRequest, FindMissingResponse},
    get_tree,
    method::{self, FieldLimitCodec, ResponseFuture},
};

mod read;
mod split;
mod update;

/// Bytes allowed in a batch request in addition to its blobs, for digests and framing.
const BATCH_OVERHEAD_BYTES: u64 = 4 << 20;

/// Maximum size of a FindMissingBlobs request, enough for about 850,000 digests. Pants sends
/// 180,000 in one request, which exceeds gRPC's default limit of 4 MiB.
const MAX_FIND_MISSING_BYTES: usize = 64 << 20;

/// Maximum number of blobs in one batch. This is enough to fill the largest batch with 300-byte
/// blobs.
const MAX_BATCH_BLOBS: usize = 200_000;

/// The CAS service. It is cloned for each call.
#[derive(Clone)]
pub(crate) struct CasService(pub(crate) Arc<Cas>);

/// Dependencies and limits shared by the CAS methods.
pub(crate) struct Cas {
    blobs: Arc<Blobs>,
    splitter: Splitter,
    limits: Arc<Limits>,
    max_batch_bytes: u64,
    /// `true` if blobs in responses are compressed for clients that accept compression.
    compresses: bool,
}

impl Cas {
    pub(crate) fn new(
        blobs: Arc<Blobs>,
        splitter: Splitter,
        limits: Arc<Limits>,
        config: &ApiConfig,
    ) -> Self {
        Self {
            splitter,
            blobs,
            limits,
            max_batch_bytes: config.max_batch_bytes,
            compresses: config.compression,
        }
    }

    /// Returns the maximum size of a request message across all methods.
    pub(crate) fn message_bytes(&self) -> usize {
        let batch = self.max_batch_bytes.saturating_add(BATCH_OVERHEAD_BYTES);
        usize::try_from(batch)
            .unwrap_or(usize::MAX)
            .max(MAX_FIND_MISSING_BYTES)
    }

    async fn find_missing(
        self: Arc<Self>,
        connection: Connection,
        lookup: FindMissingRequest,
    ) -> Result<tonic::Response<FindMissingResponse>, Status> {
        let caller = connection.caller(lookup.instance)?;
        let caller = caller.hashing_by(digest_function(lookup.function)?);
        let missing = self.blobs.find_missing(&caller, &lookup.digests).await?;
        let response = FindMissingResponse(missing);
        let share = self.limits.responses.share_of(&caller);
        let permit = share.acquire(response.bytes()).await?;
        Ok(with_permit(response, permit))
    }
}

impl NamedService for CasService {
    const NAME: &'static str = SERVICE_NAME;
}

impl Service<Request<Body>> for CasService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> ResponseFuture {
        let cas = self.0.clone();
        let limit = cas.message_bytes();
        match method::method_name(&request) {
            "FindMissingBlobs" => {
                method::unary(FindMissingCodec, limit, request, |connection, lookup| {
                    cas.find_missing(connection, lookup)
                })
            }
            "BatchUpdateBlobs" => {
                let codec = FieldLimitCodec::new(MAX_BATCH_BLOBS);
                method::unary(codec, limit, request, |connection, batch| {
                    cas.batch_update(connection, batch)
                })
            }
            "BatchReadBlobs" => {
                let codec = FieldLimitCodec::new(MAX_BATCH_BLOBS);
                method::unary(codec, limit, request, |connection, batch| {
                    cas.batch_read(connection, batch)
                })
            }
            "SplitBlob" => {
                let codec = FieldLimitCodec::new(split::MAX_SPLIT_FIELDS);
                method::unary(codec, limit, request, |connection, message| {
                    cas.split_blob(connection, message)
                })
            }
            "SpliceBlob" => {
                let codec = FieldLimitCodec::new(split::MAX_SPLICE_FIELDS);
                method::unary(codec, limit, request, |connection, message| {
                    cas.splice_blob(connection, message)
                })
            }
            "GetTree" => get_tree::serve(cas.blobs.clone(), cas.limits.clone(), limit, request),
            _ => method::unknown(&request),
        }
    }
}
