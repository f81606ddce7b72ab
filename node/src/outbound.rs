//! Connections that a node opens to servers outside the cluster. Proxy variables are ignored.

use std::{io, net::SocketAddr, sync::Arc};

use anyhow::{Context, ensure};
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, ServerName, pem::PemObject},
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;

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
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots(ca)?)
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
