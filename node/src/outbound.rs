//! Connections that a node opens to servers outside the cluster. Proxy variables are ignored.

use std::{io, net::SocketAddr, sync::Arc};

use anyhow::{Context, ensure};
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Empty;
use hyper::{body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, ServerName, pem::PemObject},
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;
use weir_cluster::task::{AbortOnDrop, spawn};

pub(crate) const USER_AGENT: &str = concat!("weir/", env!("CARGO_PKG_VERSION"));

/// A connection, with or without TLS.
pub(crate) trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// The CA certificates in PEM text, or else those of the system. Blocks to read them.
pub(crate) fn roots(ca: Option<&str>) -> anyhow::Result<RootCertStore> {
    let mut roots = RootCertStore::empty();
    let Some(pem) = ca else {
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        return Ok(roots);
    };
    for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        roots.add(certificate.context("the CA certificates are not valid PEM")?)?;
    }
    ensure!(
        !roots.is_empty(),
        "there is no CA certificate in the PEM text"
    );
    Ok(roots)
}

/// A TLS client for HTTP/1.1 that trusts [`roots`].
pub(crate) fn tls_connector(ca: Option<&str>) -> anyhow::Result<TlsConnector> {
    connector_with(roots(ca)?)
}

/// A TLS client for HTTP/1.1 that trusts `cas`, or else the system's CAs. Fails if there are none.
pub(crate) fn connector_trusting(
    cas: Vec<CertificateDer<'static>>,
) -> anyhow::Result<TlsConnector> {
    let mut trusted = match cas.is_empty() {
        true => roots(None)?,
        false => RootCertStore::empty(),
    };
    trusted.add_parsable_certificates(cas);
    ensure!(
        !trusted.is_empty(),
        "this machine trusts no CA; install ca-certificates, or name a bundle in SSL_CERT_FILE"
    );
    connector_with(trusted)
}

fn connector_with(roots: RootCertStore) -> anyhow::Result<TlsConnector> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(Arc::new(config).into())
}

/// Connects to the first address that accepts, and to no other: nothing is resolved here. With
/// `tls`, verifies that the server is the named host.
pub(crate) async fn connect(
    addresses: &[SocketAddr],
    tls: Option<(&TlsConnector, &str)>,
) -> io::Result<Box<dyn Socket>> {
    let socket = TcpStream::connect(addresses).await?;
    socket.set_nodelay(true)?;
    let Some((connector, host)) = tls else {
        return Ok(Box::new(socket));
    };
    let host = host.trim_matches(['[', ']']).to_owned();
    let name = ServerName::try_from(host).map_err(io::Error::other)?;
    Ok(Box::new(connector.connect(name, socket).await?))
}

/// Sends the only request of an HTTP/1.1 connection. Dropping the handle closes the connection.
pub(crate) async fn send(
    socket: Box<dyn Socket>,
    request: Request<()>,
) -> hyper::Result<(Response<Incoming>, AbortOnDrop<()>)> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(socket)).await?;
    // Its errors reach the response or its body.
    let connection = AbortOnDrop(spawn(async move { drop(connection.await) }));
    let request = request.map(|()| Empty::<Bytes>::new());
    Ok((sender.send_request(request).await?, connection))
}
