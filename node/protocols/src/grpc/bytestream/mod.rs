//! ByteStream service (`google.bytestream.ByteStream`): transfers one blob of any size per call.
//!
//! [`write`] and [`read`] are the calls; [`messages`] reads the messages of an upload, and
//! [`cursor`] checks them.

use std::{
    convert::Infallible,
    sync::Arc,
    task::{Context, Poll},
};

use http::{Request, Response};
use tonic::{Status, body::Body, server::NamedService};
use tower::Service;
use weir_cache::blobs::Blobs;
use weir_listener::{
    config::ApiConfig,
    listen::{admission::Limits, caller::Connection},
};
use weir_proto::bytestream::{
    QueryWriteStatusRequest, QueryWriteStatusResponse, byte_stream_server::SERVICE_NAME,
};

use super::{
    method::{self, FieldLimitCodec, ResponseFuture},
    resource_name,
};

mod cursor;
mod messages;
mod read;
mod write;

/// Maximum size of a message. Clients usually send 1 or 2 MiB of data per message. Some fill gRPC's
/// default limit of 4 MiB with data alone, so this limit adds space for the other fields.
pub(crate) const MAX_MESSAGE_BYTES: usize = (4 << 20) + (16 << 10);

/// The ByteStream service. It is cloned for each call.
#[derive(Clone)]
pub(crate) struct ByteStreamService(pub(crate) Arc<ByteStream>);

/// Dependencies and limits shared by the ByteStream methods.
pub(crate) struct ByteStream {
    blobs: Arc<Blobs>,
    limits: Arc<Limits>,
    drain_bytes: u64,
}

impl ByteStream {
    pub(crate) fn new(blobs: Arc<Blobs>, limits: Arc<Limits>, config: &ApiConfig) -> Self {
        Self {
            blobs,
            limits,
            drain_bytes: config.drain_bytes,
        }
    }

    /// Handles QueryWriteStatus: returns the number of bytes that an upload has committed. For a
    /// compressed upload this is 0 until the blob is stored, and then its uncompressed size. Never
    /// returns NOT_FOUND for a valid name, because clients do not expect it.
    async fn query(
        self: Arc<Self>,
        connection: Connection,
        query: QueryWriteStatusRequest,
    ) -> Result<tonic::Response<QueryWriteStatusResponse>, Status> {
        let name = resource_name::upload(&query.resource_name)?;
        let caller = connection.within(name.scope).hashing_by(name.function);
        let status = self
            .blobs
            .upload_status(&caller, name.digest, &query.resource_name)
            .await?;
        Ok(tonic::Response::new(QueryWriteStatusResponse {
            committed_size: i64::try_from(status.committed_bytes).unwrap_or(i64::MAX),
            complete: status.is_complete,
        }))
    }
}

impl NamedService for ByteStreamService {
    const NAME: &'static str = SERVICE_NAME;
}

impl Service<Request<Body>> for ByteStreamService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> ResponseFuture {
        let service = self.0.clone();
        match method::method_name(&request) {
            "Read" => read::serve(service, request),
            "Write" => write::serve(service, request),
            "QueryWriteStatus" => {
                let codec = FieldLimitCodec::new(8);
                method::unary(codec, MAX_MESSAGE_BYTES, request, |connection, query| {
                    service.query(connection, query)
                })
            }
            _ => method::unknown(&request),
        }
    }
}
