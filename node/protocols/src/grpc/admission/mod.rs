//! Admission control in front of every gRPC service.
//!
//! The tempting alternative, tonic's own limits, bounds the size of a message but not
//! their number, and reserves as much memory as the length prefix claims.

use std::{
    convert::Infallible,
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, future::Either};
use http::{HeaderMap, Request, Response};
use http_body::Frame;
use http_body_util::StreamBody;
use tonic::{Status, body::Body, metadata::MetadataValue, server::NamedService, service::Routes};
use tower::{Service, ServiceExt};
use weir_cache::Error;
use weir_listener::{
    listen::admission::{
        LIST_WEIGHT, Limits,
        memory_budget::MemoryPermit,
        request::{RequestBody, RequestError, TooLong},
        response::ResponsePermit,
    },
    telemetry::requests::is_grpc,
};

use super::{
    action_cache::max_update_bytes,
    framing::{self, GrpcFraming},
    gzip::Gzip,
    method::method_name,
};

/// Methods whose requests contain lists of names, which can only be checked after decoding.
const LIST_METHODS: [&str; 10] = [
    "AddPin",
    "RemovePins",
    "ListPins",
    "FetchBlob",
    "FetchDirectory",
    "PushBlob",
    "PushDirectory",
    "UpdateReference",
    "GetActionResult",
    "UpdateActionResult",
];

/// Methods whose responses may be large enough to be worth compressing.
const READ_METHODS: [&str; 6] = [
    "Read",
    "BatchReadBlobs",
    "GetTree",
    "SplitBlob",
    "GetActionResult",
    "UpdateActionResult",
];

/// A service with admission control.
#[derive(Clone)]
pub(crate) struct Admission<S> {
    inner: S,
    limits: Arc<Limits>,
    message_bytes: usize,
}

impl<S> Admission<S> {
    /// Wraps a service; messages of more than `message_bytes` are rejected.
    pub(crate) fn new(inner: S, limits: &Arc<Limits>, message_bytes: usize) -> Self {
        Self {
            inner,
            limits: limits.clone(),
            message_bytes,
        }
    }
}

impl<S: NamedService> NamedService for Admission<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for Admission<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        if let Some(status) = unsupported_encoding(request.headers()) {
            return Box::pin(async { Ok(status.into_http()) });
        }
        let (mut head, body) = request.into_parts();
        let call = match self.limits.admit(&head.headers, &mut head.extensions) {
            Ok(call) => call,
            Err(error) => return Box::pin(async { Ok(Status::from(error).into_http()) }),
        };
        let body = RequestBody::new(body, &call, &head.extensions);
        let request = Request::from_parts(head, Body::empty());
        let is_update = method_name(&request) == "UpdateActionResult";
        let result_bytes = self.limits.max_result_bytes;
        let limit = if is_update {
            max_update_bytes(result_bytes)
        } else {
            self.message_bytes
        };
        let to_status = move |error| match error {
            RequestError::TooLong(TooLong {
                limit_bytes: 1.., ..
            }) if is_update => Status::from(Error::ResultTooLarge(result_bytes)),
            error => Status::from(error),
        };
        let name = method_name(&request);
        let framing = match name {
            "Write" | "ServerReflectionInfo" => GrpcFraming::new(limit),
            // This method of the admin port takes a stream of messages, each with a list.
            "RestoreRefs" => GrpcFraming::new(limit).weighing(LIST_WEIGHT),
            name if LIST_METHODS.contains(&name) => {
                GrpcFraming::single(limit).weighing(LIST_WEIGHT)
            }
            _ => GrpcFraming::single(limit),
        };
        let body = match name {
            "Write" => body_of(framing::streamed(body, framing).map_err(to_status)),
            _ => body_of(framing::admitted(body, framing).map_err(to_status)),
        };
        let gzip = READ_METHODS
            .contains(&name)
            .then(|| Gzip::negotiate(&request, &self.limits));
        let response = self.inner.call(request.map(|_| body));
        Box::pin(async move {
            call.begin().await;
            let mut response = response.await?;
            if let Some(gzip) = gzip.flatten() {
                response = gzip.apply(response);
            }
            Ok(call.respond(response).await)
        })
    }
}

fn body_of(data: impl Stream<Item = Result<Bytes, Status>> + Send + 'static) -> Body {
    // tonic polls a body again after its end.
    Body::new(StreamBody::new(data.map_ok(Frame::data).fuse()))
}

/// Returns the error that gRPC prescribes if the request uses message compression, which no method
/// accepts.
fn unsupported_encoding(headers: &HeaderMap) -> Option<Status> {
    headers
        .get("grpc-encoding")
        .filter(|value| *value != "identity")?;
    let mut status = Status::unimplemented(
        "grpc-encoding is not supported; turn off gRPC message compression in the client",
    );
    let accepted = MetadataValue::from_static("identity");
    status
        .metadata_mut()
        .insert("grpc-accept-encoding", accepted);
    Some(status)
}

/// Puts the routes of the admin port under admission control.
pub fn admit_operators(routes: Routes, limits: &Arc<Limits>) -> Routes {
    let routes = routes.prepare();
    let admitted = Admission::new(routes.clone(), limits, super::MAX_REQUEST_BYTES);
    let serve = move |request: Request<axum::body::Body>| {
        let request = request.map(Body::new);
        let routes = routes.clone();
        let admitted = admitted.clone();
        if is_grpc(request.headers()) {
            Either::Left(admitted.oneshot(request))
        } else {
            // The web pages enforce their own limits on request bodies.
            Either::Right(routes.oneshot(request))
        }
    };
    Routes::from(axum::Router::new().fallback_service(tower::service_fn(serve)))
}

/// Creates a response whose body holds the memory permit until it is dropped.
pub fn with_permit<T>(message: T, permit: MemoryPermit) -> tonic::Response<T> {
    let mut response = tonic::Response::new(message);
    response
        .extensions_mut()
        .insert(ResponsePermit::from(permit));
    response
}

#[cfg(test)]
mod tests;
