//! TLS for the client and admin ports. The peer port's TLS is in `between_nodes`.
//!
//! Certificates, key, CAs and revocation lists come from files (`[tls]` of `weir.toml`),
//! which are read again when they change. Invariants:
//!
//! - changed files take effect only if all the files together form a valid configuration; until
//!   then the last valid one stays in use;
//! - a reload breaks no connection, except those whose client certificate is no longer accepted,
//!   which are closed immediately;
//! - a connection is closed within seconds after its client's certificate has expired.

pub mod acme;
mod any_time;
pub mod authority;
mod between_nodes;
pub mod check;
mod claims;
mod client_verifier;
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
pub(crate) use weir_net::pem::TlsError;
pub use weir_net::pem::read_certificates;

pub use self::config::{PeerTlsMode, TlsConfig};

/// Returns the default rustls provider with AES-128 preferred. AES-128 takes a fifth less CPU than
/// AES-256 at both ends, and the key exchange is no stronger than AES-128 anyway.
fn provider() -> Arc<CryptoProvider> {
    let mut provider = aws_lc_rs::default_provider();
    let suites = &mut provider.cipher_suites;
    suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
}

/// The TLS configuration of a node's client and admin ports, built from the most recently loaded
/// files.
pub struct Tls {
    config: TlsConfig,
    /// The certificate for `tls.names`, with its key.
    issued: Mutex<Option<String>>,
    /// The certificates obtained through ACME, which take precedence over those in `current`.
    acme: Arc<acme::Served>,
    current: ArcSwap<Loaded>,
    /// Client certificates of open connections.
    clients: Mutex<Vec<Weak<ClientCertificate>>>,
    failed_reloads: AtomicU64,
}

/// A valid TLS configuration, built from one version of all the files.
struct Loaded {
    files: PemFiles,
    server: Arc<ServerConfig>,
    certificates: Arc<ServerCertificates>,
    /// The verifier of client certificates, or `None` if none are accepted.
    verifier: Option<Arc<dyn ClientCertVerifier>>,
    /// The earliest expiry time in the server's certificate chain, in Unix seconds.
    expires_at: u64,
    /// The earliest expiry time of the CAs in `tls.client_ca`, in Unix seconds.
    client_ca_expires_at: Option<u64>,
    /// A problem with the files that does not prevent their use.
    warning: Option<String>,
}

/// The certificate with which a client has opened a connection.
struct ClientCertificate {
    chain: Vec<CertificateDer<'static>>,
    /// The expiry time of each certificate in the chain, in Unix seconds.
    ends: Vec<u64>,
    revoked: CancellationToken,
}

/// A future that completes when a connection's certificate is no longer accepted. Hold it for the
/// lifetime of the connection.
pub type Revocation = BoxFuture<'static, ()>;

impl Tls {
    /// Loads all TLS files. Returns `None` if no certificate is configured. `issued` is the
    /// certificate for `tls.names`; see [`ClusterCa::issue_for_clients`].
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

    /// Returns a problem with the files that does not prevent their use, if there is one.
    pub(crate) fn warning(&self) -> Option<String> {
        self.current.load().warning.clone()
    }

    /// Replaces the certificate for `tls.names` without closing any connection.
    fn reissue(&self, issued: String) -> Result<(), TlsError> {
        let files = self.current.load().files.with_issued(&issued);
        let loaded = files.load(&self.acme)?;
        *self.issued.lock() = Some(issued);
        self.replace(loaded);
        Ok(())
    }

    /// Returns the subset of `names` for which clients are presented the self-issued certificate.
    fn issued_names(&self, names: &[String]) -> IssuedNames {
        let others = names.iter().filter(|name| !self.acme.covers(name));
        if self.config.certificate.is_none() {
            return if self.acme.is_enabled() {
                IssuedNames::Only(others.cloned().collect())
            } else {
                IssuedNames::All
            };
        }
        let certificates = &self.current.load().certificates;
        // Test a wildcard name by substituting an arbitrary label.
        let is_shown =
            |name: &&String| certificates.fallback_for(&name.replace('*', "a")).is_some();
        IssuedNames::Only(others.filter(is_shown).cloned().collect())
    }

    /// Returns the server configuration for the next handshake.
    pub fn server(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.current.load().server)
    }

    /// Returns a future that completes when a connected client's certificate is no longer accepted.
    /// `used` is the configuration with which the handshake was made.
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
            // Prune closed connections only when the list would have to grow, to amortize the cost.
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

    /// Installs a new configuration, and closes the connections of clients whose certificate it
    /// does not accept.
    fn replace(&self, loaded: Loaded) {
        let verifier = loaded.verifier.clone();
        self.current.store(Arc::new(loaded));
        // Check after the swap, so that every client that connected under the old configuration is
        // covered.
        for client in self.connected() {
            client.check(verifier.as_deref(), unix_now());
        }
    }

    /// Closes the connections of clients whose certificate expired in this range of Unix seconds.
    /// The chain is verified again first, because the expired certificate may be one that the chain
    /// does not need.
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

    /// Closes the connection if its certificate is not accepted at the Unix time `now`.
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

/// Omits the contents of the files, because they include the private key.
impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Tls").field(&self.config).finish()
    }
}
