//! ByteStream.Write: receives the upload of one blob.
//!
//! `committed_size` is the number of bytes that the client has to send: the size of the blob, or
//! its compressed size for a compressed upload. If a compressed upload is skipped because the blob
//! is already present, the compressed size is unknown and `committed_size` is -1.

use std::{mem::take, sync::Arc};

use http::Request;
use tonic::{Status, Streaming, body::Body, server::Grpc};
use weir_listener::listen::{caller::Connection, request_end::DiscardBytes};
use weir_proto::{
    bytestream::{WriteRequest, WriteResponse},
    codec::ReservingCodec,
};

use super::{
    ByteStream,
    cursor::Cursor,
    messages::{Head, Messages},
};
use crate::grpc::{
    arguments::connection,
    method::ResponseFuture,
    resource_name::{self, ResourceName},
};

/// Maximum size of a single-message blob that is sent to its owners without first checking whether
/// they have it. This saves a round trip between nodes, which costs more than sending the bytes.
const MAX_DIRECT_UPLOAD_BYTES: u64 = 256 << 10;

/// Handles a Write call.
pub(super) fn serve(service: Arc<ByteStream>, request: Request<Body>) -> ResponseFuture {
    Box::pin(async move {
        // tonic checks the headers and encodes the response, but does not see the messages.
        let (head, mut body) = request.into_parts();
        let call = head
            .extensions
            .get::<Connection>()
            .and_then(|connection| connection.call.clone());
        let discard = DiscardBytes(service.drain_bytes);
        let request = Request::from_parts(head, Body::empty());
        let service = tower::service_fn(move |request: tonic::Request<Streaming<WriteRequest>>| {
            let messages =
                Messages::new(take(&mut body), Arc::clone(&service.limits), call.clone());
            Arc::clone(&service).write(request.map(|_| messages))
        });
        let codec = ReservingCodec::<WriteResponse, WriteRequest>::default();
        let mut response = Grpc::new(codec).client_streaming(service, request).await;
        response.extensions_mut().insert(discard);
        Ok(response)
    })
}

impl ByteStream {
    async fn write(
        self: Arc<Self>,
        request: tonic::Request<Messages>,
    ) -> Result<tonic::Response<WriteResponse>, Status> {
        let connection = connection(request.extensions())?;
        let mut messages = request.into_inner();
        let Some(first) = messages.next().await? else {
            return Err(Status::invalid_argument(
                "upload ended before its first message",
            ));
        };
        let name = resource_name::upload(&first.resource_name)?;
        self.blobs.check_size(name.digest)?;
        let committed = self.receive(&connection, name, first, messages).await?;
        Ok(tonic::Response::new(WriteResponse {
            committed_size: committed.map_or(-1, |size| i64::try_from(size).unwrap_or(i64::MAX)),
        }))
    }

    /// Stores the blob unless it is already present. Returns the committed size, or `None` if it is
    /// unknown.
    async fn receive(
        &self,
        connection: &Connection,
        name: ResourceName,
        first: Head,
        mut messages: Messages,
    ) -> Result<Option<u64>, Status> {
        let ResourceName {
            scope,
            digest,
            function,
            is_compressed,
        } = name;
        let caller = connection.within(scope).hashing_by(function);
        let mut cursor = Cursor::begin(digest, is_compressed, &first)?;
        let start = cursor.offset();
        cursor.accept(&first)?;
        if first.finish_write
            && start == 0
            && !is_compressed
            && digest.size <= MAX_DIRECT_UPLOAD_BYTES
        {
            let (data, _memory) = messages.data().await?;
            self.blobs.store_small(&caller, digest, data).await?;
            return Ok(Some(digest.size));
        }
        let upload = if is_compressed {
            self.blobs.upload_compressed(&caller, digest, start).await?
        } else {
            let name = &first.resource_name;
            self.blobs.upload(&caller, digest, name, start).await?
        };
        let Some(mut upload) = upload else {
            return Ok((!is_compressed).then_some(digest.size));
        };
        let mut message = first;
        loop {
            while let Some(piece) = messages.piece().await? {
                upload.write(piece).await?;
            }
            if message.finish_write {
                upload.commit().await?;
                return Ok(Some(cursor.offset()));
            }
            message = match messages.next().await? {
                Some(message) => message,
                None => {
                    return Err(Status::invalid_argument(format!(
                        "upload ended after {} of {} bytes without finish_write; nothing was stored",
                        upload.offset(),
                        digest.size
                    )));
                }
            };
            if let Err(rejected) = cursor.accept(&message) {
                upload.abort();
                return Err(rejected);
            }
        }
    }
}
