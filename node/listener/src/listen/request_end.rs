//! Delays a response until its request has ended.
//!
//! HTTP/2 lets a server respond early and reset the rest of the request, and HTTP/1.1 lets it close
//! the connection. Proxies and some clients then lose the response: HAProxy reports CANCELLED
//! instead of OK or the reason for a rejection. So whatever a service leaves unread is first read
//! and discarded here. The amount is limited, since a client on a direct connection should not have
//! to send a large blob that is already present.

use std::{
    mem,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use http::{Request, Response, header::EXPECT};
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt;
use tokio::{
    sync::oneshot,
    time::{Instant, timeout_at},
};
use tonic::{Status, body::Body};

use super::caller::Connection;

/// The number of unread bytes that are discarded from any request. It is about what the client has
/// already sent.
const DEFAULT_DISCARD_BYTES: u64 = 256 << 10;
/// The total timeout for discarding the default number of bytes.
const DEFAULT_DISCARD_TIMEOUT: Duration = Duration::from_secs(1);

/// The number of additional bytes that are discarded from a request through a proxy. It is the
/// default of `api.max_blob_bytes`.
const FORWARDED_BYTES: u64 = 64 << 30;
/// The timeout for each read when more than the default number of bytes is discarded.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// A response extension that makes the server discard this many additional request bytes before it
/// sends the response.
#[derive(Clone, Copy)]
pub struct DiscardBytes(pub u64);

/// Calls `respond`, and delays the response until the unread rest of the request is discarded. If
/// the service is still reading the request when it responds, the response is not delayed.
pub(super) fn after_request_end(
    request: Request<Body>,
    respond: impl FnOnce(Request<Body>) -> BoxFuture<'static, Response<Body>>,
) -> BoxFuture<'static, Response<Body>> {
    if request.body().is_end_stream() {
        return respond(request);
    }
    let connection = request.extensions().get::<Connection>();
    let is_forwarded = connection.is_some_and(|connection| connection.route.is_forwarded);
    let is_held_back = request.headers().contains_key(EXPECT);
    let (sender, mut unread) = oneshot::channel();
    let response = respond(request.map(|inner| {
        Body::new(RecoverableBody {
            inner,
            is_held_back,
            unread: Some(sender),
        })
    }));
    Box::pin(response.then(async move |response| {
        if let Ok(body) = unread.try_recv() {
            let more_bytes = match response.extensions().get() {
                _ if is_forwarded => FORWARDED_BYTES,
                Some(DiscardBytes(bytes)) => *bytes,
                None => 0,
            };
            discard(body, more_bytes).await;
        }
        response
    }))
}

async fn discard(mut body: Body, more_bytes: u64) {
    let default_deadline = Instant::now() + DEFAULT_DISCARD_TIMEOUT;
    let deadline = || match more_bytes {
        0 => default_deadline,
        _ => Instant::now() + STALL_TIMEOUT,
    };
    let mut discarded = 0;
    while discarded <= DEFAULT_DISCARD_BYTES.saturating_add(more_bytes)
        && let Ok(Some(Ok(frame))) = timeout_at(deadline(), body.frame()).await
    {
        discarded += frame.data_ref().map_or(0, Bytes::len) as u64;
    }
}

/// A request body that hands its unread rest back when it is dropped.
struct RecoverableBody {
    inner: Body,
    /// `true` while the client is waiting for permission to send the body (`Expect: 100-continue`).
    is_held_back: bool,
    /// The channel for the unread rest, or `None` once the body has ended or failed.
    unread: Option<oneshot::Sender<Body>>,
}

impl http_body::Body for RecoverableBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.is_held_back = false;
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(context));
        if !matches!(frame, Some(Ok(_))) {
            self.unread = None;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

impl Drop for RecoverableBody {
    fn drop(&mut self) {
        let has_more = !self.is_held_back && !self.inner.is_end_stream();
        if let Some(unread) = self.unread.take().filter(|_| has_more) {
            // This fails if the response has already been sent.
            let _ = unread.send(mem::take(&mut self.inner));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::{StreamExt, stream};
    use http_body_util::StreamBody;
    use tokio::time::sleep;

    use super::*;

    const PIECE: &[u8] = &[0; 64 << 10];

    /// Returns the milliseconds until the response to a request that the service does not read. The
    /// request has `pieces` pieces, each sent after a pause.
    async fn response_time(pieces: usize, pause_ms: u64, more: Option<u64>, expect: bool) -> u128 {
        let frames = stream::repeat(()).take(pieces).then(move |()| async move {
            sleep(Duration::from_millis(pause_ms)).await;
            Ok::<_, Status>(Frame::data(Bytes::from_static(PIECE)))
        });
        let mut request = Request::new(Body::new(StreamBody::new(frames)));
        if expect {
            let value = "100-continue".parse().unwrap();
            request.headers_mut().insert(EXPECT, value);
        }
        let mut response = Response::new(Body::empty());
        if let Some(bytes) = more {
            response.extensions_mut().insert(DiscardBytes(bytes));
        }
        let start = Instant::now();
        after_request_end(request, |_| async { response }.boxed()).await;
        start.elapsed().as_millis()
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_waits_for_the_end_of_its_request_within_limits() {
        const MIB: Option<u64> = Some(1 << 20);
        for (case, pieces, pause_ms, more, expect, expected_ms) in [
            ("a late end", 1, 200, None, false, 200),
            ("a large rest", 1_000, 10, None, false, 50),
            ("a slow client", 4, 900, None, false, 1_000),
            ("a slow client, more bytes", 4, 900, MIB, false, 3_600),
            ("a large rest, more bytes", 1_000, 10, MIB, false, 210),
            ("a stalled client", 1, 60_000, MIB, false, 10_000),
            ("a body that was not asked for", 1, 200, MIB, true, 0),
        ] {
            let time = response_time(pieces, pause_ms, more, expect).await;
            assert_eq!(time, expected_ms, "{case}");
        }
    }
}
