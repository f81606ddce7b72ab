//! Hands the length prefix of a long gRPC message to `tonic` before the message itself.
//!
//! `tonic` copies each frame into its buffer, and on reading a prefix reserves the message's length
//! in addition. If the prefix arrives in one frame with its message, that copies the message again.

use std::{
    mem,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http_body::{Body as _, Frame, SizeHint};
use tonic::{Status, body::Body};

/// Size of a gRPC message prefix: one byte of flags and a four-byte length.
const PREFIX_BYTES: usize = 5;

/// Minimum size of a message whose prefix is delivered separately. Copying a shorter message is
/// cheaper than an extra frame.
const LONG_MESSAGE_BYTES: u64 = 32 << 10;

/// Splits the frames of `body` so that a frame ends after the prefix of each long message. The
/// bytes are unchanged.
#[must_use]
pub fn prefixes_apart(body: Body) -> Body {
    if body
        .size_hint()
        .upper()
        .is_some_and(|length| length <= LONG_MESSAGE_BYTES)
    {
        return body;
    }
    Body::new(SplitPrefixes {
        body,
        rest: Bytes::new(),
        position: Position::default(),
    })
}

struct SplitPrefixes {
    body: Body,
    /// The part of the last frame that has not been returned yet.
    rest: Bytes,
    position: Position,
}

/// The parser's position in a sequence of length-prefixed messages.
#[derive(Default)]
struct Position {
    prefix: [u8; PREFIX_BYTES],
    prefix_len: usize,
    /// Number of bytes remaining before the next prefix.
    left: usize,
}

impl Position {
    /// Advances to the end of the next long message's prefix, or to the end of `bytes` if there is
    /// none. Returns the number of bytes consumed.
    fn advance(&mut self, bytes: &[u8]) -> usize {
        let mut done = 0;
        loop {
            let skipped = self.left.min(bytes.len() - done);
            self.left -= skipped;
            done += skipped;
            let Some(&byte) = bytes.get(done) else {
                return done;
            };
            self.prefix[self.prefix_len] = byte;
            self.prefix_len += 1;
            done += 1;
            if self.prefix_len == PREFIX_BYTES {
                let [_flags, length @ ..] = mem::take(self).prefix;
                self.left = u32::from_be_bytes(length) as usize;
                if self.left as u64 >= LONG_MESSAGE_BYTES {
                    return done;
                }
            }
        }
    }
}

impl http_body::Body for SplitPrefixes {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        if this.rest.is_empty() {
            let frame = ready!(Pin::new(&mut this.body).poll_frame(context)?);
            match frame.map(Frame::into_data) {
                Some(Ok(data)) => this.rest = data,
                Some(Err(trailers)) => return Poll::Ready(Some(Ok(trailers))),
                None => return Poll::Ready(None),
            }
        }
        let data = match this.position.advance(&this.rest) {
            // Unlike a split, this leaves no reference to the frame's memory behind.
            len if len == this.rest.len() => mem::take(&mut this.rest),
            len => this.rest.split_to(len),
        };
        Poll::Ready(Some(Ok(Frame::data(data))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let exact = self.body.size_hint().exact();
        let all = exact.map(|left| left + self.rest.len() as u64);
        all.map(SizeHint::with_exact).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use futures::{TryStreamExt, stream};
    use http_body_util::{BodyExt, StreamBody};
    use weir_core::testing::sample;

    use super::*;

    #[tokio::test]
    async fn frames_end_after_the_prefixes_of_long_messages_wherever_they_arrive() {
        let mut sent = Vec::new();
        let mut prefix_ends = Vec::new();
        for len in [0, 100_000, 3, 0, 40_000, 40_000, 9] {
            sent.push(0);
            sent.extend((len as u32).to_be_bytes());
            prefix_ends.extend((len as u64 >= LONG_MESSAGE_BYTES).then_some(sent.len()));
            sent.extend(sample(1, len));
        }
        let sent = Bytes::from(sent);
        for frame_len in [3, 8, 16 << 10, sent.len()] {
            let frames = sent.chunks(frame_len).map(|chunk| sent.slice_ref(chunk));
            let frames: Vec<Result<_, Status>> =
                frames.map(|frames| Ok(Frame::data(frames))).collect();
            let body = prefixes_apart(Body::new(StreamBody::new(stream::iter(frames))));
            let received: Vec<Bytes> = body.into_data_stream().try_collect().await.unwrap();
            assert!(received.concat() == sent, "frames of {frame_len}");
            let mut ends = Vec::new();
            for frame in &received {
                ends.push(ends.last().unwrap_or(&0) + frame.len());
            }
            ends.retain(|end| {
                prefix_ends.contains(end) || (end % frame_len != 0 && *end < sent.len())
            });
            assert_eq!(ends, prefix_ends, "frames of {frame_len}");
        }
    }
}
