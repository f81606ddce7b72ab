//! The task of one connection: it detects HTTP/1.1 or HTTP/2, and passes the requests on.

use std::{convert::Infallible, pin::pin, sync::Arc, time::SystemTime};

use futures::{FutureExt, future::BoxFuture};
use http::{HeaderValue, Request, Response, header::DATE};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tower::BoxError;
use weir_cluster::http2::{self, Http2Settings};

use super::{accept::Accepted, deadline::with_deadline, hangup::Hangup};
use crate::telemetry::requests::is_grpc;

/// The services of a port.
pub(super) type Respond =
    Box<dyn Fn(Request<Body>) -> BoxFuture<'static, Response<Body>> + Send + Sync>;

/// What the connections of a port share.
pub(super) struct Protocols {
    pub(super) http2: Http2Settings,
    /// `true` if HTTP/1.1 is accepted, too.
    pub(super) http1: bool,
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
            request.extensions_mut().insert(connection.clone());
            request.extensions_mut().insert(hangup.clone());
            with_deadline(request, &self.respond)
        };
        // A token of its own, or all connections would poll one mutex.
        let stop = self.stop.child_token();
        let Some(is_http2) = stop.run_until_cancelled(stream.is_http2()).await else {
            return Ok(());
        };
        if is_http2? || !self.http1 {
            let respond = |request: Request<Body>| match is_grpc(request.headers()) {
                true => respond(request),
                false => respond(request).map(with_date).boxed(),
            };
            return http2::serve(stream, &self.http2, respond, stop.cancelled()).await;
        }
        let service = service_fn(|request: Request<Incoming>| {
            respond(request.map(Body::new)).map(Ok::<_, Infallible>)
        });
        let mut builder = http1::Builder::new();
        // The timer enables the deadline of 30 s for the headers of a request.
        builder.timer(TokioTimer::new());
        let mut serving = pin!(builder.serve_connection(TokioIo::new(stream), service));
        if let Some(served) = stop.run_until_cancelled(serving.as_mut()).await {
            return Ok(served?);
        }
        serving.as_mut().graceful_shutdown();
        Ok(serving.await?)
    }
}

/// HTTP caches need the header, which hyper adds to responses by HTTP/1.1.
fn with_date(mut response: Response<Body>) -> Response<Body> {
    if let Ok(date) = HeaderValue::try_from(httpdate::fmt_http_date(SystemTime::now())) {
        response.headers_mut().entry(DATE).or_insert(date);
    }
    response
}
