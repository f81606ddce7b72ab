//! Verification of JSON Web Tokens (RFC 7519), such as those that GitLab and GitHub issue to each
//! CI job.
//!
//! The access rules contain the public keys or the URL to fetch them from. Keys and key URLs inside
//! a token are ignored. Only asymmetric signatures are accepted, so the keys need not be secret.

mod fetched;
#[cfg(test)]
mod fetched_tests;
mod keys;
#[cfg(test)]
pub(super) mod tests;

use std::{path::Path, sync::Arc};

use futures::future::{BoxFuture, FutureExt, join_all};
use jsonwebtoken::{dangerous::insecure_decode_claims, decode, decode_header, errors::ErrorKind};
use serde::Deserialize;
use weir_net::pem::certificates_in;

use self::{
    fetched::{FetchedKeys, KeySource},
    keys::{ExpectedClaims, Key},
};
use super::{Access, Principal, claims, https::SecureUrl};

/// Maximum length of the `sub` claim in bytes. OpenID Connect allows 255 bytes, but providers put
/// names of any length into it.
const MAX_SUBJECT_BYTES: usize = 4_096;

/// The default for [`IssuerEntry::leeway_seconds`].
const LEEWAY_SECONDS: u64 = 60;

pub(super) type Payload = serde_json::Map<String, serde_json::Value>;

/// An identity provider whose tokens are accepted.
#[derive(Clone, Debug)]
pub(super) struct Issuer {
    pub(super) name: String,
    /// The `iss` claim of the issuer's tokens.
    pub(super) url: String,
    keys: Keys,
}

#[derive(Clone, Debug)]
enum Keys {
    Fixed(Arc<Vec<Key>>),
    Fetched(Arc<FetchedKeys>),
}

/// The reason why a token does not authenticate its caller.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TokenError {
    /// The token has a valid signature but has expired.
    Expired,
    Invalid(&'static str),
}

/// A `[[jwt]]` entry of the access rules.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct IssuerEntry {
    /// The name by which rules refer to this issuer.
    pub(super) name: String,
    /// The `iss` claim that tokens must have.
    issuer: String,
    /// The `aud` claim that marks a token as intended for this cluster.
    audience: String,
    /// The issuer's public keys, as a JSON Web Key Set (RFC 7517).
    keys: Option<String>,
    /// The URL at which the issuer publishes its public keys.
    #[serde(alias = "jwks_url", alias = "jwks_uri")]
    keys_url: Option<String>,
    /// The CA certificates (PEM) used to verify the server at `keys_url`, instead of the system's
    /// CAs.
    keys_ca: Option<String>,
    /// The tolerated clock skew in seconds. A token is accepted for this long before and after its
    /// validity period.
    #[serde(default = "leeway_seconds")]
    leeway_seconds: u64,
}

fn leeway_seconds() -> u64 {
    LEEWAY_SECONDS
}

impl IssuerEntry {
    /// Validates the entry and parses its keys or key URL. The error describes the problem.
    pub(super) fn read(self) -> Result<Issuer, String> {
        let expected = ExpectedClaims {
            issuer: self.issuer.clone(),
            audience: self.audience,
            leeway_seconds: self.leeway_seconds,
        };
        let keys = match (self.keys, self.keys_url, self.keys_ca) {
            (Some(keys), None, None) if SecureUrl::parse(&keys).is_ok() => {
                return Err("keys is a URL; write keys_url instead".into());
            }
            (Some(keys), None, None) => {
                let keys = expected
                    .keys(&keys)
                    .map_err(|fault| format!("keys {fault}"))?;
                Keys::Fixed(Arc::new(keys))
            }
            (None, Some(url), cas) => {
                let url = SecureUrl::parse(&url).map_err(|fault| format!("keys_url: {fault}"))?;
                let cas = cas
                    .map(|text| certificates_in("keys_ca", &text))
                    .transpose();
                let cas = cas.map_err(|error| format!("{error}; paste the PEM text of the CA"))?;
                let cas = cas.unwrap_or_default();
                Keys::Fetched(FetchedKeys::new(KeySource { url, cas, expected }))
            }
            (Some(_), None, Some(_)) => return Err("keys_ca is only for keys_url".into()),
            (Some(_), Some(_), _) => return Err("expected keys or keys_url, not both".into()),
            (None, None, _) => {
                return Err(
                    "expected keys_url with the URL of the issuer's JSON Web Key Set, or \
                            keys with its content"
                        .into(),
                );
            }
        };
        Ok(Issuer {
            name: self.name,
            url: self.issuer,
            keys,
        })
    }
}

impl Issuer {
    fn keys(&self) -> Arc<Vec<Key>> {
        match &self.keys {
            Keys::Fixed(keys) => Arc::clone(keys),
            Keys::Fetched(fetched) => fetched.current(),
        }
    }

    /// Returns the IDs of the keys in this entry that `other` does not have, or `None` if one of
    /// the two entries has a key URL.
    pub(super) fn keys_missing_from(&self, other: &Self) -> Option<Vec<&str>> {
        let (Keys::Fixed(own), Keys::Fixed(theirs)) = (&self.keys, &other.keys) else {
            return None;
        };
        let missing = own
            .iter()
            .filter(|key| theirs.iter().all(|their| their.jwk != key.jwk));
        Some(missing.map(|key| key.id().unwrap_or("(no ID)")).collect())
    }

    fn fetched(&self) -> Option<&Arc<FetchedKeys>> {
        match &self.keys {
            Keys::Fixed(_) => None,
            Keys::Fetched(fetched) => Some(fetched),
        }
    }
}

impl Access {
    /// Starts fetching the keys of the issuers that have a key URL, reusing the keys that
    /// `previous` already tracks. Fetched keys are saved in the directory `cache`.
    pub(super) fn follow_keys(&mut self, previous: Option<&Self>, cache: Option<&Path>) {
        for issuer in &mut self.issuers {
            let Keys::Fetched(fetched) = &mut issuer.keys else {
                continue;
            };
            match previous.and_then(|previous| previous.fetched_like(fetched)) {
                Some(running) => *fetched = Arc::clone(running),
                None => fetched.follow(cache),
            }
        }
    }

    /// Fetches keys once from each URL that is not in `previous`. Returns one message for each
    /// failure.
    pub async fn try_new_key_urls(&self, previous: &Self) -> Vec<String> {
        let attempts = self.issuers.iter().map(|issuer| async move {
            let fetched = issuer.fetched()?;
            if previous.fetched_like(fetched).is_some() {
                return None;
            }
            let error = fetched.source.fetch().await.err()?;
            Some(format!("jwt {:?}: {error:#}", issuer.name))
        });
        join_all(attempts).await.into_iter().flatten().collect()
    }

    fn fetched_like(&self, other: &FetchedKeys) -> Option<&Arc<FetchedKeys>> {
        let mut all = self.issuers.iter().filter_map(Issuer::fetched);
        all.find(|fetched| fetched.source == other.source)
    }
}

/// Verifies a JWT. Returns its claims and the caller's name in the form `ISSUER:SUBJECT`, or the
/// reason why the token is rejected.
pub(super) fn verify(issuers: &[Issuer], token: &str) -> Result<Principal, TokenError> {
    use TokenError::{Expired, Invalid};
    let unknown = Invalid("the token is unknown to this cluster, or was removed");
    let Ok(header) = decode_header(token) else {
        return Err(unknown);
    };
    let mut reason = None;
    for issuer in issuers {
        let keys = issuer.keys();
        for key in keys
            .iter()
            .filter(|key| key.matches_id(header.kid.as_deref()))
        {
            // The signature is verified first, so any other error means that this key did sign the
            // token.
            reason = Some(match decode::<Payload>(token, &key.key, &key.validation) {
                Ok(token) if is_valid(subject(&token.claims)) => {
                    let name = format!("{}:{}", issuer.name, subject(&token.claims));
                    return Ok(Principal::new(name, None, claims::of_payload(token.claims)));
                }
                Ok(_) => Invalid(
                    "the token's subject is empty, has control characters, or exceeds 4096 bytes",
                ),
                Err(error) => match error.kind() {
                    ErrorKind::ExpiredSignature => Expired,
                    ErrorKind::ImmatureSignature => Invalid("the token is not valid yet"),
                    ErrorKind::InvalidAudience => Invalid("the token is for another audience"),
                    ErrorKind::InvalidIssuer => Invalid("the token is from another issuer"),
                    ErrorKind::MissingRequiredClaim(_) | ErrorKind::InvalidClaimFormat(_) => {
                        Invalid("the token is missing one of the claims iss, aud, exp and sub")
                    }
                    _ => continue,
                },
            });
        }
    }
    Err(
        reason.unwrap_or_else(|| match claimed_issuers(issuers, token).next() {
            Some(issuer) if issuer.keys().is_empty() => Invalid(
                "this node could not fetch the keys of the token's issuer yet; see its log for \
                 the reason",
            ),
            Some(_) => Invalid("the token is not signed by any known key of its issuer"),
            None => unknown,
        }),
    )
}

/// Verifies the ID token of a sign-in with the keys at `url`, and returns its payload.
pub(super) async fn verify_id_token(
    url: SecureUrl,
    issuer: &str,
    audience: &str,
    token: &str,
) -> anyhow::Result<Payload> {
    let expected = ExpectedClaims {
        issuer: issuer.into(),
        audience: audience.into(),
        leeway_seconds: LEEWAY_SECONDS,
    };
    let (_, keys) = KeySource {
        url,
        cas: Vec::new(),
        expected,
    }
    .fetch()
    .await?;
    let issuer = Issuer {
        name: String::new(),
        url: issuer.into(),
        keys: Keys::Fixed(Arc::new(keys)),
    };
    match verify(&[issuer], token) {
        Ok(_) => Ok(insecure_decode_claims(token)?),
        Err(TokenError::Expired) => anyhow::bail!("the ID token has expired; check the clocks"),
        Err(TokenError::Invalid(reason)) => anyhow::bail!("the ID token is invalid: {reason}"),
    }
}

/// Looks for a signing key that the token's issuer may have published since the last fetch. Returns
/// a future that completes when the token should be verified again, or `None` if no key is missing.
pub(super) fn missing_key(issuers: &[Issuer], token: &str) -> Option<BoxFuture<'static, ()>> {
    let id = decode_header(token).ok()?.kid;
    let fetched = claimed_issuers(issuers, token).filter_map(Issuer::fetched);
    let without_key = fetched.filter(|fetched| !fetched.has(id.as_deref()));
    let waits: Vec<_> = without_key
        .map(|fetched| Arc::clone(fetched).fetch_if_missing(id.clone()))
        .collect();
    (!waits.is_empty()).then(|| join_all(waits).map(drop).boxed())
}

/// Returns the issuers that match the token's `iss` claim. The claim is not verified.
fn claimed_issuers<'a>(
    issuers: &'a [Issuer],
    token: &str,
) -> impl Iterator<Item = &'a Issuer> + use<'a> {
    #[derive(Deserialize)]
    struct Origin {
        iss: String,
    }
    let url = insecure_decode_claims(token)
        .ok()
        .map(|origin: Origin| origin.iss);
    issuers
        .iter()
        .filter(move |issuer| Some(&issuer.url) == url.as_ref())
}

pub(super) fn subject(payload: &Payload) -> &str {
    payload
        .get("sub")
        .and_then(|value| value.as_str())
        .unwrap_or_default()
}

fn is_valid(subject: &str) -> bool {
    (1..=MAX_SUBJECT_BYTES).contains(&subject.len()) && !subject.contains(char::is_control)
}
