//! The task of one connection: it detects HTTP/1.1 or HTTP/2, and passes the requests on.

use std::{
    convert::Infallible,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture};
use http::{HeaderValue, Request, Response, header::DATE};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::timeout,
};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tower::BoxError;
use weir_core::clock::system_now;
use weir_net::http2::{self, Http2Settings};

use super::{
    accept::{Accepted, first_request_deadline},
    deadline::with_deadline,
    hangup::Hangup,
    proxies::Proxies,
    request_end::after_request_end,
};
use crate::telemetry::requests::is_grpc;

/// Deadline for the headers of the first HTTP/1.1 request on a connection.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Deadline for those of each later one. A load balancer has to be the one that closes an idle
/// connection, or it may send a request just as the node does. The most patient keep theirs for 600 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(620);

/// The services of a port.
pub(super) type Respond =
    Box<dyn Fn(Request<Body>) -> BoxFuture<'static, Response<Body>> + Send + Sync>;

/// What the connections of a port share.
pub(super) struct Protocols {
    pub(super) http2: Http2Settings,
    /// `true` if HTTP/1.1 is accepted, too.
    pub(super) http1: bool,
    pub(super) proxies: Proxies,
    pub(super) respond: Respond,
    /// Ends each connection after its requests in progress.
    pub(super) stop: CancellationToken,
}

impl Protocols {
    /// Serves a connection until it is closed.
    pub(super) async fn serve(self: Arc<Self>, stream: Accepted) {
        let hangup = Hangup::default();
        let served = tokio::select! {
            biased;
            () = hangup.closed() => return,
            served = self.detect_and_serve(stream, &hangup) => served,
        };
        if let Err(error) = served {
            tracing::debug!(%error, "a connection failed");
        }
    }

    async fn detect_and_serve(
        &self,
        mut stream: Accepted,
        hangup: &Hangup,
    ) -> Result<(), BoxError> {
        let connection = stream.connection().clone();
        let respond = |mut request: Request<Body>| {
            let mut connection = connection.clone();
            self.proxies.resolve(&mut connection, request.headers());
            request.extensions_mut().insert(connection);
            request.extensions_mut().insert(hangup.clone());
            after_request_end(request, |request| with_deadline(request, &self.respond))
        };
        // A token of its own, or all connections would poll one mutex.
        let stop = self.stop.child_token();
        let is_http2 = tokio::select! {
            is_http2 = stream.is_http2() => is_http2,
            () = first_request_deadline(stop.clone()) => return Ok(()),
        };
        if is_http2? || !self.http1 {
            let respond = |request: Request<Body>| match is_grpc(request.headers()) {
                true => respond(request),
                false => respond(request).map(with_date).boxed(),
            };
            return http2::serve(stream, &self.http2, respond, stop.cancelled()).await;
        }
        serve_http1(stream, respond, &stop).await
    }
}

async fn serve_http1(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    respond: impl Fn(Request<Body>) -> BoxFuture<'static, Response<Body>>,
    stop: &CancellationToken,
) -> Result<(), BoxError> {
    let has_request = AtomicBool::new(false);
    let service = service_fn(|request: Request<Incoming>| {
        has_request.store(true, Relaxed);
        respond(request.map(Body::new)).map(Ok::<_, Infallible>)
    });
    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT);
    let mut serving = pin!(builder.serve_connection(TokioIo::new(stream), service));
    let until_closed = async {
        match timeout(FIRST_REQUEST_TIMEOUT, serving.as_mut()).await {
            Ok(served) => Ok(served?),
            Err(_) if has_request.load(Relaxed) => Ok(serving.as_mut().await?),
            Err(elapsed) => Err(elapsed.into()),
        }
    };
    tokio::select! {
        // A request that has arrived is read first.
        biased;
        served = until_closed => return served,
        () = stop.cancelled() => {}
    }
    serving.as_mut().graceful_shutdown();
    Ok(serving.await?)
}

/// HTTP caches need the header, which hyper adds to responses by HTTP/1.1.
fn with_date(mut response: Response<Body>) -> Response<Body> {
    if let Ok(date) = HeaderValue::try_from(httpdate::fmt_http_date(system_now())) {
        response.headers_mut().entry(DATE).or_insert(date);
    }
    response
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt, duplex},
        time::Instant,
    };

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_idle_connection_outlasts_the_pool_of_a_load_balancer() {
        for (sent, seconds) in [("GET / HTTP/1.1\r\n\r\n", 620), ("GET / HT", 30)] {
            let (mut client, socket) = duplex(1 << 10);
            tokio::spawn(async move {
                let respond = |_| async { Response::new(Body::empty()) }.boxed();
                serve_http1(socket, respond, &CancellationToken::new()).await
            });
            let start = Instant::now();
            client.write_all(sent.as_bytes()).await.unwrap();
            client.read_to_end(&mut Vec::new()).await.unwrap();
            assert_eq!(start.elapsed().as_secs(), seconds, "{sent:?}");
        }
    }
}
