//! A download URL and its headers. Both may contain secrets, so neither type implements `Debug`.

use std::fmt;

use base64::{Engine, engine::general_purpose::STANDARD};
use http::{
    HeaderName, HeaderValue,
    header::{AUTHORIZATION, COOKIE},
};
use percent_encoding::percent_decode_str;
use url::{Position, Url};

/// Headers that a client cannot set, because they select another host, belong to the connection, or
/// select a content coding. Bazel does not let its rules select a coding either.
const RESERVED_HEADERS: [&str; 12] = [
    "host",
    "connection",
    "keep-alive",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
    "content-length",
    "expect",
    "accept-encoding",
];

/// An HTTP header that a client has supplied in a qualifier.
pub(crate) struct Header<'a> {
    /// Index of the one URI that the header applies to, or `None` if it applies to all.
    pub(crate) only_for: Option<usize>,
    pub(crate) name: &'a str,
    pub(crate) value: &'a str,
}

/// A place to download from. It displays as its URL without user information and query.
#[derive(PartialEq, Eq, Hash)]
pub(crate) struct Location {
    /// Index of the location's URI in the request.
    pub(crate) index: usize,
    pub(super) url: Url,
    /// Headers to send to the origin of `url`.
    pub(super) headers: Vec<(HeaderName, HeaderValue)>,
    /// The headers that apply to all URIs. Bazel sends these wherever a redirect leads.
    general: Vec<(HeaderName, HeaderValue)>,
}

impl Location {
    /// Parses a URI. Returns `None` unless it is an HTTP or HTTPS URL.
    pub(crate) fn parse(index: usize, uri: &str) -> Option<Self> {
        let url = Url::parse(uri).ok().filter(is_web)?;
        Some(Self {
            index,
            url,
            headers: Vec::new(),
            general: Vec::new(),
        })
    }

    /// Adds the headers that apply to this location. A header for this URL alone overrides a
    /// general one of the same name, and both override the URL's user information. Returns `None`
    /// if a header is malformed.
    pub(crate) fn with_headers(mut self, headers: &[Header<'_>]) -> Option<Self> {
        for scope in [Some(self.index), None] {
            let overriding = self.headers.len();
            for header in headers.iter().filter(|header| header.only_for == scope) {
                let name: HeaderName = header.name.parse().ok()?;
                let is_overridden = self.headers[..overriding]
                    .iter()
                    .any(|header| header.0 == name);
                if RESERVED_HEADERS.contains(&name.as_str()) {
                    continue;
                }
                let header = (name, sensitive(header.value)?);
                self.general.extend(scope.is_none().then(|| header.clone()));
                self.headers.extend((!is_overridden).then_some(header));
            }
        }
        let is_authorized = self.headers.iter().any(|header| header.0 == AUTHORIZATION);
        if let Some(basic) = basic_credentials(&self.url).filter(|_| !is_authorized) {
            self.headers.push((AUTHORIZATION, sensitive(&basic)?));
        }
        Some(self)
    }

    /// Returns the headers to send after a redirect to another origin. Credentials are omitted.
    pub(super) fn headers_elsewhere(&self) -> impl Iterator<Item = &(HeaderName, HeaderValue)> {
        let is_credential = |name| [AUTHORIZATION, COOKIE].contains(name);
        self.general
            .iter()
            .filter(move |(name, _)| !is_credential(name))
    }

    /// Returns `true` if, after a redirect to another origin, the client itself would send more
    /// headers than this node does.
    pub(super) fn withholds_headers(&self) -> bool {
        self.headers_elsewhere().count() < self.general.len()
    }

    /// Returns `true` if the location has no headers and no query, so that its URL without secrets
    /// describes the whole request.
    pub(crate) fn is_public(&self) -> bool {
        self.headers.is_empty() && self.url.query().is_none()
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let place = &self.url[Position::BeforeHost..Position::AfterPath];
        f.pad(&format!("{}://{place}", self.url.scheme()))
    }
}

pub(super) fn is_web(url: &Url) -> bool {
    matches!(url.scheme(), "http" | "https")
}

fn basic_credentials(url: &Url) -> Option<String> {
    let pair = format!("{}:{}", url.username(), url.password().unwrap_or_default());
    let pair: Vec<u8> = percent_decode_str(&pair).collect();
    (pair != b":").then(|| format!("Basic {}", STANDARD.encode(pair)))
}

fn sensitive(value: &str) -> Option<HeaderValue> {
    let mut value = HeaderValue::from_str(value.trim()).ok()?;
    value.set_sensitive(true);
    Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sent(uri: &str, headers: &[(Option<usize>, &str, &str)]) -> Option<String> {
        let headers = headers.iter();
        let headers = headers.map(|&(only_for, name, value)| Header {
            only_for,
            name,
            value,
        });
        let location = Location::parse(1, uri)?.with_headers(&headers.collect::<Vec<_>>())?;
        let lines = location.headers.iter();
        let lines = lines.map(|(name, value)| format!("{name}={};", value.to_str().unwrap()));
        Some(lines.collect())
    }

    #[test]
    fn a_location_gets_only_the_headers_that_are_for_it() {
        let plain = "https://a.org/f";
        let with_user = "https://me:p%40ss@a.org/f";
        for (uri, headers, expected) in [
            (
                plain,
                &[(None, "A", "1"), (Some(0), "B", "2")][..],
                Some("a=1;"),
            ),
            (
                plain,
                &[(None, "A", "1"), (Some(1), "a", "2")],
                Some("a=2;"),
            ),
            (
                plain,
                &[(Some(1), "A", "1"), (Some(1), "A", "2")],
                Some("a=1;a=2;"),
            ),
            (
                plain,
                &[(None, "HOST", "b.org"), (Some(1), "Upgrade", "h2c")],
                Some(""),
            ),
            (plain, &[(None, "A", "1\r\nHost: b.org")], None),
            (plain, &[(None, "Host ", "b.org")], None),
            (with_user, &[], Some("authorization=Basic bWU6cEBzcw==;")),
            (
                with_user,
                &[(None, "Authorization", "x")],
                Some("authorization=x;"),
            ),
            ("file:///etc/hosts", &[], None),
            ("urn:a", &[], None),
        ] {
            assert_eq!(sent(uri, headers).as_deref(), expected, "{uri} {headers:?}");
        }
    }

    #[test]
    fn a_location_displays_no_secrets() {
        let location = Location::parse(0, "https://me:secret@a.org:8/f?secret#secret").unwrap();
        assert_eq!(location.to_string(), "https://a.org:8/f");
    }
}
