//! Selects either the configured certificate or the one for `tls.names`, based on the server name
//! that a client requests (SNI). External clients can thus get a public certificate, while internal
//! clients use names for which no public CA issues one.

use std::sync::Arc;

use rustls::{
    client::verify_server_name,
    pki_types::ServerName,
    server::{ClientHello, ParsedCertificate, ResolvesServerCert},
    sign::CertifiedKey,
};

use super::{acme::Served, expiry::earliest_expiry};

/// The certificates that a node can present to clients.
#[derive(Debug)]
pub(super) struct ServerCertificates {
    pub(super) acme: Arc<Served>,
    /// The certificate in `tls.certificate` or, if that is not set, the one issued for `tls.names`.
    pub(super) main: Arc<CertifiedKey>,
    /// The certificate issued for `tls.names`, if `tls.certificate` is set too.
    pub(super) fallback: Option<Arc<CertifiedKey>>,
    /// The chain of `main`, if it comes from `tls.certificate`.
    pub(super) file: Option<Chain>,
}

/// A certificate chain with its key and its earliest expiry.
#[derive(Clone, Debug)]
pub(super) struct Chain {
    pub(super) key: Arc<CertifiedKey>,
    pub(super) expires_at: u64,
}

impl Chain {
    pub(super) fn new(key: Arc<CertifiedKey>) -> Self {
        let expires_at = earliest_expiry(&key.cert).unwrap_or_default();
        Self { key, expires_at }
    }
}

/// The hosts for which a node presents a certificate issued by the cluster's CA.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum IssuedNames {
    /// All hosts, because the node has no other certificate.
    All,
    Only(Vec<String>),
}

impl IssuedNames {
    pub fn cover(&self, host: &str) -> bool {
        let is_host = |name: &String| match name.strip_prefix("*.") {
            Some(domain) => {
                let parent = host.split_once('.').map(|(_, parent)| parent);
                parent.is_some_and(|parent| parent.eq_ignore_ascii_case(domain))
            }
            None => name.eq_ignore_ascii_case(host),
        };
        match self {
            Self::All => true,
            Self::Only(names) => names.iter().any(is_host),
        }
    }
}

impl ServerCertificates {
    /// Returns the fallback certificate if it covers `name` and the main certificate does not.
    /// Clients never send an IP address as the server name.
    pub(super) fn fallback_for(&self, name: &str) -> Option<&Arc<CertifiedKey>> {
        let fallback = self.fallback.as_ref()?;
        (is_for(fallback, name) && !is_for(&self.main, name)).then_some(fallback)
    }
}

impl ResolvesServerCert for ServerCertificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let fallback = hello.server_name().and_then(|name| self.fallback_for(name));
        let other = Arc::clone(fallback.unwrap_or(&self.main));
        self.acme.resolve(&hello, self.file.as_ref(), other)
    }
}

/// Returns `true` if `name` is a DNS name that the certificate covers.
pub(super) fn is_for(certificate: &CertifiedKey, name: &str) -> bool {
    let Ok(name) = name.try_into().map(ServerName::DnsName) else {
        return false;
    };
    let leaf = certificate
        .end_entity_cert()
        .and_then(ParsedCertificate::try_from);
    leaf.is_ok_and(|leaf| verify_server_name(&leaf, &name).is_ok())
}

#[cfg(test)]
mod tests {
    use rustls::{
        ClientConfig, RootCertStore,
        pki_types::{CertificateDer, pem::PemObject},
    };
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    use super::*;
    use crate::tls::{ClusterCa, Tls, TlsConfig, provider};

    /// Returns `true` if a client that trusts only `ca` accepts the node's certificate for `name`.
    async fn is_trusted(tls: &Tls, name: &'static str, ca: &ClusterCa) -> bool {
        let mut roots = RootCertStore::empty();
        let root = CertificateDer::from_pem_slice(ca.client_bundle().as_bytes());
        roots.add(root.unwrap()).unwrap();
        let config = ClientConfig::builder_with_provider(provider());
        let config = config.with_safe_default_protocol_versions().unwrap();
        let config = config.with_root_certificates(roots).with_no_client_auth();
        let (near, far) = tokio::io::duplex(1 << 16);
        let client = TlsConnector::from(Arc::new(config)).connect(name.try_into().unwrap(), near);
        let (client, _) = tokio::join!(client, TlsAcceptor::from(tls.server()).accept(far));
        client.is_ok()
    }

    #[tokio::test]
    async fn the_issued_certificate_serves_only_names_that_the_configured_one_lacks() {
        let [public, cluster, next] = [(); 3].map(|()| ClusterCa::create().unwrap());
        let file = tempfile::NamedTempFile::new().unwrap();
        let outside = ["cache.example", "192.0.2.1"].map(String::from).to_vec();
        std::fs::write(&file, public.issue_for_clients(outside).unwrap()).unwrap();
        let names = ["cache.example", "192.0.2.1", "weir", "*.weir.example"].map(String::from);
        let config = TlsConfig {
            certificate: Some(file.path().into()),
            names: names.to_vec(),
            ..TlsConfig::default()
        };
        let issue = |ca: &ClusterCa| ca.issue_for_clients(names.to_vec()).unwrap();
        let tls = Tls::load(&config, Some(issue(&cluster))).unwrap().unwrap();
        for inside in [&cluster, &next] {
            for (name, is_inside) in [
                ("cache.example", false),
                ("192.0.2.1", false),
                ("weir", true),
                ("a.weir.example", true),
            ] {
                let ca = if is_inside { inside } else { &public };
                assert!(is_trusted(&tls, name, ca).await, "{name}");
                assert_eq!(tls.issued_names(&names).cover(name), is_inside, "{name}");
            }
            tls.reissue(issue(&next)).unwrap();
        }
    }
}
