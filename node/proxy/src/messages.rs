//! The gRPC framing of the messages that the proxy makes itself.

use std::future::ready;

use bytes::{BufMut, Bytes};
use futures::{Stream, StreamExt, stream};
use http::{HeaderMap, HeaderValue, Response, header::CONTENT_TYPE};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use prost::Message;
use tonic::{Status, body::Body};

use crate::payload::PREFIX_BYTES;

pub(crate) fn encode(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + length);
    bytes.put_u8(0);
    bytes.put_u32(length as u32);
    message.encode(&mut bytes).expect("a vector grows");
    bytes.into()
}

pub(crate) fn unary_response(message: &impl Message) -> Response<Body> {
    streamed_response(stream::once(ready(Ok(encode(message)))))
}

/// Returns a response of encoded messages, which ends with the first error.
pub(crate) fn streamed_response(
    messages: impl Stream<Item = Result<Bytes, Status>> + Send + 'static,
) -> Response<Body> {
    let frames = stream::unfold(Some(messages.boxed()), |messages| async {
        let mut messages = messages?;
        let status = match messages.next().await {
            Some(Ok(message)) => return Some((Ok(Frame::data(message)), Some(messages))),
            Some(Err(status)) => status,
            None => Status::ok(""),
        };
        let mut trailers = HeaderMap::new();
        let added = status.add_header(&mut trailers);
        Some((added.map(|()| Frame::trailers(trailers)), None))
    });
    let mut response = Response::new(Body::new(StreamBody::new(frames)));
    let grpc = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(CONTENT_TYPE, grpc);
    response
}

/// Keeps a value alive until the body has been sent or dropped.
pub(crate) fn holding(response: Response<Body>, value: impl Send + 'static) -> Response<Body> {
    response.map(|body| {
        Body::new(body.map_err(move |error| {
            let _held = &value;
            error
        }))
    })
}
