//! What a node presents in handshakes on behalf of ACME: the certificate, and the responses to the
//! CA's challenges (TLS-ALPN-01, RFC 8737).

use std::{
    collections::HashMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use anyhow::ensure;
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use rcgen::{CertificateParams, CustomExtension, KeyPair};
use rustls::{
    crypto::aws_lc_rs::sign::any_supported_type, server::ClientHello, sign::CertifiedKey,
};
use tokio::time::Instant;
use weir_core::clock::unix_now;
use weir_proto::cluster::AcmeChallenge;

use super::config::MAX_DOMAINS;
use crate::tls::server_names::{Chain, is_for};

/// The protocol (ALPN) of a handshake with which a CA validates a name. No data follows.
pub const CHALLENGE_PROTOCOL: &[u8] = b"acme-tls/1";

const CHALLENGE_LIFETIME: Duration = Duration::from_secs(300);

/// Maximum number of active challenges. Members may have different domains, and each sends its
/// challenges to all the others.
const MAX_CHALLENGES: usize = 10 * MAX_DOMAINS;

#[derive(Debug, Default)]
pub(in crate::tls) struct Served {
    /// The names in `acme.domains`. Unset if ACME is disabled.
    pub(super) domains: OnceLock<Vec<String>>,
    /// The certificates from the CA, newest first.
    pub(super) chains: ArcSwap<Vec<Chain>>,
    challenges: Mutex<HashMap<String, (Instant, Arc<CertifiedKey>)>>,
}

/// Where the valid certificate for a domain comes from.
pub(in crate::tls) enum Source {
    Acme(Chain),
    /// The certificate comes from the file in `tls.certificate`.
    File,
    None,
}

impl Served {
    /// Selects the certificate for a handshake, falling back to `other` if ACME has none. `file` is
    /// the chain from `tls.certificate`.
    pub(in crate::tls) fn resolve(
        &self,
        hello: &ClientHello<'_>,
        file: Option<&Chain>,
        other: Arc<CertifiedKey>,
    ) -> Option<Arc<CertifiedKey>> {
        let name = hello.server_name();
        if (hello.alpn()).is_some_and(|offered| offered.eq([CHALLENGE_PROTOCOL])) {
            let challenges = self.challenges.lock();
            let (since, response) = challenges.get(name?)?;
            return (since.elapsed() < CHALLENGE_LIFETIME).then(|| Arc::clone(response));
        }
        let Some(name) = name.filter(|_| self.is_enabled()) else {
            return Some(other);
        };
        let own = match self.source(name, file, unix_now()) {
            Source::Acme(chain) => Some(chain),
            Source::File => None,
            // The certificate has expired by this node's clock, which may be wrong.
            Source::None => self.chain_for(name),
        };
        // A name that was removed from `acme.domains` keeps its ACME certificate unless `other`
        // covers it.
        let own = own.filter(|_| self.covers(name) || !is_for(&other, name));
        Some(own.map_or(other, |chain| chain.key))
    }

    pub(in crate::tls) fn source(&self, name: &str, file: Option<&Chain>, now: u64) -> Source {
        match self.chain_for(name) {
            Some(chain) if now < chain.expires_at => Source::Acme(chain),
            _ if file.is_some_and(|chain| now < chain.expires_at && is_for(&chain.key, name)) => {
                Source::File
            }
            _ => Source::None,
        }
    }

    fn chain_for(&self, name: &str) -> Option<Chain> {
        self.chains
            .load()
            .iter()
            .find(|chain| is_for(&chain.key, name))
            .cloned()
    }

    pub(in crate::tls) fn domains(&self) -> &[String] {
        self.domains.get().map_or(&[], Vec::as_slice)
    }

    pub(in crate::tls) fn is_enabled(&self) -> bool {
        self.domains.get().is_some()
    }

    /// Returns `true` if `name` is in `acme.domains`, so that it has or will get a certificate from
    /// the CA.
    pub(in crate::tls) fn covers(&self, name: &str) -> bool {
        let mut domains = self.domains().iter();
        domains.any(|domain| domain.eq_ignore_ascii_case(name))
    }

    pub(in crate::tls) fn newest_expiry(&self) -> Option<u64> {
        self.chains.load().first().map(|chain| chain.expires_at)
    }

    /// Registers a challenge, so that the node responds to it for the next few minutes.
    pub(super) fn accept(&self, challenge: &AcmeChallenge) -> anyhow::Result<()> {
        ensure!(challenge.digest.len() == 32, "expected a SHA-256");
        let mut params = CertificateParams::new([challenge.domain.clone()])?;
        params.custom_extensions = vec![CustomExtension::new_acme_identifier(&challenge.digest)];
        let key = KeyPair::generate()?;
        let chain = vec![params.self_signed(&key)?.der().clone()];
        // Skip the usual checks, because rustls rejects the critical extension that only the CA
        // needs to understand.
        let response = CertifiedKey::new(chain, any_supported_type(&key.into())?);
        let mut challenges = self.challenges.lock();
        challenges.retain(|_, (since, _)| since.elapsed() < CHALLENGE_LIFETIME);
        ensure!(challenges.len() < MAX_CHALLENGES, "too many challenges");
        challenges.insert(challenge.domain.clone(), (Instant::now(), response.into()));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn challenges_are_kept_up_to_their_limit() {
        let served = Served::default();
        let accept = |number: usize, digest_len: usize| {
            served.accept(&AcmeChallenge {
                domain: format!("{number}.example"),
                digest: vec![0; digest_len].into(),
            })
        };
        assert!(accept(0, 31).is_err());
        accept(0, 32).unwrap();
        let mut challenges = served.challenges.lock();
        let first = challenges["0.example"].clone();
        challenges
            .extend((1..MAX_CHALLENGES).map(|challenge| (challenge.to_string(), first.clone())));
        drop(challenges);
        assert_eq!(
            accept(1, 32).unwrap_err().to_string(),
            "too many challenges"
        );
    }
}
