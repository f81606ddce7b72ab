//! A layer around a listener's services that measures each call until it ends, and creates a
//! tracing span for it.
//!
//! A call ends when its response has been sent or dropped, so a stream that a client abandons is
//! counted too. The status of a gRPC call is in its trailers, or in its headers if it has no body.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Instant,
};

use bytes::Buf;
use http::{HeaderMap, Request, Response, header::CONTENT_TYPE};
use http_body::{Body, Frame, SizeHint};
use pin_project_lite::pin_project;
use tonic::Code;
use tower::{Layer, Service};
use tracing::{Span, field::Empty};

use super::{
    activity::{Activity, Observed},
    metrics::{Metrics, RequestTimes},
    request_names::{self, CANCELLED, RequestName, UNKNOWN},
    traces,
};
use crate::readiness::{QUORUM_PATH, READY_PATH};

const GRPC_STATUS: &str = "grpc-status";

/// The statuses that indicate a server fault.
const FAULTS: [&str; 6] = [
    "DATA_LOSS",
    "DEADLINE_EXCEEDED",
    "INTERNAL",
    "UNAVAILABLE",
    UNKNOWN,
    "5xx",
];

/// The kind of callers that a listener serves, which determines how requests are traced.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Callers {
    /// Clients, each of whose requests is traced.
    Clients,
    /// Peers and operators. Their own work is not traced, but a request made on behalf of a client
    /// joins that client's trace.
    Others,
}

/// A layer that counts the requests of one listener.
#[derive(Clone)]
pub struct RequestLayer {
    times: RequestTimes,
    activity: Activity,
    callers: Callers,
}

/// A service whose requests are counted and traced.
#[derive(Clone)]
pub struct Counted<S> {
    inner: S,
    layer: RequestLayer,
}

impl RequestLayer {
    #[must_use]
    pub fn new(metrics: &Metrics, callers: Callers) -> Self {
        Self {
            times: metrics.requests.clone(),
            activity: metrics.activity.clone(),
            callers,
        }
    }

    /// Starts measuring a request.
    fn begin(&self, request: &mut Request<impl Sized>) -> Call {
        let headers = request.headers();
        let is_grpc = is_grpc(headers);
        let path = request.uri().path();
        let name = if is_grpc {
            request_names::of_path(path)
        } else {
            request_names::of_http(request.method(), path)
        };
        let span = self.span(name, headers);
        let is_check = name.service == "Health" || [READY_PATH, QUORUM_PATH].contains(&path);
        let is_from_client = self.callers == Callers::Clients && !is_check;
        let observed = is_from_client.then(|| self.activity.begin(request, is_grpc));
        Call {
            times: self.times.clone(),
            name,
            is_grpc,
            begun: Instant::now(),
            status: None,
            failure_inside: None,
            span,
            observed,
        }
    }

    fn span(&self, name: RequestName, headers: &HeaderMap) -> Span {
        if self.callers == Callers::Others && !traces::is_traced(headers) {
            return Span::none();
        }
        let span = tracing::debug_span!(
            "request",
            otel.name = %name,
            otel.kind = "server",
            otel.status_code = Empty,
            status = Empty,
        );
        traces::continue_trace(&span, headers);
        span
    }
}

/// Returns `true` if a request is a gRPC call.
pub fn is_grpc(headers: &HeaderMap) -> bool {
    let kind = headers.get(CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

impl<S> Layer<S> for RequestLayer {
    type Service = Counted<S>;

    fn layer(&self, inner: S) -> Counted<S> {
        Counted {
            inner,
            layer: self.clone(),
        }
    }
}

impl<S, Q, A> Service<Request<Q>> for Counted<S>
where
    S: Service<Request<Q>, Response = Response<A>, Error = Infallible>,
{
    type Response = Response<CountedBody<A>>;
    type Error = Infallible;
    type Future = PendingResponse<S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Q>) -> Self::Future {
        let call = self.layer.begin(&mut request);
        let inner = call.span.in_scope(|| self.inner.call(request));
        PendingResponse {
            inner,
            call: Some(call),
        }
    }
}

pin_project! {
    /// The future of a response whose call is being measured.
    pub struct PendingResponse<F> {
        #[pin]
        inner: F,
        // Moved into the response body once the response is ready.
        call: Option<Call>,
    }
}

impl<F, A> Future for PendingResponse<F>
where
    F: Future<Output = Result<Response<A>, Infallible>>,
{
    type Output = Result<Response<CountedBody<A>>, Infallible>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        let response = {
            let _in_span = this.call.as_ref().map(|call| call.span.enter());
            ready!(this.inner.poll(context))?
        };
        let mut call = this.call.take().expect("it is not polled after its end");
        if let Some(failed) = response.extensions().get::<FailedBlobs>() {
            call.failure_inside = failed.worst();
            for (code, count) in &failed.0 {
                call.times.record_failed_blobs(code, *count);
            }
        }
        call.headers(response.status(), response.headers());
        Poll::Ready(Ok(response.map(|inner| CountedBody { inner, call })))
    }
}

/// An extension of a gRPC response that is OK although some blobs in it failed. The call is counted
/// with the worst of their status codes.
#[derive(Clone, Default)]
pub struct FailedBlobs(BTreeMap<&'static str, u64>);

impl FailedBlobs {
    pub fn add(&mut self, code: Code) {
        *self.0.entry(request_names::of_grpc_code(code)).or_default() += 1;
    }

    fn worst(&self) -> Option<&'static str> {
        let worst = self
            .0
            .iter()
            .max_by_key(|(code, count)| (FAULTS.contains(code), **count));
        worst.map(|(code, _)| *code)
    }
}

/// A call in progress. It is recorded exactly once, when this value is dropped.
struct Call {
    times: RequestTimes,
    name: RequestName,
    is_grpc: bool,
    begun: Instant,
    status: Option<&'static str>,
    failure_inside: Option<&'static str>,
    span: Span,
    observed: Option<Observed>,
}

impl Call {
    fn headers(&mut self, status: http::StatusCode, headers: &HeaderMap) {
        if self.is_grpc {
            return self.trailers(headers);
        }
        self.status = Some(request_names::of_http_status(status));
        if let Some(observed) = &mut self.observed {
            observed.set_http_status(status);
        }
    }

    fn trailers(&mut self, trailers: &HeaderMap) {
        if let Some(status) = trailers.get(GRPC_STATUS) {
            self.status = Some(request_names::of_grpc_status(status.as_bytes()));
            if let Some((observed, message)) =
                self.observed.as_mut().zip(trailers.get("grpc-message"))
            {
                observed.describe(message);
            }
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let status = self.failure_inside.or(self.status).unwrap_or(CANCELLED);
        let took = self.begun.elapsed();
        let is_fault = FAULTS.contains(&status);
        self.times.record(self.name, status, is_fault, took);
        if let Some(observed) = self.observed.take() {
            observed.end(self.name, status, is_fault, took);
        }
        self.span.record("status", status);
        if is_fault {
            self.span.record("otel.status_code", "error");
        }
    }
}

/// A response body that records its call when it is dropped.
pub struct CountedBody<B> {
    inner: B,
    call: Call,
}

impl<B: Body + Unpin> Body for CountedBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        let this = &mut *self;
        let frame = {
            let _in_span = this.call.span.enter();
            ready!(Pin::new(&mut this.inner).poll_frame(context))
        };
        match &frame {
            Some(Ok(frame)) => {
                if let Some(trailers) = frame.trailers_ref() {
                    this.call.trailers(trailers);
                }
                if let (Some(observed), Some(data)) = (&mut this.call.observed, frame.data_ref()) {
                    observed.add_sent(data.remaining() as u64);
                }
            }
            Some(Err(_)) | None => _ = this.call.status.get_or_insert(UNKNOWN),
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

#[cfg(test)]
mod tests;
