//! The task that serves one connection: it detects HTTP/1.1 or HTTP/2, and dispatches the requests.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture};
use http::{HeaderValue, Request, Response, header::DATE};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tower::BoxError;
use weir_core::clock::system_now;
use weir_net::http2::{self, Http2Settings};

use super::{
    Port, SlowLink,
    accept::{Accepted, first_request_deadline},
    connections::Connections,
    deadline::with_deadline,
    http1,
    proxies::Proxies,
    request_end::after_request_end,
};
use crate::{readiness::READY_PATH, telemetry::requests::is_grpc};

/// The longest interval between the health checks of common load balancers.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(300);

/// The function that handles every request on a port.
pub(super) type Respond =
    Box<dyn Fn(Request<Body>) -> BoxFuture<'static, Response<Body>> + Send + Sync>;

/// The state that all connections of a port share.
pub(super) struct Protocols {
    pub(super) http2: Http2Settings,
    /// `true` if HTTP/1.1 is accepted, too.
    pub(super) http1: bool,
    pub(super) proxies: Proxies,
    pub(super) connections: Arc<Connections>,
    pub(super) respond: Respond,
    /// The time of the last health check. The blocking mutex is held only to copy it.
    pub(super) checked_at: Mutex<Option<Instant>>,
}

impl Protocols {
    /// Returns `true` if a load balancer appears to check the health of this port.
    pub(super) fn has_health_checks(&self) -> bool {
        self.checked_at
            .lock()
            .is_some_and(|at| at.elapsed() <= MAX_CHECK_INTERVAL)
    }

    /// Serves a connection until it is closed, or until its requests have finished after `stop`.
    pub(super) async fn serve(self: Arc<Self>, stream: Accepted, stop: CancellationToken) {
        if let Err(error) = self.detect_and_serve(Box::new(stream), stop).await {
            tracing::debug!(%error, "a connection failed");
        }
    }

    async fn detect_and_serve(
        &self,
        mut stream: Box<Accepted>,
        stop: CancellationToken,
    ) -> Result<(), BoxError> {
        let connection = stream.connection().clone();
        let link = stream.link.clone();
        let speed = link.socket.speed.clone();
        let respond = |mut request: Request<Body>| {
            let mut connection = connection.clone();
            if connection.port == Port::Peer {
                request = request.map(http2::prefixes_apart);
            }
            let path = request.uri().path();
            if path.starts_with(READY_PATH) || path.starts_with("/grpc.health.") {
                *self.checked_at.lock() = Some(Instant::now());
            }
            self.proxies.resolve(&mut connection, request.headers());
            request.extensions_mut().insert(connection);
            if let Some(speed) = speed.as_ref().filter(|speed| speed.may_be_slow()) {
                request.extensions_mut().insert(SlowLink(Arc::clone(speed)));
            }
            after_request_end(request, |request| with_deadline(request, &self.respond))
        };
        let is_http2 = tokio::select! {
            is_http2 = stream.is_http2() => is_http2,
            () = first_request_deadline(stop.clone()) => return Ok(()),
        };
        if !is_http2? && self.http1 {
            return http1::serve(stream, &link, respond, &self.connections, &stop).await;
        }
        let is_used = AtomicBool::new(false);
        let respond = |request: Request<Body>| {
            is_used.store(true, Relaxed);
            if is_grpc(request.headers()) {
                respond(request)
            } else {
                respond(request).map(with_date).boxed()
            }
        };
        let displaced = async {
            loop {
                self.connections.crowded().await;
                if connection.port != Port::Peer && !is_used.swap(false, Relaxed) {
                    return;
                }
            }
        };
        let end = stop.run_until_cancelled(displaced).map(drop);
        Box::pin(http2::serve_client(stream, &self.http2, link, respond, end)).await
    }
}

/// Adds the `Date` header, which HTTP caches need. For HTTP/1.1, hyper adds it itself.
fn with_date(mut response: Response<Body>) -> Response<Body> {
    if let Ok(date) = HeaderValue::try_from(httpdate::fmt_http_date(system_now())) {
        response.headers_mut().entry(DATE).or_insert(date);
    }
    response
}
