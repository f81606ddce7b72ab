//! The TLS client of all outbound connections.

use std::{io, sync::Arc};

use rustls::{
    ClientConfig, RootCertStore,
    client::WebPkiServerVerifier,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName},
};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::{Outbound, self_signed::OrSelfSigned};

/// A client certificate chain and its private key.
type Identity = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

/// A TLS client that verifies servers against the given CAs or self-signed certificates. If none
/// are given, it trusts the system's CAs and `outbound.ca`, and its constructors block while
/// reading them.
#[derive(Clone)]
pub struct TlsClient {
    config: Arc<ClientConfig>,
    has_roots: bool,
}

impl TlsClient {
    pub(super) fn http1(cas: Vec<CertificateDer<'static>>) -> anyhow::Result<Self> {
        Self::new(cas, None, Vec::new())
    }

    pub fn http2(
        cas: Vec<CertificateDer<'static>>,
        identity: Option<Identity>,
    ) -> anyhow::Result<Self> {
        Self::new(cas, identity, vec![b"h2".to_vec()])
    }

    fn new(
        mut cas: Vec<CertificateDer<'static>>,
        identity: Option<Identity>,
        protocols: Vec<Vec<u8>>,
    ) -> anyhow::Result<Self> {
        let configured = cas.clone();
        if cas.is_empty() {
            cas = rustls_native_certs::load_native_certs().certs;
            cas.extend_from_slice(&Outbound::current().cas);
        }
        let mut roots = RootCertStore::empty();
        let (usable, _) = roots.add_parsable_certificates(cas);
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()?;
        let builder = if configured.is_empty() || usable == 0 {
            builder.with_root_certificates(roots)
        } else {
            let standard =
                WebPkiServerVerifier::builder_with_provider(roots.into(), provider).build()?;
            let verifier = Arc::new(OrSelfSigned {
                configured,
                standard,
            });
            builder
                .dangerous()
                .with_custom_certificate_verifier(verifier)
        };
        let mut config = match identity {
            Some((chain, key)) => builder.with_client_auth_cert(chain, key)?,
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = protocols;
        Ok(Self {
            config: Arc::new(config),
            has_roots: usable > 0,
        })
    }

    /// Returns the rustls configuration, for callers that perform the handshake and report its
    /// errors themselves.
    pub fn config(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.config)
    }

    pub(super) async fn handshake(
        &self,
        host: &str,
        stream: TcpStream,
    ) -> io::Result<TlsStream<TcpStream>> {
        if !self.has_roots {
            return Err(io::Error::other(
                "this machine trusts no CA; install ca-certificates, or name a bundle in SSL_CERT_FILE",
            ));
        }
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        TlsConnector::from(self.config())
            .connect(name, stream)
            .await
    }
}
