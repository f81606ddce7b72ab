//! Joining: how a machine becomes a node of an existing cluster.
//!
//! ```text
//!  new node                                          any node, peer port
//!  TLS, whatever the certificate ─────────────────►
//!  name of the join token, proof, its labels ─────►  checks the proof, spends the token,
//!                                                    adds the node to the node table
//!  checks the proof  ◄─────────────────────────────  proof, the cluster's CA
//! ```
//!
//! Neither side can verify the other's certificate yet. A proof is an HMAC over the certificate of
//! the connection, with a key derived from the token's secret. A man in the middle has a different
//! certificate, and so cannot relay a proof. (RFC 5929 calls this channel binding with
//! `tls-server-end-point`.)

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
use weir_metadata::{JoinKey, JoinToken};

pub use bootstrap::Bootstrap;
pub use domain::{DomainInUse, check_domains_are_free};
pub use service::JoiningService;

use weir_auth::tls::NodeTls;

/// Minimum length of a secret. A shorter one could be brute-forced from a proof.
const SECRET_CHARACTERS: usize = 32;

/// The secret of a join token.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinSecret(String);

/// The side of a connection that makes a proof. Neither side can reuse the other's proof.
#[derive(Clone, Copy)]
enum Prover {
    Node,
    Cluster,
}

impl JoinSecret {
    /// Generates a random secret. It has only letters and digits, because `weir join` would parse a
    /// leading dash as an option.
    pub(crate) fn mint() -> Self {
        Self(Alphanumeric.sample_string(&mut rand::rng(), SECRET_CHARACTERS))
    }

    /// Parses a secret. The error describes the expected format.
    pub fn parse(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let is_plain = text.bytes().all(|byte| byte.is_ascii_graphic()) && !text.contains('@');
        if text.len() >= SECRET_CHARACTERS && is_plain {
            Ok(Self(text.to_owned()))
        } else {
            Err(format!(
                "expected a secret of at least {SECRET_CHARACTERS} letters and digits, as \
                 `openssl rand -hex 32` prints"
            ))
        }
    }

    fn key(&self) -> JoinKey {
        let hash = Sha256::new_with_prefix(b"weir join key\0");
        JoinKey(hash.chain_update(&self.0).finalize().into())
    }

    /// Returns the name under which a cluster stores the token of this secret.
    pub fn name(&self) -> u64 {
        token_name(&self.key())
    }

    /// Creates the join token for this secret. It admits `uses` nodes, and expires `valid` after
    /// the Unix time `now`.
    pub fn token(&self, uses: u32, now: u64, valid: Duration) -> JoinToken {
        JoinToken {
            key: self.key(),
            expires_at: now.saturating_add(valid.as_secs()),
            uses,
            nodes: Default::default(),
        }
    }
}

/// A join secret and the peer addresses of nodes that accept it, written as `SECRET@HOST:PORT,…`.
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

/// Returns the name of a token, which is a hash that does not reveal its key.
pub fn token_name(key: &JoinKey) -> u64 {
    let hash = Sha256::new_with_prefix(b"weir join name\0").chain_update(key.0);
    let [a, b, c, d, e, f, g, h, ..] = <[u8; 32]>::from(hash.finalize());
    u64::from_le_bytes([a, b, c, d, e, f, g, h])
}

/// Computes a proof: the HMAC over the certificate (DER) of the node that receives the join
/// request.
fn mac(key: &JoinKey, prover: Prover, certificate: &[u8]) -> Hmac<Sha256> {
    let label: &[u8] = match prover {
        Prover::Node => b"weir join node\0",
        Prover::Cluster => b"weir join cluster\0",
    };
    let mac = Hmac::<Sha256>::new_from_slice(&key.0).expect("HMAC takes keys of any length");
    mac.chain_update(label).chain_update(certificate)
}

/// Verifies the proof of a new node, and returns the certificate of this node to which the proof is
/// bound.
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
        // The name is all that a new node reveals before it is authenticated.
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
