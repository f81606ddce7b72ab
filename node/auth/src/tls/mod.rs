//! TLS of the ports for clients and operators; `between_nodes` has that of the peer port.
//!
//! Certificates, key, CAs and revocation lists come from files (`[tls]` of `weir.toml`),
//! which are read again when they change. Invariants:
//!
//! - new files count only when all of them together make a valid configuration; until
//!   then the last good one is kept;
//! - a change breaks no connection, except for those whose client certificate is no
//!   longer accepted: they are closed at once;
//! - a connection ends within seconds after its client's certificate has expired.

pub mod acme;
mod any_time;
pub mod authority;
mod between_nodes;
pub mod check;
mod claims;
pub mod cluster_ca;
mod config;
mod expiry;
#[cfg(test)]
mod file_tests;
mod identity;
mod names;
mod node_ca;
mod pem_files;
mod reload;
mod server_names;
#[cfg(test)]
mod tests;

use std::{
    fmt,
    ops::Range,
    sync::{Arc, Weak, atomic::AtomicU64},
    time::Duration,
};

use arc_swap::ArcSwap;
use futures::{FutureExt, future::BoxFuture};
use parking_lot::Mutex;
use pem_files::PemFiles;
use rustls::{
    CipherSuite, ServerConfig,
    crypto::{CryptoProvider, aws_lc_rs},
    pki_types::{CertificateDer, UnixTime},
    server::danger::ClientCertVerifier,
};
use server_names::ServerCertificates;
use tokio_util::sync::CancellationToken;
use weir_core::clock::unix_now;

pub use between_nodes::NodeTls;
pub use check::{TlsFindings, check};
pub use claims::Claims;
pub use cluster_ca::ClusterCa;
pub use expiry::certificate_expiry;
pub use identity::read_identity;
pub use names::CertificateNames;
pub use node_ca::NodeCa;
pub use server_names::IssuedNames;
pub use weir_net::pem::{TlsError, read_certificates};

#[doc(hidden)]
pub use self::config::{PeerTlsMode, TlsConfig};

/// The default algorithms of rustls, with AES-128 first: it takes a fifth less CPU than AES-256, at
/// both ends, and the key exchange is no stronger.
fn provider() -> Arc<CryptoProvider> {
    let mut provider = aws_lc_rs::default_provider();
    let suites = &mut provider.cipher_suites;
    suites.sort_by_key(|it| it.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
}

/// TLS of a node, with the files as they were last read.
pub struct Tls {
    config: TlsConfig,
    /// The certificate for `tls.names`, with its key.
    issued: Mutex<Option<String>>,
    /// Takes precedence over the certificates of `current`.
    acme: Arc<acme::Served>,
    current: ArcSwap<Loaded>,
    /// Client certificates of open connections.
    clients: Mutex<Vec<Weak<ClientCertificate>>>,
    failed_reloads: AtomicU64,
}

/// A valid configuration, made of all files.
struct Loaded {
    files: PemFiles,
    server: Arc<ServerConfig>,
    certificates: Arc<ServerCertificates>,
    /// Checks client certificates; none if no CA is configured for them.
    verifier: Option<Arc<dyn ClientCertVerifier>>,
    /// Unix second at which the first certificate of the server's chain expires.
    expires_at: u64,
    /// The earliest expiry in `tls.client_ca`.
    client_ca_expires_at: Option<u64>,
    /// A fault of the files that does not prevent their use.
    warning: Option<String>,
}

/// The certificate with which a client has opened a connection.
struct ClientCertificate {
    chain: Vec<CertificateDer<'static>>,
    /// Unix second at which each certificate of the chain expires.
    ends: Vec<u64>,
    revoked: CancellationToken,
}

/// Ends when the certificate of a connection is no longer accepted. Keep it for as long as
/// the connection.
pub type Revocation = BoxFuture<'static, ()>;

impl Tls {
    /// Reads all files; none if no certificate is configured. `issued` is that for
    /// `tls.names`, see [`ClusterCa::issue_for_clients`].
    pub fn load(config: &TlsConfig, issued: Option<String>) -> Result<Option<Arc<Self>>, TlsError> {
        let Some(files) = PemFiles::read(config, issued.as_deref())? else {
            return Ok(None);
        };
        let acme = Arc::default();
        Ok(Some(Arc::new(Self {
            config: config.clone(),
            issued: Mutex::new(issued),
            current: ArcSwap::from_pointee(files.load(&acme)?),
            acme,
            clients: Mutex::default(),
            failed_reloads: AtomicU64::new(0),
        })))
    }

    /// A fault of the files that does not prevent their use.
    pub(crate) fn warning(&self) -> Option<String> {
        self.current.load().warning.clone()
    }

    /// Replaces the certificate for `tls.names`. No connection breaks.
    fn reissue(&self, issued: String) -> Result<(), TlsError> {
        let files = self.current.load().files.with_issued(&issued);
        let loaded = files.load(&self.acme)?;
        *self.issued.lock() = Some(issued);
        self.replace(loaded);
        Ok(())
    }

    /// Those of the names in the issued certificate for which clients get it.
    fn issued_names(&self, names: &[String]) -> IssuedNames {
        let others = names.iter().filter(|it| !self.acme.covers(it));
        if self.config.certificate.is_none() {
            return match self.acme.is_enabled() {
                true => IssuedNames::Only(others.cloned().collect()),
                false => IssuedNames::All,
            };
        }
        let certificates = &self.current.load().certificates;
        // Any label stands for a wildcard.
        let is_shown =
            |name: &&String| certificates.fallback_for(&name.replace('*', "a")).is_some();
        IssuedNames::Only(others.filter(is_shown).cloned().collect())
    }

    /// The configuration for the next handshake.
    #[doc(hidden)]
    pub fn server(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.current.load().server)
    }

    /// Watches the certificate of a connected client. `used` is the configuration of its
    /// handshake.
    #[doc(hidden)]
    pub fn watch(&self, chain: &[CertificateDer<'_>], used: &Arc<ServerConfig>) -> Revocation {
        let ends = chain
            .iter()
            .filter_map(|link| certificate_expiry(link).ok());
        let chain = chain.iter().cloned().map(CertificateDer::into_owned);
        let client = Arc::new(ClientCertificate {
            chain: chain.collect(),
            ends: ends.collect(),
            revoked: CancellationToken::new(),
        });
        {
            let mut clients = self.clients.lock();
            // As rarely as the list grows.
            if clients.len() == clients.capacity() {
                clients.retain(|client| client.strong_count() > 0);
            }
            clients.push(Arc::downgrade(&client));
        }
        // A handshake that resumes a session has verified nothing.
        let now = unix_now();
        let has_expired = client.expires_within(&(0..now));
        // The files may have changed during the handshake.
        let current = self.current.load();
        if has_expired || !Arc::ptr_eq(&current.server, used) {
            client.check(current.verifier.as_deref(), now);
        }
        async move { client.revoked.cancelled().await }.boxed()
    }

    /// Puts a new configuration in place, and closes the connections of clients whose
    /// certificate it does not accept.
    fn replace(&self, loaded: Loaded) {
        let verifier = loaded.verifier.clone();
        self.current.store(Arc::new(loaded));
        // After the store: a client that connected before it is in the list.
        for client in self.connected() {
            client.check(verifier.as_deref(), unix_now());
        }
    }

    /// Closes the connections of clients whose certificate has expired in these Unix seconds.
    /// The verifier decides: a chain may have a certificate that it does not need.
    fn close_expired(&self, seconds: Range<u64>) {
        let verifier = self.current.load().verifier.clone();
        for client in self.connected() {
            if client.expires_within(&seconds) {
                client.check(verifier.as_deref(), seconds.end);
            }
        }
    }

    fn connected(&self) -> Vec<Arc<ClientCertificate>> {
        let clients = self.clients.lock();
        clients.iter().filter_map(Weak::upgrade).collect()
    }
}

impl ClientCertificate {
    fn expires_within(&self, seconds: &Range<u64>) -> bool {
        self.ends.iter().any(|end| seconds.contains(end))
    }

    /// Closes the connection if its certificate is not accepted at a Unix second.
    fn check(&self, verifier: Option<&dyn ClientCertVerifier>, now: u64) {
        let now = UnixTime::since_unix_epoch(Duration::from_secs(now));
        let is_accepted = verifier.zip(self.chain.split_first());
        let is_accepted = is_accepted.is_some_and(|(verifier, (own, others))| {
            let verified = verifier.verify_client_cert(own, others, now);
            verified.is_ok()
        });
        if !is_accepted {
            self.revoked.cancel();
        }
    }
}

/// Without the files: one of them is the private key.
impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Tls").field(&self.config).finish()
    }
}
