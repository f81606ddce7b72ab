//! Credentials in the headers of a request.

use base64::{
    Engine, alphabet,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig},
};
use futures::future::BoxFuture;
use http::{HeaderMap, Uri, header::AUTHORIZATION};

use super::{
    Access, Identity,
    jwt::{self, TokenError},
};

/// Accepts Base64 with or without padding, because clients send both.
const ANY_PADDING: GeneralPurposeConfig =
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent);

/// Decoders for the standard and the URL-safe Base64 alphabet, because clients use both.
const ALPHABETS: [GeneralPurpose; 2] = [
    GeneralPurpose::new(&alphabet::STANDARD, ANY_PADDING),
    GeneralPurpose::new(&alphabet::URL_SAFE, ANY_PADDING),
];

impl Access {
    /// Returns the identity of a request's caller. A token takes precedence over the identity of
    /// the connection, which may represent a whole machine.
    ///
    /// A token is sent as `Bearer` credentials or as the `Basic` password, which may also be in the
    /// URL (`grpcs://user:password@host`). For the operator of a cluster without rules, credentials
    /// that are not a token of this cluster are ignored.
    pub fn identify(&self, connection: &Identity, headers: &HeaderMap, uri: &Uri) -> Identity {
        match credentials(headers, uri) {
            Some(token) => self.identify_token(connection, token.as_deref()),
            None => connection.clone(),
        }
    }

    /// Returns the identity of a caller that sent credentials. `token` is `None` if the credentials
    /// could not be parsed.
    pub fn identify_token(&self, connection: &Identity, token: Option<&str>) -> Identity {
        match token.map(|token| self.authenticate(token)) {
            Some(Ok(identity)) => identity,
            _ if self.is_open => connection.clone(),
            Some(Err(TokenError::Expired)) => Identity::Expired,
            Some(Err(TokenError::Invalid(reason))) => Identity::Rejected(reason),
            None => Identity::Rejected(
                "the credentials cannot be read: expected \"authorization: Bearer TOKEN\", or \
                 Basic with the token as the password",
            ),
        }
    }

    /// Handles a rejected token whose signing key the issuer may have published since the last
    /// fetch. Returns a future that completes when the request should be authenticated again, or
    /// `None` if waiting would not help.
    pub fn missing_key(&self, headers: &HeaderMap, uri: &Uri) -> Option<BoxFuture<'static, ()>> {
        jwt::missing_key(&self.issuers, &credentials(headers, uri)??)
    }
}

/// Extracts the token from a request. Returns `None` if there are no credentials, and `Some(None)`
/// if they cannot be parsed.
fn credentials(headers: &HeaderMap, uri: &Uri) -> Option<Option<String>> {
    match headers.get(AUTHORIZATION) {
        Some(value) => Some(value.to_str().ok().and_then(token_in_header)),
        None => userinfo(uri).map(password),
    }
}

fn token_in_header(value: &str) -> Option<String> {
    let (scheme, rest) = value.trim().split_once(' ')?;
    let rest = rest.trim();
    match scheme.to_ascii_lowercase().as_str() {
        "bearer" => Some(rest.to_owned()),
        "basic" => {
            let mut decoded = ALPHABETS.iter().map(|alphabet| alphabet.decode(rest));
            let decoded = decoded.find_map(Result::ok)?;
            password(std::str::from_utf8(&decoded).ok()?)
        }
        _ => None,
    }
}

/// Returns the `user:password` part that some clients leave in `:authority`.
fn userinfo(uri: &Uri) -> Option<&str> {
    Some(uri.authority()?.as_str().rsplit_once('@')?.0)
}

fn password(userinfo: &str) -> Option<String> {
    Some(userinfo.split_once(':')?.1.to_owned())
}
