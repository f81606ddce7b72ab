//! The HTTP/2 connection to a server of an upstream, with the headers and timeouts of each call.
//!
//! It does not use `weir_net::http2`, which pings idle connections, because servers built on gRPC's
//! own libraries close a connection that does so.

use std::{
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures::{future::BoxFuture, stream};
use http::{HeaderValue, Request, Response, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper_util::rt::TokioIo;
use tokio::time::{Instant, timeout};
use tonic::{Code, Status, body::Body, transport::Channel};
use tower::{Service, ServiceExt};
use weir_core::task::spawn_blocking;
use weir_listener::listen::via::VIA;
use weir_net::outbound::{Destination, Outbound, Socket, USER_AGENT};

use super::{Address, credentials::Credentials};

/// The flow control window of a stream, which allows 40 MB/s at a round-trip time of 100 ms.
const STREAM_WINDOW: u32 = 4 << 20;

/// Maximum number of concurrent ByteStream reads from an upstream. These are the only calls whose
/// readers can pause.
pub(super) const MAX_STREAMS: usize = 16;

/// The flow control window of a connection. Paused streams cannot use it up, so they never stall
/// the other calls.
const CONNECTION_WINDOW: u32 = (MAX_STREAMS as u32 + 4) * STREAM_WINDOW;

/// The interval between keepalive pings. By default, gRPC servers permit one every five minutes,
/// and only during calls.
const PING_INTERVAL: Duration = Duration::from_secs(360);

/// A response that stays below this rate counts as stalled.
const MIN_BYTES_PER_SECOND: f64 = 16_384.0;

/// Creates a channel that connects on its first call, and reconnects after its connection has
/// ended.
pub(super) fn channel(
    address: Address,
    ca: Option<String>,
    credentials: Arc<Credentials>,
) -> anyhow::Result<Channel> {
    // With https here, tonic would add its own TLS.
    let endpoint = Channel::from_shared(format!("http://{}", address.authority()))?
        .origin(address.to_string().parse()?)
        .user_agent(USER_AGENT)?
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .http2_keep_alive_interval(PING_INTERVAL);
    let connector =
        tower::service_fn(move |_| connect(address.clone(), ca.clone(), Arc::clone(&credentials)));
    Ok(endpoint.connect_with_connector_lazy(connector))
}

async fn connect(
    address: Address,
    ca: Option<String>,
    credentials: Arc<Credentials>,
) -> anyhow::Result<TokioIo<Box<dyn Socket>>> {
    let tls = if address.is_tls {
        Some(spawn_blocking(move || credentials.tls_client(ca.as_deref())).await??)
    } else {
        None
    };
    let host = &*address.host;
    let port = address.port;
    let tls = tls.as_ref();
    let socket = Outbound::current()
        .connect(Destination { host, port, tls })
        .await?;
    Ok(TokioIo::new(socket))
}

/// The service underneath a gRPC client, which adds Weir's headers and timeouts to each call.
#[derive(Clone)]
pub(super) struct Transport {
    pub(super) channel: Channel,
    pub(super) credentials: Arc<Credentials>,
    pub(super) via: HeaderValue,
    /// The timeout for the next bytes of a response.
    pub(super) stall_timeout: Duration,
    /// The timeout for the start of a response, if it differs from `stall_timeout`.
    pub(super) response_timeout: Option<Duration>,
}

impl Service<Request<Body>> for Transport {
    type Response = Response<Body>;
    type Error = Status;
    type Future = BoxFuture<'static, Result<Response<Body>, Status>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        request.headers_mut().insert(VIA, self.via.clone());
        if let Some((name, value)) = self.credentials.header() {
            request.headers_mut().insert(name, value.clone());
        }
        let response = self.channel.clone().oneshot(request);
        let limit = self.stall_timeout;
        let first_limit = self.response_timeout.unwrap_or(limit);
        Box::pin(async move {
            let response = timeout(first_limit, response).await;
            let response = response
                .map_err(|_| stalled(first_limit))?
                .map_err(|error| {
                    // The outer errors only say "transport error".
                    Status::unavailable(anyhow::Error::new(error).root_cause().to_string())
                })?;
            let status = response.status();
            if status != StatusCode::OK && !response.headers().contains_key("grpc-status") {
                return Err(Status::new(
                    code_of(status),
                    format!("the response is HTTP {status}"),
                ));
            }
            Ok(response.map(|body| with_stall_timeout(body, limit)))
        })
    }
}

/// Maps the HTTP status of a proxy's response to a gRPC code. The body of such a response is a web
/// page, not a gRPC message.
fn code_of(status: StatusCode) -> Code {
    match status.as_u16() {
        401 => Code::Unauthenticated,
        403 => Code::PermissionDenied,
        404 => Code::Unimplemented,
        502..=504 => Code::Unavailable,
        _ => Code::Unknown,
    }
}

/// Wraps a body so that it fails if it stops or trickles. Waiting for data uses up a time credit,
/// and received bytes earn it back, up to `limit`. Pauses of the reader cost nothing.
fn with_stall_timeout(body: Body, limit: Duration) -> Body {
    let frames = stream::try_unfold((body, limit), move |(mut body, credit)| async move {
        let start = Instant::now();
        let frame = timeout(credit, body.frame()).await;
        let frame = frame.map_err(|_| stalled(limit))?.transpose();
        // A server's own errors arrive in trailers, so an error here is a transport failure.
        let Some(frame) = frame.map_err(|error| Status::unavailable(error.message()))? else {
            return Ok::<_, Status>(None);
        };
        let bytes = frame.data_ref().map_or(0, Bytes::len);
        let earned = Duration::from_secs_f64(bytes as f64 / MIN_BYTES_PER_SECOND);
        let credit = limit.min(credit.saturating_sub(start.elapsed()) + earned);
        Ok(Some((frame, (body, credit))))
    });
    Body::new(StreamBody::new(frames))
}

fn stalled(limit: Duration) -> Status {
    Status::deadline_exceeded(format!("the response stalled for {limit:?}"))
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;
    use http_body::Frame;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_responses_complete_but_stalled_and_trickling_ones_fail() {
        for (bytes, seconds, completes) in
            [(20_000, 1, true), (100, 1, false), (1 << 20, 16, false)]
        {
            let frames = stream::iter(0..30).then(move |_| async move {
                sleep(Duration::from_secs(seconds)).await;
                Ok::<_, Status>(Frame::data(Bytes::from(vec![0; bytes])))
            });
            let body = Body::new(StreamBody::new(frames));
            let read = with_stall_timeout(body, Duration::from_secs(15)).collect();
            assert_eq!(read.await.is_ok(), completes, "{bytes} in {seconds}s");
        }
    }
}
