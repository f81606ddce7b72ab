//! ByteStream.Read: streams a blob without copying it.
//!
//! gRPC messages are framed by hand: a short head, then the bytes as the store returned them, then
//! the trailers. The generated codec would copy every byte once more into its own buffer. The wire
//! format is unchanged. Small pieces of data are copied into the same frame as their head, which
//! costs less than a separate frame.
//!
//! The offset of a compressed read also counts uncompressed bytes.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::{BufMut, Bytes, BytesMut};
use http::{HeaderMap, HeaderValue, Request, Response, header::CONTENT_TYPE};
use http_body::Frame;
use prost::encoding::{encode_varint, encoded_len_varint};
use tonic::{Status, Streaming, body::Body, codec::Codec, metadata::GRPC_CONTENT_TYPE};
use weir_cache::grpc_status::from_error;
use weir_core::blob::{BlobStream, ByteRange};
use weir_listener::listen::admission::download::Download;
use weir_proto::{
    bytestream::{ReadRequest, ReadResponse},
    codec::ReservingCodec,
};

use crate::grpc::{
    arguments::connection,
    bytestream::{ByteStream, MAX_MESSAGE_BYTES},
    method::ResponseFuture,
    resource_name,
};

/// Maximum size of data that is copied into the same frame as its message head.
const MAX_COPIED_BYTES: usize = 9 << 10;

/// Handles a Read call.
pub(super) fn serve(service: Arc<ByteStream>, request: Request<Body>) -> ResponseFuture {
    Box::pin(async move {
        Ok(match open(&service, request).await {
            Ok(download) => respond(download),
            Err(status) => status.into_http(),
        })
    })
}

/// Opens the requested range of a blob.
async fn open(service: &ByteStream, request: Request<Body>) -> Result<Download, Status> {
    let connection = connection(request.extensions())?;
    let body = request.into_body();
    let decoder = ReservingCodec::<ReadResponse, ReadRequest>::default().decoder();
    let mut messages = Streaming::new_request(decoder, body, None, Some(MAX_MESSAGE_BYTES));
    let Some(request) = messages.message().await? else {
        return Err(Status::invalid_argument("read has no request message"));
    };
    let name = resource_name::read(&request.resource_name)?;
    let caller = connection.within(name.scope).hashing_by(name.function);
    let digest = name.digest;
    let range = range(digest.size, &request)?;
    if name.is_compressed {
        if request.read_limit != 0 {
            return Err(Status::invalid_argument(
                "read_limit is for uncompressed reads; leave it out, or use blobs/",
            ));
        }
        let read = service.blobs.read_compressed(&caller, digest, range.offset);
        return Ok(read.await?);
    }
    Ok(service.blobs.read(&caller, digest, range).await?)
}

/// Reads the range from a request for a blob of `size` bytes.
fn range(size: u64, request: &ReadRequest) -> Result<ByteRange, Status> {
    let offset = u64::try_from(request.read_offset)
        .ok()
        .filter(|offset| *offset <= size)
        .ok_or_else(|| {
            Status::out_of_range(format!(
                "read_offset {} is not within the {size} bytes of the blob",
                request.read_offset
            ))
        })?;
    let length = match u64::try_from(request.read_limit) {
        Ok(0) => u64::MAX,
        Ok(limit) => limit,
        Err(_) => {
            return Err(Status::invalid_argument(format!(
                "read_limit {} is negative",
                request.read_limit
            )));
        }
    };
    Ok(ByteRange { offset, length })
}

fn respond(download: Download) -> Response<Body> {
    let mut response = Response::new(());
    response
        .headers_mut()
        .insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    download.into_body_of(response, |stream| {
        Body::new(Messages {
            stream: Some(stream),
            data: None,
        })
    })
}

/// The response body: encoded `ReadResponse` messages.
struct Messages {
    /// The blob's content, or `None` once it has ended.
    stream: Option<BlobStream>,
    /// The data of the message whose head was sent last.
    data: Option<Bytes>,
}

impl http_body::Body for Messages {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(data) = self.data.take() {
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }
        let Some(stream) = &mut self.stream else {
            return Poll::Ready(None);
        };
        let frame = match ready!(stream.as_mut().poll_next(context)) {
            Some(Ok(data)) if data.len() <= MAX_COPIED_BYTES => {
                Frame::data(head(data.len(), &data))
            }
            Some(Ok(data)) => Frame::data(head(self.data.insert(data).len(), &[])),
            end => {
                self.stream = None;
                trailers(
                    &end.and_then(Result::err)
                        .map_or(Status::ok(""), |error| from_error(&error)),
                )
            }
        };
        Poll::Ready(Some(Ok(frame)))
    }
}

/// Encodes the head of a message with `length` bytes of data: the gRPC prefix, then the key and
/// length of the field `data`. Appends `first`, the start of the data.
fn head(length: usize, first: &[u8]) -> Bytes {
    const DATA_KEY: u8 = 10 << 3 | 2;
    let field_bytes = 1 + encoded_len_varint(length as u64);
    let mut head = BytesMut::with_capacity(5 + field_bytes + first.len());
    head.put_u8(0);
    head.put_u32((field_bytes + length) as u32);
    head.put_u8(DATA_KEY);
    encode_varint(length as u64, &mut head);
    head.put_slice(first);
    head.freeze()
}

fn trailers(status: &Status) -> Frame<Bytes> {
    let mut trailers = HeaderMap::new();
    if status.add_header(&mut trailers).is_err() {
        // The message is not a valid header value, so send only the code.
        trailers.insert(Status::GRPC_STATUS, HeaderValue::from(status.code() as i32));
    }
    Frame::trailers(trailers)
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    #[test]
    fn a_message_by_hand_is_the_message_of_the_codec() {
        for length in [1, 127, 128, 65_536, 1 << 20] {
            let data = Bytes::from(vec![7; length]);
            let (first, rest) = data.split_at(length / 2);
            let mut by_hand = head(length, first).to_vec();
            by_hand.extend_from_slice(rest);
            let encoded = ReadResponse { data }.encode_to_vec();
            assert_eq!(
                by_hand[..5],
                [&[0][..], &(encoded.len() as u32).to_be_bytes()].concat()
            );
            assert_eq!(by_hand[5..], encoded);
        }
    }

    #[test]
    fn ranges_are_checked() {
        for (offset, limit, expected) in [
            (0, 0, Some((0, u64::MAX))),
            (10, 0, Some((10, u64::MAX))),
            (3, 4, Some((3, 4))),
            (11, 0, None),
            (-1, 0, None),
            (i64::MIN, 0, None),
            (i64::MAX, 1, None),
            (0, -1, None),
        ] {
            let request = ReadRequest {
                resource_name: String::new(),
                read_offset: offset,
                read_limit: limit,
            };
            let range = range(10, &request).ok();
            let range = range.map(|range| (range.offset, range.length));
            assert_eq!(range, expected, "{offset} {limit}");
        }
    }
}
