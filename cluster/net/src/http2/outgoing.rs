//! The body of a request or response that is sent.

use std::{
    future::poll_fn,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures::FutureExt;
use h2::{Reason, SendStream};
use http_body::{Body as _, Frame};
use http_body_util::BodyExt;
use tonic::{Status, body::Body};

/// Data up to this size are sent together with the end of their body, if that is next.
const SMALL_BYTES: usize = 32 << 10;

type Next = Option<Result<Frame<Bytes>, Status>>;

/// Sends a body as fast as the receiver takes it, in frames of at most `frame_bytes`. Ends early if the
/// stream is reset.
pub(super) async fn send(
    mut body: Body,
    mut stream: SendStream<Bytes>,
    frame_bytes: usize,
) -> Result<(), h2::Error> {
    let mut peeked = None;
    loop {
        let next = match peeked.take() {
            Some(next) => next,
            None => poll_fn(|context| poll_next(context, &mut body, &mut stream)).await?,
        };
        let mut data = match next.map(|frame| frame.map(Frame::into_data)) {
            Some(Ok(Ok(data))) => data,
            Some(Ok(Err(last))) => {
                return stream.send_trailers(last.into_trailers().unwrap_or_default());
            }
            Some(Err(status)) => {
                tracing::debug!(%status, "a body failed while it was sent");
                stream.send_reset(Reason::INTERNAL_ERROR);
                return Ok(());
            }
            None => return stream.send_data(Bytes::new(), true),
        };
        if !data.is_empty() {
            // Backpressure. `h2` then buffers the data, and claims the capacity for all of them.
            stream.reserve_capacity(1);
            poll_fn(|context| poll_capacity(context, &mut stream)).await?;
        }
        let mut is_last = body.is_end_stream();
        if !is_last && data.len() <= SMALL_BYTES {
            peeked = body.frame().now_or_never();
            is_last = matches!(peeked, Some(None));
        }
        while data.len() > frame_bytes {
            stream.send_data(data.split_to(frame_bytes), false)?;
        }
        stream.send_data(data, is_last)?;
        if is_last {
            return Ok(());
        }
    }
}

fn poll_next(
    context: &mut Context<'_>,
    body: &mut Body,
    stream: &mut SendStream<Bytes>,
) -> Poll<Result<Next, h2::Error>> {
    match Pin::new(body).poll_frame(context) {
        Poll::Ready(next) => Poll::Ready(Ok(next)),
        Poll::Pending => Poll::Ready(Err(ready!(stream.poll_reset(context))?.into())),
    }
}

fn poll_capacity(
    context: &mut Context<'_>,
    stream: &mut SendStream<Bytes>,
) -> Poll<Result<(), h2::Error>> {
    while stream.capacity() == 0 {
        ready!(stream.poll_capacity(context)).ok_or(Reason::CANCEL)??;
    }
    Poll::Ready(Ok(()))
}
