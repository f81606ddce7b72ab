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

use futures::future::Either;
use http::{HeaderMap, Request, Response};
use http_body_util::BodyExt;
use tonic::{Status, body::Body, metadata::MetadataValue, server::NamedService, service::Routes};
use tower::{Service, ServiceExt};
use weir_core::blob::SMALL_BLOB_BYTES;
use weir_server::{
    config::ApiConfig,
    listen::admission::{
        LIST_WEIGHT, Limits,
        call_memory::CallMemory,
        calls::counted,
        contention::ResponseWatch,
        memory_budget::MemoryPermit,
        request::{AdmittedBody, RequestError},
        response::attach_permit,
    },
    telemetry::requests::is_grpc,
};
use weir_service::Error;

use super::{action_cache::update_bytes, framing::GrpcFraming, gzip::Gzip, method::method_name};

/// The methods whose request has lists of names, which are checked after they are decoded.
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

/// The methods whose response holds memory until the client has read it.
const READ_METHODS: [&str; 6] = [
    "Read",
    "BatchReadBlobs",
    "GetTree",
    "SplitBlob",
    "GetActionResult",
    "UpdateActionResult",
];

/// Part of `api.memory_bytes` that requests on the admin port may take beside it: a quarter.
const ADMIN_SHARE: u64 = 4;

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

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if let Some(status) = unsupported_encoding(request.headers()) {
            return Box::pin(async { Ok(status.into_http()) });
        }
        let call = match self.limits.calls.admit(request.extensions()) {
            Ok(call) => call,
            Err(error) => return Box::pin(async { Ok(Status::from(error).into_http()) }),
        };
        let memory = Arc::new(CallMemory::default());
        request.extensions_mut().insert(memory.clone());
        let is_update = method_name(&request) == "UpdateActionResult";
        let result_bytes = self.limits.max_result_bytes;
        let limit = match is_update {
            true => update_bytes(result_bytes),
            false => self.message_bytes,
        };
        let (framing, first_bytes) = match method_name(&request) {
            "Write" => (GrpcFraming::new(limit), SMALL_BLOB_BYTES),
            "ServerReflectionInfo" => (GrpcFraming::new(limit), 0),
            // Of the admin port: a stream of messages, each with a list.
            "RestoreRefs" => (GrpcFraming::new(limit).weighing(LIST_WEIGHT), 0),
            name if LIST_METHODS.contains(&name) => {
                (GrpcFraming::single(limit).weighing(LIST_WEIGHT), 0)
            }
            _ => (GrpcFraming::single(limit), 0),
        };
        let (watch, gzip) = match READ_METHODS.contains(&method_name(&request)) {
            true => (
                self.limits.watch_response(request.extensions()),
                Gzip::negotiate(&request, &self.limits),
            ),
            false => (ResponseWatch::default(), None),
        };
        let (head, body) = request.into_parts();
        let (sender, limits) = (&head.extensions, &self.limits);
        let body = AdmittedBody::new(body, sender, framing, limits, first_bytes, memory.clone());
        let body = Body::new(body.map_err(move |error| match error {
            RequestError::TooLong(long) if is_update && long.limit_bytes > 0 => {
                Status::from(Error::ResultTooLarge(result_bytes))
            }
            error => Status::from(error),
        }));
        let response = self.inner.call(Request::from_parts(head, body));
        Box::pin(async move {
            let response = response.await;
            drop(memory);
            let mut response = attach_permit(response?, Body::new);
            if let Some(gzip) = gzip {
                response = gzip.apply(response);
            }
            Ok(response.map(|body| Body::new(counted(watch.body(body), call))))
        })
    }
}

/// The status that gRPC prescribes for compressed messages, which no method accepts.
fn unsupported_encoding(headers: &HeaderMap) -> Option<Status> {
    headers
        .get("grpc-encoding")
        .filter(|it| *it != "identity")?;
    let mut status = Status::unimplemented(
        "grpc-encoding is not supported; turn off gRPC message compression in the client",
    );
    let accepted = MetadataValue::from_static("identity");
    status
        .metadata_mut()
        .insert("grpc-accept-encoding", accepted);
    Some(status)
}

/// Puts the routes of the admin port under admission control, with a budget of their own: clients
/// must not be able to lock operators out.
pub fn admit_operators(routes: Routes, config: &ApiConfig) -> Routes {
    let limits = Limits::new(&ApiConfig {
        memory_bytes: config.memory_bytes / ADMIN_SHARE,
        ..config.clone()
    });
    let routes = routes.prepare();
    let admitted = Admission::new(routes.clone(), &limits, super::REQUEST_BYTES);
    let serve = move |request: Request<axum::body::Body>| {
        let (request, routes, admitted) =
            (request.map(Body::new), routes.clone(), admitted.clone());
        match is_grpc(request.headers()) {
            true => Either::Left(admitted.oneshot(request)),
            // The pages limit what they read themselves.
            false => Either::Right(routes.oneshot(request)),
        }
    };
    Routes::from(axum::Router::new().fallback_service(tower::service_fn(serve)))
}

/// Puts a permit into a response, whose body holds it from then on.
pub fn with_permit<T>(message: T, permit: MemoryPermit) -> tonic::Response<T> {
    let mut response = tonic::Response::new(message);
    response.extensions_mut().insert(Arc::new(permit));
    response
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use futures::{FutureExt, StreamExt, stream};
    use tonic::Code;
    use weir_auth::{
        access::{Access, AccessSource, Identity},
        tls::CertificateNames,
    };
    use weir_server::listen::{Port, caller::Connection};

    use super::*;

    /// A request that announces a message of 4 MiB, and sends none of it.
    fn announcement(host: u8, ends: bool) -> Request<Body> {
        let prefix = Ok::<_, Infallible>(Bytes::from_static(&[0, 0, 0x40, 0, 0]));
        let silence = stream::pending().take(usize::from(!ends));
        let body = axum::body::Body::from_stream(stream::iter([prefix]).chain(silence));
        let mut request = Request::new(Body::new(body));
        request.extensions_mut().insert(Connection {
            port: Port::Client,
            local_port: 8980,
            address: Some(([192, 0, 2, host], 7).into()),
            identity: Identity::Anonymous,
            is_secure: false,
            is_tls: false,
            route: Default::default(),
            access: None,
            notes: None,
            via: Default::default(),
        });
        request
    }

    async fn read(request: Request<Body>) -> Result<Response<Body>, Infallible> {
        request.into_body().collect().await.unwrap();
        Ok(Response::new(Body::empty()))
    }

    #[tokio::test(start_paused = true)]
    async fn one_caller_cannot_take_all_memory_for_requests() {
        let limits = Limits::new(&ApiConfig::default());
        let mut service = Admission::new(tower::service_fn(read), &limits, 4 << 20);
        let mut silent = [1; 20].map(|host| service.call(announcement(host, false)));
        for call in &mut silent {
            assert!(call.now_or_never().is_none());
        }
        let other = service.call(announcement(2, true));
        assert!(other.now_or_never().is_some(), "another caller waits");
        let mut own = service.call(announcement(1, true));
        assert!((&mut own).now_or_never().is_none());
        drop(silent);
        own.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn guests_from_many_addresses_leave_memory_to_callers_with_rights() {
        let rules = r#"rule = [{ who = "certificate:*", may = "pull" },
                               { who = "anyone", may = "pull" }]"#;
        let access = AccessSource::fixed(Access::parse(rules).unwrap());
        let limits = Limits::new(&ApiConfig::default());
        let mut service = Admission::new(tower::service_fn(read), &limits, 4 << 20);
        let mut call = |host, identity, ends| {
            let mut request = announcement(host, ends);
            let connection = request.extensions_mut().get_mut::<Connection>().unwrap();
            (connection.identity, connection.access) = (identity, access.now());
            service.call(request)
        };
        let guests = (1..=200).map(|host| call(host, Identity::Anonymous, false));
        let mut guests: Vec<_> = guests.collect();
        for guest in &mut guests {
            assert!(guest.now_or_never().is_none());
        }
        let names = CertificateNames {
            common: Some("ci".into()),
            ..CertificateNames::default()
        };
        let known = call(1, Identity::Certificate(names.into()), true);
        assert!(known.now_or_never().is_some(), "it waits for guests");
    }

    /// A request of 4 MiB that sends one byte every ten seconds, well within the stall timeout.
    fn trickle(host: u8) -> Request<Body> {
        let prefix = stream::iter([Bytes::from_static(&[0, 0, 0x40, 0, 0])]);
        let bytes = stream::repeat(Bytes::from_static(&[0])).then(async |byte| {
            tokio::time::sleep(Duration::from_secs(10)).await;
            byte
        });
        let body = axum::body::Body::from_stream(prefix.chain(bytes).map(Ok::<_, Infallible>));
        announcement(host, false).map(|_| Body::new(body))
    }

    #[tokio::test(start_paused = true)]
    async fn slow_requests_keep_their_memory_only_until_others_need_it() {
        let limits = Limits::new(&ApiConfig {
            memory_bytes: 512 << 20,
            ..ApiConfig::default()
        });
        let respond = async |request: Request<Body>| {
            let status = request.into_body().collect().await.err();
            Ok(status.unwrap_or_else(|| Status::ok("")).into_http())
        };
        let mut service = Admission::new(tower::service_fn(respond), &limits, 4 << 20);
        let code = |response: Result<Response<Body>, Infallible>| {
            Status::from_header_map(response.unwrap().headers())
                .unwrap()
                .code()
        };
        // Together they hold the half of the budget that guests may have.
        let slow = [1, 1, 1, 1, 2, 2, 2, 2].map(|host| tokio::spawn(service.call(trickle(host))));
        tokio::time::sleep(Duration::from_secs(600)).await;
        assert!(slow.iter().all(|call| !call.is_finished()));
        assert_eq!(code(service.call(announcement(3, true)).await), Code::Ok);
        let (displaced, ..) = futures::future::select_all(slow).await;
        assert_eq!(code(displaced.unwrap()), Code::Unavailable);
    }

    #[tokio::test(start_paused = true)]
    async fn messages_on_the_admin_port_take_memory_and_pages_do_not() {
        let handler = async |body: axum::body::Body| drop(body.collect().await);
        let routes = Routes::from(axum::Router::new().fallback(handler));
        let routes = admit_operators(routes, &ApiConfig::default());
        let call = |ends| {
            let mut request = announcement(1, ends);
            let grpc = http::HeaderValue::from_static("application/grpc");
            request.headers_mut().insert("content-type", grpc);
            Box::pin(routes.clone().oneshot(request))
        };
        let mut silent = [false; 4].map(call);
        for call in &mut silent {
            assert!(call.now_or_never().is_none());
        }
        assert!(call(true).now_or_never().is_none());
        let page = routes.clone().oneshot(announcement(1, true));
        assert!(page.now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn one_message_cannot_take_all_memory_for_requests() {
        let limits = Limits::new(&ApiConfig::default());
        let mut service = Admission::new(tower::service_fn(read), &limits, 64 << 20);
        let prefix = Ok::<_, Infallible>(Bytes::from_static(&[0, 4, 0, 0, 0]));
        let body = axum::body::Body::from_stream(stream::iter([prefix]).chain(stream::pending()));
        let mut silent = service.call(announcement(1, false).map(|_| Body::new(body)));
        assert!((&mut silent).now_or_never().is_none());
        let other = service.call(announcement(2, true));
        assert!(other.now_or_never().is_some(), "another caller waits");
    }

    #[tokio::test(start_paused = true)]
    async fn lists_take_memory_for_their_decoded_entries() {
        let limits = Limits::new(&ApiConfig::default());
        let mut service = Admission::new(tower::service_fn(read), &limits, 4 << 20);
        let mut fetch = |ends| {
            let mut request = announcement(1, ends);
            *request.uri_mut() = http::Uri::from_static("/Fetch/FetchBlob");
            service.call(request)
        };
        // Each may be 96 MiB of empty qualifiers.
        let mut silent = [false; 5].map(&mut fetch);
        for call in &mut silent {
            assert!(call.now_or_never().is_none());
        }
        assert!(fetch(true).now_or_never().is_none());
    }
}
