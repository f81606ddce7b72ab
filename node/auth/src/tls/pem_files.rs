//! Reads the files named in `[tls]` and builds the server configuration from them.

use std::{collections::HashMap, path::PathBuf, sync::Arc};

use rustls::{
    ServerConfig, crypto::CryptoProvider, pki_types::CertificateRevocationListDer,
    server::danger::ClientCertVerifier, sign::CertifiedKey,
};
use weir_net::pem::{PemFile, TlsError};
use x509_parser::{parse_x509_certificate, parse_x509_crl};

use crate::tls::{
    Loaded, TlsConfig,
    acme::{CHALLENGE_PROTOCOL, Served},
    client_verifier::ClientVerifier,
    expiry::earliest_expiry,
    identity::identity,
    server_names::{Chain, ServerCertificates},
};

/// Protocols that are announced in the handshake (ALPN).
const PROTOCOLS: [&[u8]; 3] = [b"h2", b"http/1.1", CHALLENGE_PROTOCOL];

/// The contents of all configured TLS files.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct PemFiles {
    /// The certificate in `tls.certificate` or, if that is not set, the one issued for `tls.names`.
    certificate: PemFile,
    /// `true` if `certificate` comes from `tls.certificate`.
    is_configured: bool,
    /// The certificate issued for `tls.names`, if `tls.certificate` is set too.
    fallback: Option<PemFile>,
    /// The private key, or `None` if it is in the certificate's file.
    key: Option<PemFile>,
    client_ca: Option<PemFile>,
    client_crl: Option<PemFile>,
    client_certificates: Option<PemFile>,
}

impl PemFiles {
    /// Reads the files. Returns `None` if there is no certificate. `issued` is the certificate and
    /// key that the node has issued itself for `tls.names`, if any.
    pub(super) fn read(config: &TlsConfig, issued: Option<&str>) -> Result<Option<Self>, TlsError> {
        let (certificate, fallback) = match (&config.certificate, issued.map(issued_file)) {
            (Some(path), issued) => (PemFile::read(path)?, issued),
            (None, Some(issued)) => (issued, None),
            (None, None) => return Ok(None),
        };
        let read = |path: &Option<PathBuf>| path.as_deref().map(PemFile::read).transpose();
        Ok(Some(Self {
            certificate,
            is_configured: config.certificate.is_some(),
            fallback,
            key: read(&config.key)?,
            client_ca: read(&config.client_ca)?,
            client_crl: read(&config.client_crl)?,
            client_certificates: read(&config.client_certificates)?,
        }))
    }

    /// Returns a copy with a different certificate for `tls.names`.
    pub(super) fn with_issued(&self, issued: &str) -> Self {
        let mut files = self.clone();
        *files.fallback.as_mut().unwrap_or(&mut files.certificate) = issued_file(issued);
        files
    }

    /// Checks that the files are consistent with each other, and builds a TLS configuration from
    /// them.
    pub(super) fn load(self, acme: &Arc<Served>) -> Result<Loaded, TlsError> {
        let key_file = self.key.as_ref().unwrap_or(&self.certificate);
        let invalid = |cause: String| self.certificate.malformed("a certificate", cause);
        let provider = super::provider();
        let certified = |chain_file: &PemFile, key_file: &PemFile| {
            let (chain, key) = identity(chain_file, key_file)?;
            let certified = CertifiedKey::from_der(chain, key, &provider).map(Arc::new);
            certified.map_err(|error| chain_file.malformed("a certificate", error))
        };
        let main = Chain::new(certified(&self.certificate, key_file)?);
        let certificates = Arc::new(ServerCertificates {
            acme: Arc::clone(acme),
            main: Arc::clone(&main.key),
            file: self.is_configured.then(|| main.clone()),
            fallback: self
                .fallback
                .as_ref()
                .map(|file| certified(file, file))
                .transpose()?,
        });
        let client_cas = self
            .client_ca
            .as_ref()
            .map(PemFile::certificates)
            .transpose()?;
        let verifier = self.verifier(&provider)?;
        let builder = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| invalid(error.to_string()))?;
        let builder = match verifier.clone() {
            Some(verifier) => builder.with_client_cert_verifier(verifier),
            None => builder.with_no_client_auth(),
        };
        let mut server = builder.with_cert_resolver(certificates.clone());
        server.ignore_client_order = true;
        server.alpn_protocols = PROTOCOLS.map(<[u8]>::to_vec).to_vec();
        let warning = self.ambiguous_ca();
        if let Some(warning) = &warning {
            tracing::warn!("{warning}");
        }
        Ok(Loaded {
            warning,
            server: Arc::new(server),
            certificates,
            verifier,
            expires_at: main.expires_at,
            client_ca_expires_at: client_cas.as_deref().and_then(earliest_expiry),
            files: self,
        })
    }

    /// Returns a warning if two client CAs have the same subject but different keys, and a
    /// revocation list has that subject as its issuer. Lists are selected by subject, so the
    /// clients of one CA are rejected. This is not an error, because the clients of the other CA
    /// are still served.
    fn ambiguous_ca(&self) -> Option<String> {
        let (cas, lists) = self.client_ca.as_ref().zip(self.client_crl.as_ref())?;
        let lists = lists.crls().ok()?.into_iter();
        let issuer = |list: CertificateRevocationListDer<'_>| {
            Some(parse_x509_crl(&list).ok()?.1.issuer().to_string())
        };
        let issuers: Vec<_> = lists.filter_map(issuer).collect();
        let mut keys = HashMap::new();
        for ca in cas.certificates().ok()? {
            let (_, ca) = parse_x509_certificate(&ca).ok()?;
            let subject = ca.subject().to_string();
            let key = ca.public_key().raw;
            let other = keys.insert(subject.clone(), key.to_vec());
            if other.is_some_and(|other| other != key) && issuers.contains(&subject) {
                return Some(format!(
                    "{} has two CAs with the subject {subject:?}. Revocation lists \
                     (tls.client_crl) are chosen by subject, so all clients of one of them are \
                     rejected. Replace one: `weir certs client NAME --dir NEW` creates a CA with \
                     a unique subject",
                    cas.path.display()
                ));
            }
        }
        None
    }

    /// Builds the verifier of client certificates, if any are accepted.
    fn verifier(
        &self,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Option<Arc<dyn ClientCertVerifier>>, TlsError> {
        let clients = self.client_certificates.as_ref();
        let cas = self.client_ca.as_ref();
        if clients.or(cas).is_none() {
            return Ok(None);
        }
        let verifier = ClientVerifier::new(clients, cas, self.client_crl.as_ref(), provider)?;
        Ok(Some(Arc::new(verifier)))
    }
}

fn issued_file(text: &str) -> PemFile {
    PemFile {
        path: "the certificate for tls.names".into(),
        bytes: text.into(),
    }
}
