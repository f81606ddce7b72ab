//! Serves HTTP/1.1 connections.
//!
//! hyper never shrinks its buffers. So it serves a connection only while requests are arriving, and
//! an idle connection waits here without buffers.

use std::{
    convert::Infallible,
    future::poll_fn,
    io::Cursor,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use http::{HeaderValue, Request, Response, header::CONNECTION};
use http_body::{Body as _, Frame, SizeHint};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, join, split},
    time::{Instant, sleep, sleep_until},
};
use tokio_util::sync::CancellationToken;
use tonic::{Status, body::Body};
use tower::BoxError;
use weir_net::http2::ClientLink;

use super::connections::Connections;

/// The timeout for the headers of the first request on a connection.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The timeout for the headers of each later request. A load balancer must be the one to close an
/// idle connection, or it may send a request just as the node closes it. The longest idle timeout
/// of common load balancers is 600 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(620);

/// The idle time after which a connection's buffers are released.
const IDLE_AFTER: Duration = Duration::from_millis(500);

/// Half of the maximum buffer size. The buffer has to hold all headers of a request.
const HALF_BUFFER_BYTES: usize = 204 << 10;

/// Serves a connection until it is closed. After `stop`, the request in progress is finished.
pub(super) async fn serve(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    link: &ClientLink,
    respond: impl Fn(Request<Body>) -> BoxFuture<'static, Response<Body>>,
    connections: &Connections,
    stop: &CancellationToken,
) -> Result<(), BoxError> {
    let (mut reader, mut writer) = split(stream);
    let mut unread = Vec::new();
    let mut deadline = Instant::now() + FIRST_REQUEST_TIMEOUT;
    loop {
        let mut first = Cursor::new(unread);
        let stream = join((&mut first).chain(&mut reader), &mut writer);
        let busy = serve_while_busy(stream, link, &respond, &mut deadline, stop);
        let Some(partial) = Box::pin(busy).await? else {
            return Ok(writer.shutdown().await?);
        };
        unread = [&partial[..], &first.get_ref()[first.position() as usize..]].concat();
        drop((partial, first));
        if unread.is_empty() {
            unread.reserve(1);
            let read = tokio::select! {
                // A request that has arrived is read first.
                biased;
                read = reader.read_buf(&mut unread) => read?,
                () = stop.cancelled() => 0,
                () = sleep_until(deadline) => 0,
                () = connections.crowded() => 0,
            };
            if read == 0 {
                return Ok(writer.shutdown().await?);
            }
        }
    }
}

/// Serves requests with hyper until the connection is idle. Returns the bytes already read of the
/// next request, or `None` if the connection has ended.
async fn serve_while_busy(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    link: &ClientLink,
    respond: &impl Fn(Request<Body>) -> BoxFuture<'static, Response<Body>>,
    deadline: &mut Instant,
    stop: &CancellationToken,
) -> Result<Option<Bytes>, BoxError> {
    let requests = AtomicUsize::new(0);
    let unfinished = Arc::new(AtomicUsize::new(0));
    let service = service_fn(|request: Request<Incoming>| {
        requests.fetch_add(1, Relaxed);
        let responding = Unfinished::new(&unfinished);
        let request = request.map(|body| {
            if body.is_end_stream() {
                Body::empty()
            } else {
                Tracked::body(Body::new(body), Unfinished::new(&unfinished), true)
            }
        });
        respond(request).map(|mut response| {
            // hyper closes a connection with an unread body, but does not say so. The client would
            // then send its next request into the closed connection.
            if responding.0.load(Relaxed) > 1 {
                let close = HeaderValue::from_static("close");
                response.headers_mut().insert(CONNECTION, close);
            }
            Ok::<_, Infallible>(response.map(|body| Tracked::body(body, responding, false)))
        })
    });
    let mut builder = http1::Builder::new();
    builder.header_read_timeout(None);
    builder.max_buf_size(2 * link.buffer_bytes(HALF_BUFFER_BYTES));
    let mut serving = builder.serve_connection(TokioIo::new(stream), service);
    loop {
        tokio::select! {
            biased;
            served = poll_fn(|context| serving.poll_without_shutdown(context)) => return Ok(served.map(|()| None)?),
            () = stop.cancelled() => break,
            () = sleep(IDLE_AFTER) => {}
        }
        let is_busy = unfinished.load(Relaxed) > 0 || link.socket.is_blocked();
        if is_busy || requests.swap(0, Relaxed) > 0 {
            *deadline = Instant::now() + IDLE_TIMEOUT;
        } else if Instant::now() >= *deadline {
            return Err("no request was received in time".into());
        } else {
            return Ok(Some(serving.into_parts().read_buf));
        }
    }
    Pin::new(&mut serving).graceful_shutdown();
    poll_fn(|context| serving.poll_without_shutdown(context)).await?;
    Ok(None)
}

/// A guard that counts a request or a response as unfinished until it is dropped.
struct Unfinished(Arc<AtomicUsize>);

impl Unfinished {
    fn new(count: &Arc<AtomicUsize>) -> Self {
        count.fetch_add(1, Relaxed);
        Self(Arc::clone(count))
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

/// A request or response body that counts as unfinished until it ends.
struct Tracked {
    inner: Body,
    unfinished: Option<Unfinished>,
    is_request: bool,
}

impl Tracked {
    fn body(inner: Body, unfinished: Unfinished, is_request: bool) -> Body {
        Body::new(Self {
            inner,
            unfinished: Some(unfinished),
            is_request,
        })
    }
}

impl http_body::Body for Tracked {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(context));
        if frame.is_none() || self.inner.is_end_stream() {
            self.unfinished = None;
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

impl Drop for Tracked {
    fn drop(&mut self) {
        // The unread rest of a request must never be mistaken for the next request. So the
        // connection stays with hyper, which either reads that rest or closes it.
        if let Some(Unfinished(count)) = self.unfinished.as_ref().filter(|_| self.is_request) {
            count.fetch_add(1, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::{BodyExt, Full};
    use tokio::io::{DuplexStream, duplex};

    use super::*;
    use crate::listen::{ConnectionCounts, Port, connections::ConnectionLimits};

    /// Returns a connection to a server that responds with the path and the length of each request.
    /// It does not read the body of a request for `/unread`.
    fn connect() -> DuplexStream {
        let (client, socket) = duplex(1 << 10);
        tokio::spawn(async move {
            let respond = |request: Request<Body>| {
                let (head, mut body) = request.into_parts();
                if head.uri == "/unread" {
                    body = Body::empty();
                }
                let text = move |bytes: usize| Bytes::from(format!("[{} {bytes}]", head.uri));
                let respond = move |bytes| Response::new(Body::new(Full::new(text(bytes))));
                body.collect()
                    .map(move |result| respond(result.unwrap().to_bytes().len()))
                    .boxed()
            };
            let limits = ConnectionLimits::configured(8);
            let connections = Connections::new(Port::Client, limits, &ConnectionCounts::default());
            let link = ClientLink::default();
            let stop = CancellationToken::new();
            serve(socket, &link, respond, &connections, &stop).await
        });
        client
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_connection_outlasts_the_pool_of_a_load_balancer() {
        for (sent, seconds) in [("GET / HTTP/1.1\r\n\r\n", 620), ("GET / HT", 30)] {
            let mut client = connect();
            let start = Instant::now();
            client.write_all(sent.as_bytes()).await.unwrap();
            client.read_to_end(&mut Vec::new()).await.unwrap();
            assert_eq!(start.elapsed().as_secs(), seconds, "{sent:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_announces_the_end_of_a_connection_whose_request_is_unread() {
        for (path, body, is_closed) in [("/unread", "", true), ("/read", "x", false)] {
            let mut client = connect();
            let mut response = String::new();
            let request = format!("PUT {path} HTTP/1.1\r\ncontent-length: 1\r\n\r\n{body}");
            client.write_all(request.as_bytes()).await.unwrap();
            client.read_to_string(&mut response).await.unwrap();
            let is_announced = response.contains("connection: close");
            assert_eq!(is_announced, is_closed, "{response}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_pause_anywhere_loses_no_byte_and_begins_no_request() {
        let hidden = "GET /hidden HTTP/1.1\r\n\r\n";
        let requests = format!(
            "GET /a HTTP/1.1\r\n\r\nPUT /b HTTP/1.1\r\ncontent-length: 24\r\n\r\n{hidden}\
             GET /c HTTP/1.1\r\nconnection: close\r\n\r\n"
        );
        for cut in 0..requests.len() {
            let mut client = connect();
            let (before, after) = requests.split_at(cut);
            client.write_all(before.as_bytes()).await.unwrap();
            sleep(5 * IDLE_AFTER).await;
            client.write_all(after.as_bytes()).await.unwrap();
            let mut responses = String::new();
            client.read_to_string(&mut responses).await.unwrap();
            let bodies: Vec<_> = responses.split(['[', ']']).skip(1).step_by(2).collect();
            assert_eq!(bodies, ["/a 0", "/b 24", "/c 0"], "after {before:?}");
        }
    }
}
