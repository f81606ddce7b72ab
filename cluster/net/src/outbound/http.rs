//! The HTTP/1.1 client for buckets, downloads and identity providers. It does not follow redirects
//! or set a response timeout, since each caller has its own rules for those.

#![expect(clippy::disallowed_methods, reason = "this is the one implementation")]

use std::{
    error::Error,
    fmt, io,
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderValue, Request, Response, Uri, header};
use http_body::Body;
use http_body_util::Empty;
use hyper::{body::Incoming, rt::ReadBufCursor};
use hyper_util::{
    client::legacy::{
        self,
        connect::{Connected, Connection},
    },
    rt::{TokioExecutor, TokioIo, TokioTimer},
};
use rustls::pki_types::CertificateDer;
use tokio::sync::OnceCell;
use tonic::codegen::{Service, StdError};
use weir_core::task::spawn_blocking;

use super::{Destination, Outbound, Socket, TlsClient, USER_AGENT};

/// Time after which an idle connection is closed. Amazon closes idle connections after about 20 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

const MAX_IDLE_CONNECTIONS: usize = 32;

/// Error for a request that received no response.
#[derive(Debug, thiserror::Error)]
#[error("{cause}")]
pub struct HttpError {
    /// `true` if connecting failed, so that the request was never sent.
    pub is_connect: bool,
    cause: String,
}

/// An HTTP client with a connection pool. Clones share the pool.
pub struct HttpClient<B>(legacy::Client<Connector, B>);

impl<B> Clone for HttpClient<B> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<B> fmt::Debug for HttpClient<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl<B> HttpClient<B>
where
    B: Body<Data: Send, Error: Into<StdError>> + Send + Unpin + 'static,
{
    #[must_use]
    pub fn new(connector: Connector) -> Self {
        Self::with_idle_limit(MAX_IDLE_CONNECTIONS, connector)
    }

    fn with_idle_limit(idle_connections: usize, connector: Connector) -> Self {
        let mut builder = legacy::Client::builder(TokioExecutor::new());
        builder
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_max_idle_per_host(idle_connections);
        Self(builder.build(connector))
    }

    /// Sends a request with an absolute URI, and waits for the head of the response.
    pub async fn send(&self, mut request: Request<B>) -> Result<Response<Incoming>, HttpError> {
        let agent = request.headers_mut().entry(header::USER_AGENT);
        agent.or_insert(HeaderValue::from_static(USER_AGENT));
        self.0.request(request).await.map_err(|error| HttpError {
            is_connect: error.is_connect(),
            cause: innermost(&error).to_string(),
        })
    }
}

/// Returns the root cause of an error. The wrapping errors only say which layer failed.
pub fn innermost<'a>(mut error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    while let Some(source) = error.source() {
        error = source;
    }
    error
}

/// Opens the connections of a client. Cheap to clone.
#[derive(Clone, Default)]
pub struct Connector {
    cas: Arc<[CertificateDer<'static>]>,
    /// The TLS client. It is created on first use, because most nodes never need the system's
    /// certificates.
    tls: Arc<OnceCell<TlsClient>>,
    addresses: Option<Arc<[SocketAddr]>>,
}

impl Connector {
    /// Creates a connector that trusts `cas`. If that is empty, it trusts the system's CAs and
    /// `outbound.ca`.
    #[must_use]
    pub fn trusting(cas: &[CertificateDer<'static>]) -> Self {
        Self {
            cas: cas.into(),
            ..Self::default()
        }
    }

    /// Returns a connector that uses only these addresses instead of resolving the request's host.
    /// `addresses` must not be empty.
    #[must_use]
    pub fn only_to(&self, addresses: Vec<SocketAddr>) -> Self {
        Self {
            addresses: Some(addresses.into()),
            ..self.clone()
        }
    }

    /// Sends a request on a dedicated connection, which is closed after the response body.
    pub async fn send_once(self, request: Request<()>) -> Result<Response<Incoming>, HttpError> {
        let request = request.map(|()| Empty::<Bytes>::new());
        HttpClient::with_idle_limit(0, self).send(request).await
    }

    async fn connect(self, uri: Uri) -> Result<Stream, StdError> {
        let is_tls = uri.scheme_str() == Some("https");
        let cas = self.cas.to_vec();
        let load = || async { spawn_blocking(|| TlsClient::http1(cas)).await? };
        let to = Destination {
            host: uri.host().unwrap_or_default(),
            port: uri.port_u16().unwrap_or(if is_tls { 443 } else { 80 }),
            tls: if is_tls {
                Some(self.tls.get_or_try_init(load).await?)
            } else {
                None
            },
        };
        let socket = match &self.addresses {
            Some(addresses) => Outbound::current().connect_at(to, addresses).await?,
            None => Outbound::current().connect(to).await?,
        };
        Ok(Stream(TokioIo::new(socket)))
    }
}

impl Service<Uri> for Connector {
    type Response = Stream;
    type Error = StdError;
    type Future = BoxFuture<'static, Result<Stream, StdError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        Box::pin(self.clone().connect(uri))
    }
}

/// A socket adapter that implements the traits that hyper's connection pool requires.
pub struct Stream(TokioIo<Box<dyn Socket>>);

impl Connection for Stream {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl hyper::rt::Read for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl hyper::rt::Write for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
