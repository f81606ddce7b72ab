//! The way to the server: adds the credentials to each request, and repeats a request whose
//! connection has failed. All calls of build tools may be repeated.

mod connection;
mod dialer;
mod lane;
mod watched;

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use async_trait::async_trait;
use http::{
    HeaderMap, HeaderValue, Request, Response, StatusCode, Uri,
    header::{AUTHORIZATION, CONNECTION, TE},
    request::Parts,
};
use tonic::{Code, Status, body::Body};
use weir_net::{outbound::Socket, retry::Retries};
use weir_reapi::client::Client;

use self::{dialer::Dialer, lane::Lane};
use crate::{Host, payload::Payload};

/// The headers that concern only the connection to the proxy, or that claim an identity.
const LOCAL_HEADERS: [&str; 13] = [
    "authorization",
    "connection",
    "cookie",
    "expect",
    "forwarded",
    "host",
    "http2-settings",
    "keep-alive",
    "proxy-authorization",
    "proxy-connection",
    "transfer-encoding",
    "upgrade",
    "x-forwarded-for",
];

/// The server behind a proxy, and the credentials for it.
#[async_trait]
pub trait Server: Send + Sync + 'static {
    /// Returns the addresses of the server's nodes, or none if they are not resolved here.
    async fn resolve(&self) -> anyhow::Result<Vec<SocketAddr>>;

    /// Opens a connection for HTTP/2, to the given node if there is one.
    async fn connect(&self, node: Option<SocketAddr>) -> anyhow::Result<Opened>;

    /// Returns the current value of the `authorization` header.
    fn token(&self) -> Option<HeaderValue>;
}

/// A new connection to a server.
pub struct Opened {
    pub socket: Box<dyn Socket>,
    /// The scheme and the authority for requests.
    pub origin: Uri,
}

pub(crate) struct Link {
    server: Arc<dyn Server>,
    dialer: Arc<Dialer>,
    bytes: Arc<AtomicU64>,
}

impl Link {
    pub(crate) fn new(server: Arc<dyn Server>, host: Arc<dyn Host>) -> Arc<Self> {
        let bytes = Arc::<AtomicU64>::default();
        Arc::new(Self {
            dialer: Dialer::new(Arc::clone(&server), host, Arc::clone(&bytes)),
            server,
            bytes,
        })
    }

    /// Returns the bytes that were sent and received so far.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    pub(crate) fn token(&self) -> Option<HeaderValue> {
        self.server.token()
    }

    /// Returns a client for the proxy's own calls, which all get these headers.
    pub(crate) fn client(self: &Arc<Self>, instance: &str, headers: HeaderMap) -> Client {
        let this = Arc::clone(self);
        let transport = tower::service_fn(move |request: Request<Body>| {
            let this = Arc::clone(&this);
            let (mut head, body) = request.into_parts();
            head.headers.extend(headers.clone());
            async move { this.send(&head, body.into()).await }
        });
        Client::new(transport, instance).without_retries()
    }

    /// Sends a request, and returns the server's response.
    pub(crate) async fn send(
        &self,
        head: &Parts,
        mut payload: Payload,
    ) -> Result<Response<Body>, Status> {
        let mut retries = if payload.buffer().await? {
            Retries::STANDARD
        } else {
            Retries::NONE
        };
        // A request that finds the server down fails at once, as it would without the proxy.
        let mut session = self.dialer.session().await?;
        loop {
            let request = self.request(head, payload.take_body());
            let outcome = session.connection(Lane::of(head)).send(request).await;
            let may_succeed_later = match &outcome {
                Ok(response) => is_unavailable(response) && session.leave_for_another_node(),
                Err(_) => true,
            };
            if !may_succeed_later {
                return outcome;
            }
            session = loop {
                if !retries.pause().await {
                    return outcome;
                }
                if let Ok(session) = self.dialer.session().await {
                    break session;
                }
            };
        }
    }

    fn request(&self, head: &Parts, body: Body) -> Request<Body> {
        let mut request = Request::new(body);
        *request.method_mut() = head.method.clone();
        *request.uri_mut() = head.uri.clone();
        let headers = request.headers_mut();
        headers.clone_from(&head.headers);
        let named = head.headers.get_all(CONNECTION).iter();
        let named = named.flat_map(|value| value.to_str().unwrap_or_default().split(','));
        for name in named.map(str::trim).chain(LOCAL_HEADERS) {
            headers.remove(name);
        }
        // HTTP/2 allows no other value.
        if headers.get(TE).is_some_and(|value| value != "trailers") {
            headers.remove(TE);
        }
        headers.extend(self.token().map(|token| (AUTHORIZATION, token)));
        request
    }
}

/// Returns `true` if a node says that it cannot serve a request now, as one without a quorum does.
fn is_unavailable(response: &Response<Body>) -> bool {
    let status = response.headers().get("grpc-status");
    response.status() == StatusCode::SERVICE_UNAVAILABLE
        || status.is_some_and(|value| Code::from_bytes(value.as_bytes()) == Code::Unavailable)
}
