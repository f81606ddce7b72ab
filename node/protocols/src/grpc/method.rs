//! gRPC methods with custom codecs.
//!
//! The generated servers have one fixed codec. Services that encode or decode a message
//! by hand dispatch their methods with these functions instead.

use std::{convert::Infallible, future::Future, marker::PhantomData, pin::Pin};

use bytes::Buf;
use http::{Request, Response};
use prost::{DecodeError, Message};
use tonic::{
    Status,
    body::Body,
    codec::{BufferSettings, Codec, DecodeBuf, Decoder},
    server::Grpc,
};
use weir_listener::listen::caller::Connection;
use weir_proto::{
    codec::{ReservingEncoder, small_buffers},
    fields::fields,
};

use super::arguments::connection;

pub(crate) type ResponseFuture =
    Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

/// Returns the name of the called method, which is the last segment of the path.
pub(crate) fn method_name(request: &Request<Body>) -> &str {
    let path = request.uri().path();
    path.rsplit_once('/').map_or(path, |(_, method)| method)
}

/// Serves a unary method. The handler gets the connection of the request and its message.
pub(crate) fn unary<C, H, F>(
    codec: C,
    limit: usize,
    request: Request<Body>,
    handler: H,
) -> ResponseFuture
where
    C: Codec + Send + 'static,
    C::Encode: Sync,
    H: FnOnce(Connection, C::Decode) -> F + Send + 'static,
    F: Future<Output = Result<tonic::Response<C::Encode>, Status>> + Send + 'static,
{
    Box::pin(async move {
        let mut handler = Some(handler);
        let service = tower::service_fn(move |message: tonic::Request<C::Decode>| {
            let handler = handler.take();
            async move {
                let two = || Status::internal("a unary call has two messages");
                let handler = handler.ok_or_else(two)?;
                let connection = connection(message.extensions())?;
                handler(connection, message.into_inner()).await
            }
        });
        let mut grpc = Grpc::new(codec).max_decoding_message_size(limit);
        Ok(grpc.unary(service, request).await)
    })
}

/// Responds to an unknown method with UNIMPLEMENTED.
pub(crate) fn unknown(request: &Request<Body>) -> ResponseFuture {
    let status = Status::unimplemented(format!("no method {}", request.uri().path()));
    Box::pin(async move { Ok(status.into_http()) })
}

/// A codec for generated messages that rejects those with more than `entries` fields.
///
/// An empty entry takes two bytes on the wire and a hundred in memory. Without this limit
/// a message within the size limit could use up the node's memory.
pub(crate) struct FieldLimitCodec<T, U> {
    entries: usize,
    messages: PhantomData<fn(T) -> U>,
}

impl<T, U> FieldLimitCodec<T, U> {
    pub(crate) fn new(entries: usize) -> Self {
        Self {
            entries,
            messages: PhantomData,
        }
    }
}

impl<T, U> Codec for FieldLimitCodec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = ReservingEncoder<T>;
    type Decoder = FieldLimitDecoder<U>;

    fn encoder(&mut self) -> ReservingEncoder<T> {
        ReservingEncoder::default()
    }

    fn decoder(&mut self) -> FieldLimitDecoder<U> {
        FieldLimitDecoder {
            entries: self.entries,
            message: PhantomData,
        }
    }
}

/// The decoder of [`FieldLimitCodec`].
pub(crate) struct FieldLimitDecoder<U> {
    entries: usize,
    message: PhantomData<fn() -> U>,
}

impl<U: Message + Default> Decoder for FieldLimitDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, source: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        let message = source.copy_to_bytes(source.remaining());
        let malformed =
            |error| Status::invalid_argument(format!("request cannot be read: {error}"));
        let entries = count_fields(&message).map_err(malformed)?;
        if entries > self.entries {
            return Err(Status::invalid_argument(format!(
                "request has {entries} fields, the limit is {}; split it into smaller requests",
                self.entries
            )));
        }
        U::decode(message).map(Some).map_err(malformed)
    }

    fn buffer_settings(&self) -> BufferSettings {
        small_buffers()
    }
}

/// Counts the fields at the top level of an encoded message.
fn count_fields(message: &[u8]) -> Result<usize, DecodeError> {
    fields(message).try_fold(0, |count, field| field.map(|_| count + 1))
}

#[cfg(test)]
mod tests {
    use weir_proto::reapi::{BatchReadBlobsRequest, Digest};

    use super::*;

    #[test]
    fn parts_are_counted_at_the_top_only() {
        let message = BatchReadBlobsRequest {
            instance_name: "a".into(),
            digests: vec![Digest::default(); 7],
            acceptable_compressors: vec![0, 1],
            digest_function: 1,
        };
        assert_eq!(count_fields(&message.encode_to_vec()).unwrap(), 10);
        assert_eq!(count_fields(&[]).unwrap(), 0);
        assert!(count_fields(&[0xff; 20]).is_err());
    }

    /// The real decoder skips an unknown field of the group wire type and continues after it.
    #[test]
    fn a_group_hides_no_parts() {
        let group = [0x7b_u8, 0x7c];
        let digest = [0x12_u8, 0];
        let message = [group, digest, digest].concat();
        let decoded = BatchReadBlobsRequest::decode(&message[..]).unwrap();
        assert_eq!(decoded.digests.len(), 2);
        assert_eq!(count_fields(&message).unwrap(), 3);
    }
}
