//! Bounds the message of every gRPC status.
//!
//! A message may quote what a client has sent. gRPC libraries reset a stream whose headers exceed
//! 8 KiB, and the client then sees a protocol error instead of the cause.

use http::{HeaderMap, HeaderValue, Response};
use http_body_util::BodyExt;
use tonic::{Status, body::Body};

/// The numbers of encoded bytes that remain of the beginning and the end of a longer message. An
/// error names its cause in one of them.
const HEAD_BYTES: usize = 4 << 10;
const TAIL_BYTES: usize = 1 << 10;

pub(super) fn bounded<B>(response: Response<B>) -> Response<Body>
where
    B: BodyExt<Data = bytes::Bytes> + Send + 'static,
    B::Error: Into<tower::BoxError>,
{
    let (mut head, body) = response.into_parts();
    shorten(&mut head.headers);
    // Only streams have trailers, and the wrapper would hide the length of another body.
    if body.size_hint().exact().is_some() {
        return Response::from_parts(head, Body::new(body));
    }
    let body = body.map_frame(|mut frame| {
        frame.trailers_mut().map(shorten);
        frame
    });
    Response::from_parts(head, Body::new(body))
}

fn shorten(headers: &mut HeaderMap) {
    let Some(message) = headers.get_mut(Status::GRPC_MESSAGE) else {
        return;
    };
    let encoded = message.as_bytes();
    if encoded.len() <= HEAD_BYTES + TAIL_BYTES {
        return;
    }
    // A cut may split neither an escape nor the escapes of one character.
    let is_boundary = |at: &usize| {
        let is_continuation = matches!(encoded[*at..], [b'%', b'8' | b'9' | b'A' | b'B', ..]);
        !is_continuation && !encoded[at - 2..*at].contains(&b'%')
    };
    let cut = |end| (2..=end).rfind(is_boundary).unwrap_or(end);
    let head = cut(HEAD_BYTES);
    let tail = cut(encoded.len() - TAIL_BYTES);
    let shortened = [&encoded[..head], b"[...]", &encoded[tail..]].concat();
    *message = HeaderValue::from_bytes(&shortened).expect("parts of a header value are valid");
    headers.remove(Status::GRPC_STATUS_DETAILS);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_message_keeps_its_beginning_and_its_end_as_valid_text() {
        for (filler, padding) in ["x", " ", "é", "🙂"]
            .into_iter()
            .flat_map(|text| (0..12).map(move |n| (text, n)))
        {
            let quoted = "x".repeat(padding) + &filler.repeat(9_000) + &"x".repeat(padding);
            let status = Status::invalid_argument(format!("line 1: {quoted}: expected `=`"));
            let response = bounded(status.into_http::<Body>());
            assert!(response.headers()[Status::GRPC_MESSAGE].len() < 6 << 10);
            let status = Status::from_header_map(response.headers()).unwrap();
            let message = status.message();
            assert!(
                message.starts_with("line 1: ") && message.ends_with(": expected `=`"),
                "{message}"
            );
        }
    }
}
