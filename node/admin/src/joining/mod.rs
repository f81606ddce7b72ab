//! Joining: how a machine becomes a node of a cluster that exists.
//!
//! ```text
//!  new node                                          any node, peer port
//!  TLS, whatever the certificate ─────────────────►
//!  name of the join token, proof, its labels ─────►  checks the proof, spends the token,
//!                                                    adds the node to the node table
//!  checks the proof  ◄─────────────────────────────  proof, the cluster's CA
//! ```
//!
//! Neither side can know the certificate of the other yet. A proof is an HMAC, by a key that
//! is made from the secret of the token, over the certificate of the connection: whoever is
//! in between has another certificate, and can pass no proof on. (RFC 5929 calls that
//! channel binding with `tls-server-end-point`.)

mod bootstrap;
pub mod client;
mod domain;
pub mod limit;
mod reachability;
mod service;
#[cfg(test)]
mod tests;

use std::{fmt, time::Duration};

use hmac::{Hmac, KeyInit, Mac};
use rand::distr::{Alphanumeric, SampleString};
use rustls::pki_types::CertificateDer;
use sha2::{Digest, Sha256};
use weir_state::{JoinKey, JoinToken};

pub use bootstrap::Bootstrap;
pub use domain::{DomainInUse, check_domains_are_free};
pub use service::JoiningService;

use weir_auth::tls::NodeTls;

/// Shortest secret. A shorter one could be guessed from a proof.
const SECRET_CHARACTERS: usize = 32;

/// The secret of a join token.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinSecret(String);

/// The two ends of a connection. Neither can use the proof of the other.
#[derive(Clone, Copy)]
enum Prover {
    Node,
    Cluster,
}

impl JoinSecret {
    /// Creates a secret that nobody can guess. It has letters and digits alone: what begins
    /// with a dash would be an option of `weir join`.
    pub(crate) fn mint() -> Self {
        Self(Alphanumeric.sample_string(&mut rand::rng(), SECRET_CHARACTERS))
    }

    /// Reads a secret; an error says what is expected.
    pub fn parse(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let is_plain = text.bytes().all(|byte| byte.is_ascii_graphic()) && !text.contains('@');
        match text.len() >= SECRET_CHARACTERS && is_plain {
            true => Ok(Self(text.to_owned())),
            false => Err(format!(
                "expected a secret of at least {SECRET_CHARACTERS} letters and digits, as \
                 `openssl rand -hex 32` prints"
            )),
        }
    }

    fn key(&self) -> JoinKey {
        let hash = Sha256::new_with_prefix(b"weir join key\0");
        JoinKey(hash.chain_update(&self.0).finalize().into())
    }

    /// The token with this secret, for so many nodes and so long from the Unix second `now`.
    pub fn token(&self, uses: u32, now: u64, valid: Duration) -> JoinToken {
        JoinToken {
            key: self.key(),
            expires_at: now.saturating_add(valid.as_secs()),
            uses,
            nodes: Default::default(),
        }
    }
}

/// A secret with the peer addresses of nodes that know its token: `SECRET@HOST:PORT,…`.
#[derive(Clone, PartialEq, Eq)]
pub struct Invitation {
    pub secret: JoinSecret,
    pub addresses: Vec<String>,
}

impl Invitation {
    pub fn parse(text: &str) -> Result<Self, String> {
        let (secret, addresses) = text
            .trim()
            .split_once('@')
            .ok_or("expected SECRET@HOST:PORT, as `weir join-token create` prints")?;
        Ok(Self {
            secret: JoinSecret::parse(secret)?,
            addresses: addresses.split(',').map(str::to_owned).collect(),
        })
    }
}

impl fmt::Display for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.secret.0, self.addresses.join(","))
    }
}

/// Name of a token, which does not give its key away.
pub fn token_name(key: &JoinKey) -> u64 {
    let hash = Sha256::new_with_prefix(b"weir join name\0").chain_update(key.0);
    let [a, b, c, d, e, f, g, h, ..] = <[u8; 32]>::from(hash.finalize());
    u64::from_le_bytes([a, b, c, d, e, f, g, h])
}

/// HMAC over the certificate (DER) of the node that is asked.
fn mac(key: &JoinKey, prover: Prover, certificate: &[u8]) -> Hmac<Sha256> {
    let label: &[u8] = match prover {
        Prover::Node => b"weir join node\0",
        Prover::Cluster => b"weir join cluster\0",
    };
    let mac = Hmac::<Sha256>::new_from_slice(&key.0).expect("HMAC takes keys of any length");
    mac.chain_update(label).chain_update(certificate)
}

/// Verifies the proof of a new node; returns the certificate of this node that it is bound to.
fn verify(key: &JoinKey, tls: &NodeTls, proof: &[u8]) -> Option<CertificateDer<'static>> {
    let mut own = tls.certificates().into_iter();
    own.find(|own| mac(key, Prover::Node, own).verify_slice(proof).is_ok())
}

#[cfg(test)]
mod token_tests {
    use super::*;

    #[test]
    fn a_token_is_read_as_it_was_printed() {
        let addresses = vec!["cache-1:8981".to_owned(), "[::1]:8981".to_owned()];
        let secret = JoinSecret::mint();
        assert!(secret.0.bytes().all(|byte| byte.is_ascii_alphanumeric()));
        let invitation = Invitation { secret, addresses };
        let text = invitation.to_string();
        assert!(Invitation::parse(&format!("{text}\n")).unwrap() == invitation);
        for wrong in ["", "cache-1:8981", "short@cache-1:8981"] {
            assert!(Invitation::parse(wrong).is_err(), "{wrong}");
        }
        // The name is all that a new node says before it has proven itself.
        let key = invitation.secret.key();
        assert!(!key.0.starts_with(&token_name(&key).to_le_bytes()));
    }

    #[test]
    fn a_proof_counts_for_one_key_one_certificate_and_one_side() {
        let key = JoinKey([1; 32]);
        let proof = mac(&key, Prover::Node, b"certificate")
            .finalize()
            .into_bytes();
        let accepts =
            |key, prover, certificate| mac(key, prover, certificate).verify_slice(&proof).is_ok();
        assert!(accepts(&key, Prover::Node, b"certificate"));
        assert!(!accepts(&JoinKey([2; 32]), Prover::Node, b"certificate"));
        assert!(!accepts(&key, Prover::Cluster, b"certificate"));
        assert!(!accepts(&key, Prover::Node, b"of somebody in between"));
    }
}
