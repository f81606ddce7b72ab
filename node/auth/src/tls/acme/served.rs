//! What a node presents in handshakes on behalf of ACME: the certificate, and the responses to the
//! CA's challenges (TLS-ALPN-01, RFC 8737).

use std::{
    collections::HashMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use anyhow::ensure;
use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use rcgen::{CertificateParams, CustomExtension, KeyPair};
use rustls::{
    crypto::aws_lc_rs::sign::any_supported_type, pki_types::ServerName, server::ClientHello,
    sign::CertifiedKey,
};
use tokio::time::Instant;
use weir_proto::cluster::AcmeChallenge;

use super::config::MAX_DOMAINS;
use crate::tls::{certificate_expiry, server_names::is_for};

/// The protocol (ALPN) of a handshake with which a CA validates a name. No data follows.
pub const CHALLENGE_PROTOCOL: &[u8] = b"acme-tls/1";

const CHALLENGE_LIFETIME: Duration = Duration::from_secs(300);

/// Members may differ in their names, and each asks all others to respond for them.
const MAX_CHALLENGES: usize = 10 * MAX_DOMAINS;

#[derive(Debug, Default)]
pub(in crate::tls) struct Served {
    /// `acme.domains`.
    pub(super) domains: OnceLock<Vec<String>>,
    pub(super) certificate: ArcSwapOption<CertifiedKey>,
    challenges: Mutex<HashMap<String, (Instant, Arc<CertifiedKey>)>>,
}

impl Served {
    /// The certificate for a handshake, or else the one that `other` chooses.
    pub(in crate::tls) fn resolve(
        &self,
        hello: &ClientHello<'_>,
        other: impl FnOnce() -> Arc<CertifiedKey>,
    ) -> Option<Arc<CertifiedKey>> {
        let name = hello.server_name();
        if (hello.alpn()).is_some_and(|offered| offered.eq([CHALLENGE_PROTOCOL])) {
            let challenges = self.challenges.lock();
            let (since, response) = challenges.get(name?)?;
            return (since.elapsed() < CHALLENGE_LIFETIME).then(|| Arc::clone(response));
        }
        let name = name.and_then(|name| ServerName::try_from(name).ok());
        let own = self.certificate.load_full();
        let own = own.filter(|own| name.is_some_and(|name| is_for(own, &name)));
        Some(own.unwrap_or_else(other))
    }

    pub(in crate::tls) fn is_enabled(&self) -> bool {
        self.domains.get().is_some()
    }

    /// `true` for a name that has the CA's certificate, or will get it.
    pub(in crate::tls) fn covers(&self, name: &str) -> bool {
        let mut domains = self.domains.get().into_iter().flatten();
        domains.any(|domain| domain.eq_ignore_ascii_case(name))
    }

    pub(in crate::tls) fn expires_at(&self) -> Option<u64> {
        certificate_expiry(self.certificate.load().as_ref()?.cert.first()?).ok()
    }

    /// Responds to this challenge for the next minutes.
    pub(super) fn accept(&self, challenge: &AcmeChallenge) -> anyhow::Result<()> {
        ensure!(challenge.digest.len() == 32, "expected a SHA-256");
        let mut params = CertificateParams::new([challenge.domain.clone()])?;
        params.custom_extensions = vec![CustomExtension::new_acme_identifier(&challenge.digest)];
        let key = KeyPair::generate()?;
        let chain = vec![params.self_signed(&key)?.der().clone()];
        // Unchecked, since rustls rejects the critical extension that only the CA has to know.
        let response = CertifiedKey::new(chain, any_supported_type(&key.into())?);
        let mut challenges = self.challenges.lock();
        challenges.retain(|_, (since, _)| since.elapsed() < CHALLENGE_LIFETIME);
        ensure!(challenges.len() < MAX_CHALLENGES, "too many challenges");
        challenges.insert(challenge.domain.clone(), (Instant::now(), response.into()));
        Ok(())
    }
}
