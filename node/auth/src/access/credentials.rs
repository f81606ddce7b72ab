//! Credentials in the headers of a request.

use std::sync::Arc;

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

/// With and without padding: clients do not agree.
const ANY_PADDING: GeneralPurposeConfig =
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent);

/// Nor on the alphabet.
const ALPHABETS: [GeneralPurpose; 2] = [
    GeneralPurpose::new(&alphabet::STANDARD, ANY_PADDING),
    GeneralPurpose::new(&alphabet::URL_SAFE, ANY_PADDING),
];

impl Access {
    /// The identity behind a request. A token counts more than the identity of the
    /// connection, which may be that of a whole machine.
    ///
    /// Tokens come as `Bearer`, or as the password of `Basic`, also within the URL
    /// (`grpcs://user:password@host`). Without rules, what is no token of this cluster does
    /// not matter: it may be for a proxy in front.
    #[doc(hidden)]
    pub fn identify(&self, connection: &Identity, headers: &HeaderMap, uri: &Uri) -> Identity {
        match credentials(headers, uri) {
            Some(token) => self.identify_token(connection, token.as_deref()),
            None => connection.clone(),
        }
    }

    /// The identity behind credentials: their token, or none if they cannot be read.
    #[doc(hidden)]
    pub fn identify_token(&self, connection: &Identity, token: Option<&str>) -> Identity {
        match token.map(|token| self.token_name(token)) {
            Some(Ok(name)) => Identity::Token(Arc::from(&*name)),
            _ if self.rules.is_empty() => connection.clone(),
            Some(Err(TokenError::Expired)) => Identity::Expired,
            Some(Err(TokenError::Invalid(why))) => Identity::Rejected(why),
            None => Identity::Rejected(
                "the credentials cannot be read: expected \"authorization: Bearer TOKEN\", or \
                 Basic with the token as the password",
            ),
        }
    }

    /// For a request whose token was rejected: if its issuer may have published the key since the
    /// last fetch, a future that ends when the request should be identified again.
    #[doc(hidden)]
    pub fn missing_key(&self, headers: &HeaderMap, uri: &Uri) -> Option<BoxFuture<'static, ()>> {
        jwt::missing_key(&self.issuers, &credentials(headers, uri)??)
    }
}

/// None without credentials; otherwise the token, if they can be read.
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

/// The `user:password` that some clients leave in `:authority`.
fn userinfo(uri: &Uri) -> Option<&str> {
    Some(uri.authority()?.as_str().rsplit_once('@')?.0)
}

fn password(userinfo: &str) -> Option<String> {
    Some(userinfo.split_once(':')?.1.to_owned())
}
