//! Seals the token in a login cookie.
//!
//! A browser sends a cookie to every port of its host, so the cookie must not be a credential for
//! anything but the pages. It is the token, encrypted with a key that all nodes have. Any node can
//! therefore open it, and a revoked or expired token ends the session.

use std::{fmt, sync::Arc};

use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};

use crate::tls::NodeTls;

const PURPOSE: &str = "login cookies";

/// Seals and opens login cookies. Cheap to clone.
#[derive(Clone)]
pub struct Sessions(Arc<dyn Fn() -> [u8; 32] + Send + Sync>);

impl Sessions {
    /// Uses a key that is derived from the cluster CA, so a rotation of that CA ends all sessions.
    #[must_use]
    pub fn of_cluster(tls: Arc<NodeTls>) -> Self {
        Self(Arc::new(move || tls.ca().derive_key(PURPOSE)))
    }

    /// Like [`Self::of_cluster`], for a test that has a node's `ca.pem`.
    #[cfg(feature = "testing")]
    #[must_use]
    pub fn of_ca(ca: crate::tls::ClusterCa) -> Self {
        Self(Arc::new(move || ca.derive_key(PURPOSE)))
    }

    /// Returns the value of the cookie for a token.
    #[must_use]
    pub fn seal(&self, token: &str) -> String {
        let mut sealed = token.as_bytes().to_vec();
        let nonce = self
            .key()
            .seal_in_place_append_tag(Aad::empty(), &mut sealed);
        sealed.extend(nonce.expect("a token is short enough").as_ref());
        BASE64_URL_SAFE_NO_PAD.encode(sealed)
    }

    /// Returns the token in a cookie, or `None` if this cluster has not sealed it.
    #[must_use]
    pub fn open(&self, cookie: &str) -> Option<String> {
        let mut bytes = BASE64_URL_SAFE_NO_PAD.decode(cookie).ok()?;
        let (sealed, nonce) = bytes.split_last_chunk_mut::<NONCE_LEN>()?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let token = self.key().open_in_place(nonce, Aad::empty(), sealed).ok()?;
        String::from_utf8(token.to_vec()).ok()
    }

    fn key(&self) -> RandomizedNonceKey {
        RandomizedNonceKey::new(&AES_256_GCM, &self.0()).expect("the key has the right length")
    }
}

/// Uses a random key, which only the clones of this value share.
impl Default for Sessions {
    fn default() -> Self {
        let key = rand::random();
        Self(Arc::new(move || key))
    }
}

impl fmt::Debug for Sessions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Sessions")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cookie_hides_its_token_and_opens_only_with_the_same_key() {
        let sessions = Sessions::default();
        let cookie = sessions.seal("secret");
        assert_eq!(sessions.open(&cookie).as_deref(), Some("secret"));
        assert_ne!(cookie, sessions.seal("secret"));
        assert_eq!(Sessions::default().open(&cookie), None);
        for other in ["secret", "", &cookie[1..], &format!("AAAA{cookie}")] {
            assert_eq!(sessions.open(other), None, "{other}");
        }
    }
}
