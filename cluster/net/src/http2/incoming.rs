//! Incoming request and response bodies.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker, ready},
};

use bytes::Bytes;
use h2::{Reason, RecvStream};
use http::{HeaderMap, header::CONTENT_LENGTH};
use http_body::{Frame, SizeHint};
use http_body_util::Full;
use tokio::time::Instant;
use tonic::{Status, body::Body};

use super::{receiving::Receiving, window::demand};

/// Maximum size of a body that bypasses window tracking if it has already arrived in full. This is
/// smaller than any flow control window.
const MAX_UNTRACKED_BODY_BYTES: usize = 32 << 10;

/// Wraps a receive stream as the body of the message with these headers.
pub(super) fn body(
    headers: &HeaderMap,
    mut stream: RecvStream,
    receiving: &Arc<Receiving>,
) -> Body {
    receiving.record_activity();
    let mut first = None;
    if stream.flow_control().used_capacity() <= MAX_UNTRACKED_BODY_BYTES {
        // An error is returned again by the next poll.
        let polled = stream.poll_data(&mut Context::from_waker(Waker::noop()));
        if let Poll::Ready(Some(Ok(data))) = polled {
            first = Some(data);
        }
        if stream.is_end_stream() {
            let data = first.unwrap_or_default();
            let _ = stream.flow_control().release_capacity(data.len());
            return Body::new(Full::new(data));
        }
    }
    receiving.open(stream.flow_control().clone());
    let length = headers.get(CONTENT_LENGTH);
    Body::new(Incoming {
        id: stream.stream_id().into(),
        stream,
        first,
        left: length.and_then(|length| length.to_str().ok()?.parse().ok()),
        receiving: Arc::clone(receiving),
        taken: 0,
        sample: (0, Instant::now()),
    })
}

struct Incoming {
    id: u32,
    stream: RecvStream,
    /// Data that has already been read from the stream.
    first: Option<Bytes>,
    /// Remaining bytes of the declared content length, which `h2` enforces.
    left: Option<u64>,
    receiving: Arc<Receiving>,
    /// Length of the data last returned to the reader. It is reset when the reader polls again.
    taken: usize,
    /// The current throughput sample: the number of bytes read, and the time at which sampling
    /// started.
    sample: (usize, Instant),
}

impl Incoming {
    fn set_taken(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.taken, bytes);
        if before != bytes {
            self.receiving.replace_taken(before, bytes);
        }
    }

    /// Releases flow control capacity for `bytes`, and requests a window large enough for the
    /// measured throughput.
    fn consume(&mut self, bytes: usize) {
        self.receiving.record_activity();
        self.set_taken(bytes);
        // This fails only if the stream has ended.
        let _ = self.stream.flow_control().release_capacity(bytes);
        self.left = self.left.map(|left| left.saturating_sub(bytes as u64));
        let window = self.receiving.window();
        let (read, since) = &mut self.sample;
        *read += bytes;
        if *read >= window as usize / 2 {
            let elapsed = since
                .elapsed()
                .mul_f64(f64::from(window / 2) / *read as f64);
            let round_trip = self.receiving.round_trip();
            self.receiving
                .request_window(demand(window, elapsed, round_trip));
            self.sample = (0, Instant::now());
        }
    }
}

impl http_body::Body for Incoming {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.set_taken(0);
        let data = match self.first.take() {
            Some(data) => Some(Ok(data)),
            None => ready!(self.stream.poll_data(context)),
        };
        let frame = match data {
            Some(data) => data.map(|data| {
                self.consume(data.len());
                Some(Frame::data(data))
            }),
            None => ready!(self.stream.poll_trailers(context)).map(|map| map.map(Frame::trailers)),
        };
        // Any reset before the end is an error, even one with NO_ERROR: the rest is missing.
        Poll::Ready(frame.map_err(status_of).transpose())
    }

    fn is_end_stream(&self) -> bool {
        self.first.is_none() && self.stream.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.left.map(SizeHint::with_exact).unwrap_or_default()
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        self.receiving.close(self.id);
        self.receiving.replace_taken(self.taken, 0);
    }
}

/// Converts a stream error to a gRPC status. A closed or failed connection becomes UNAVAILABLE.
pub(super) fn status_of(error: h2::Error) -> Status {
    let is_closing = error.is_go_away() && error.reason() == Some(Reason::NO_ERROR);
    if error.is_io() || is_closing {
        Status::unavailable(format!("the connection was closed: {error}"))
    } else if error.reason() == Some(Reason::NO_ERROR) {
        Status::cancelled("the stream was reset before its end")
    } else {
        Status::from_error(Box::new(error))
    }
}
