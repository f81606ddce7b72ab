//! The steps of opening a connection, each with errors that say what to change.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use rustls::{AlertDescription, CertificateError, ClientConfig, pki_types::ServerName};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_util::either::Either;
use weir_net::{
    dial,
    outbound::{Outbound, Proxy},
};

use super::address::Endpoint;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout of the TLS handshake, and of the first response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// The start of an HTTP/2 connection: the preface, and an empty SETTINGS frame.
const HTTP2_START: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

pub(crate) type Stream = Either<TcpStream, TlsStream<TcpStream>>;

/// The reason why a connection could not be opened.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DialError {
    #[error("the name does not resolve ({0}); check its spelling and this machine's DNS")]
    Resolve(io::Error),
    #[error("{0}; check that the node runs, its port, and firewalls on the way")]
    Connect(io::Error),
    #[error("{0} (WEIR_PROXY)")]
    Proxy(io::Error),
    #[error("it accepts connections but does not respond; check the node, and proxies on the way")]
    Silent,
    #[error("this port does not speak TLS; use http://, or set tls.names on the node")]
    NoTls,
    #[error("this port speaks TLS; use https:// or grpcs://")]
    NeedsTls,
    #[error(
        "its certificate is from a CA that is not trusted here. Name the CA with --ca: the output \
         of `weir client-config --print-ca`, or the ca.pem of `weir certs`. With acme.domains, \
         `weir status` says why the node has no public one"
    )]
    Untrusted,
    #[error("{0}; use one of its names, or add this one to tls.names or to the certificate")]
    WrongName(CertificateError),
    #[error("its certificate is rejected: {0}; check the certificate, and this machine's clock")]
    Certificate(CertificateError),
    #[error("the node rejects the client certificate: {0}")]
    ClientCertificate(&'static str),
    #[error("it does not speak gRPC; a proxy in front of the node has to pass HTTP/2 on")]
    NoHttp2,
    #[error("the connection failed: {0}")]
    Broken(io::Error),
}

impl DialError {
    /// Returns `true` if nothing responded, as when a machine is down. Other errors indicate a
    /// misconfiguration.
    pub(crate) fn is_outage(&self) -> bool {
        matches!(self, Self::Connect(_) | Self::Silent | Self::Broken(_))
    }
}

pub(crate) async fn resolve(endpoint: &Endpoint) -> Result<Vec<SocketAddr>, DialError> {
    let found = dial::resolve((&*endpoint.host, endpoint.port)).await;
    found.map_err(DialError::Resolve)
}

/// Connects to the first of the addresses that accepts. There must be at least one.
pub(crate) async fn tcp(addresses: &[SocketAddr]) -> Result<TcpStream, DialError> {
    within_timeout(dial::tcp(addresses))
        .await
        .map_err(DialError::Connect)
}

/// Returns the proxy for an endpoint, or `None` if the endpoint is reached directly.
pub(crate) fn proxy(endpoint: &Endpoint, is_tls: bool) -> Option<Proxy> {
    Outbound::current()
        .proxy_for(&endpoint.host, endpoint.port, is_tls)
        .cloned()
}

pub(crate) async fn tunnel(proxy: &Proxy, endpoint: &Endpoint) -> Result<TcpStream, DialError> {
    within_timeout(proxy.tunnel(&endpoint.host, endpoint.port))
        .await
        .map_err(DialError::Proxy)
}

async fn within_timeout(
    connecting: impl Future<Output = io::Result<TcpStream>>,
) -> io::Result<TcpStream> {
    timeout(CONNECT_TIMEOUT, connecting).await?
}

/// Opens a connection, with TLS if `tls` is given. Connects to one of `sockets`, or resolves the
/// endpoint's name if `sockets` is empty.
pub(crate) async fn open(
    endpoint: &Endpoint,
    sockets: &[SocketAddr],
    tls: Option<&Arc<ClientConfig>>,
) -> Result<Stream, DialError> {
    let stream = match proxy(endpoint, tls.is_some()) {
        Some(proxy) => tunnel(&proxy, endpoint).await?,
        None if sockets.is_empty() => tcp(&resolve(endpoint).await?).await?,
        None => tcp(sockets).await?,
    };
    let Some(tls) = tls else {
        return Ok(Either::Left(stream));
    };
    let name = ServerName::try_from(endpoint.host.clone());
    let name = name.map_err(|error| DialError::Resolve(io::Error::other(error)))?;
    let handshake = TlsConnector::from(tls.clone()).connect(name, stream);
    match timeout(RESPONSE_TIMEOUT, handshake).await {
        Ok(Ok(stream)) => Ok(Either::Right(stream)),
        Ok(Err(error)) if is_closed(&error) => Err(DialError::NoTls),
        Ok(Err(error)) => Err(tls_error(error)),
        Err(_) => Err(DialError::Silent),
    }
}

/// Checks that the server speaks HTTP/2. The connection cannot be used afterwards. A rejected
/// client certificate and a missing `s` in the scheme become visible only at this step, and a gRPC
/// client would report both as "transport error".
pub(crate) async fn probe(stream: &mut Stream) -> Result<(), DialError> {
    const SETTINGS: u8 = 4;
    const GOAWAY: u8 = 7;
    const TLS_ALERT: u8 = 0x15;
    let mut response = [0; 64];
    let exchange = async {
        // Write errors are ignored: if the server has closed the connection, its reason can still
        // be read.
        let _ = stream.write_all(HTTP2_START).await;
        let _ = stream.flush().await;
        stream.read(&mut response).await
    };
    let length = timeout(RESPONSE_TIMEOUT, exchange).await;
    let length = length.map_err(|_| DialError::Silent)?.map_err(tls_error)?;
    match &response[..length] {
        [] => Err(DialError::Broken(io::ErrorKind::UnexpectedEof.into())),
        // The second pattern, SETTINGS and then GOAWAY, is how a node with TLS responds to plain
        // text.
        [TLS_ALERT, ..] | [0, 0, 0, SETTINGS, _, _, _, _, _, _, _, _, GOAWAY, ..] => {
            Err(DialError::NeedsTls)
        }
        [0, ..] => Ok(()),
        _ => Err(DialError::NoHttp2),
    }
}

fn is_closed(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe)
}

fn tls_error(error: io::Error) -> DialError {
    use CertificateError as C;
    let cause = error.get_ref().and_then(|inner| inner.downcast_ref());
    match cause.cloned() {
        // `BadSignature` means that a trusted CA has the same name as the real issuer.
        Some(rustls::Error::InvalidCertificate(C::UnknownIssuer | C::BadSignature)) => {
            DialError::Untrusted
        }
        Some(rustls::Error::InvalidCertificate(
            reason @ (C::NotValidForName | C::NotValidForNameContext { .. }),
        )) => DialError::WrongName(reason),
        Some(rustls::Error::InvalidCertificate(reason)) => DialError::Certificate(reason),
        Some(rustls::Error::InvalidMessage(_)) => DialError::NoTls,
        Some(rustls::Error::AlertReceived(alert)) => alert_error(alert, error),
        _ => DialError::Broken(error),
    }
}

fn alert_error(alert: AlertDescription, error: io::Error) -> DialError {
    use AlertDescription as A;
    DialError::ClientCertificate(match alert {
        A::CertificateRevoked => "it is revoked; ask for a new one",
        A::CertificateExpired => "it has expired, or is not valid yet; ask for a new one",
        A::UnknownCA | A::DecryptError => "its CA is not in the node's tls.client_ca",
        A::CertificateRequired => "there is none; name one with --cert and --key",
        A::BadCertificate | A::UnsupportedCertificate | A::CertificateUnknown => {
            "the node's log has the reason"
        }
        A::NoApplicationProtocol => return DialError::NoHttp2,
        _ => return DialError::Broken(error),
    })
}
