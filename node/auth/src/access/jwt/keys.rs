//! Public keys of an issuer, read from a JSON Web Key Set (RFC 7517).

use jsonwebtoken::{
    Algorithm, AlgorithmFamily, DecodingKey, Validation,
    jwk::{Jwk, JwkSet, PublicKeyUse},
};

/// The claims that the tokens of an issuer must have.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct ExpectedClaims {
    pub(super) issuer: String,
    pub(super) audience: String,
    pub(super) leeway_seconds: u64,
}

/// A public key, and the validation settings for tokens signed with it.
#[derive(Clone, Debug)]
pub(super) struct Key {
    pub(super) jwk: Jwk,
    pub(super) key: DecodingKey,
    pub(super) validation: Validation,
}

impl ExpectedClaims {
    /// Parses a key set and returns its usable keys. Fails if there are none. The error is a
    /// predicate such as "has no public key", to which the caller prepends a subject.
    pub(super) fn keys(&self, json: &str) -> Result<Vec<Key>, String> {
        let set: JwkSet = serde_json::from_str(json.trim_start().trim_start_matches('\u{feff}'))
            .map_err(|error| {
                if json.contains("\"jwks_uri\"") {
                    "is an OpenID configuration; use the URL in its jwks_uri".to_owned()
                } else {
                    format!("is not a JSON Web Key Set: {error}")
                }
            })?;
        let keys: Vec<Key> = set.keys.iter().filter_map(|jwk| self.key(jwk)).collect();
        if keys.is_empty() {
            Err("has no public key for signatures".into())
        } else {
            Ok(keys)
        }
    }

    /// Converts a JSON Web Key. Returns `None` unless it is a public key for signatures.
    fn key(&self, jwk: &Jwk) -> Option<Key> {
        let key = DecodingKey::from_jwk(jwk).ok()?;
        let encrypts = jwk.common.public_key_use == Some(PublicKeyUse::Encryption);
        if encrypts || key.family() == AlgorithmFamily::Hmac {
            return None;
        }
        let mut validation = match jwk.common.key_algorithm {
            Some(algorithm) => Validation::new(Algorithm::try_from(algorithm).ok()?),
            None => Validation::new_for_family(key.family()),
        };
        validation.set_issuer(&[&self.issuer]);
        validation.set_audience(&[&self.audience]);
        validation.set_required_spec_claims(&["iss", "aud", "exp", "sub"]);
        validation.validate_nbf = true;
        validation.leeway = self.leeway_seconds;
        Some(Key {
            jwk: jwk.clone(),
            key,
            validation,
        })
    }
}

impl Key {
    /// Returns `true` unless the key and the token have different key ids. A missing id matches any
    /// id.
    pub(super) fn matches_id(&self, id: Option<&str>) -> bool {
        self.id().zip(id).is_none_or(|(own, named)| own == named)
    }

    pub(super) fn id(&self) -> Option<&str> {
        self.jwk.common.key_id.as_deref()
    }
}
