//! Interprets the qualifiers of a fetch, and decides which parts of the request may become the key
//! of a ref.

use super::super::{Error, refs::RefNames};
use crate::origin::{Checksums, Header, Location};

/// Qualifier with the expected checksums of a file. The file must match one of them.
pub const CHECKSUM: &str = "checksum.sri";

/// Qualifier with Bazel's identifier for a file. By default it consists of the file's URLs.
pub const CANONICAL_ID: &str = "bazel.canonical_id";

/// Prefix of a qualifier that sets a header for every URI. It is followed by `NAME`.
const HEADER: &str = "http_header:";

/// Prefix of a qualifier that sets a header for one URI. It is followed by `INDEX:NAME`.
const URL_HEADER: &str = "http_header_url:";

/// Qualifier in which Bazel 6 and earlier send credentials as JSON. It is ignored.
const AUTH_HEADERS: &str = "bazel.auth_headers";

/// Returns `true` for a qualifier that may contain a secret, and is therefore not part of a ref's
/// key.
pub fn is_header(name: &str) -> bool {
    name.starts_with(HEADER) || name.starts_with(URL_HEADER) || name == AUTH_HEADERS
}

/// `true` for a URI that a server may download.
pub fn is_web_url(uri: &str) -> bool {
    Location::parse(0, uri).is_some()
}

/// The arguments of a fetch. They contain secrets, so this type does not implement `Debug`.
pub struct AssetRequest<'a> {
    /// The URIs and qualifiers that identify the ref, without header qualifiers.
    pub names: RefNames<'a>,
    /// The qualifiers for which [`is_header`] holds.
    pub headers: Vec<(String, String)>,
    /// Unix time in seconds of the oldest push that the client accepts.
    pub oldest: Option<u64>,
}

impl<'a> AssetRequest<'a> {
    pub(super) fn checksums(&self) -> Option<Checksums> {
        Checksums::parse(self.checksum_text()?)
    }

    /// Returns the checksums like [`Self::checksums`], but fails if the request has a checksum
    /// qualifier that cannot be verified.
    pub(super) fn valid_checksums(&self) -> Result<Option<Checksums>, Error> {
        let invalid = || {
            Error::invalid(format!(
                "{CHECKSUM} has no hash that can be verified; expected sha1-, sha256-, sha384-, sha512- \
                 or blake3-, followed by the hash in Base64"
            ))
        };
        let parse = |text| Checksums::parse(text).ok_or_else(invalid);
        self.checksum_text().map(parse).transpose()
    }

    fn checksum_text(&self) -> Option<&str> {
        let found = self
            .names
            .qualifiers
            .iter()
            .find(|qualifier| qualifier.0 == CHECKSUM);
        found.map(|(_, value)| value.as_str())
    }

    /// Returns `true` if the request has a URL, and no qualifier that a download cannot satisfy,
    /// such as `vcs.commit`.
    pub(super) fn is_downloadable(&self) -> bool {
        let mut names = self
            .names
            .qualifiers
            .iter()
            .map(|qualifier| qualifier.0.as_str());
        names.all(|name| [CHECKSUM, CANONICAL_ID].contains(&name)) && self.urls().next().is_some()
    }

    /// Returns the request's URLs, each with its headers.
    pub(super) fn locations(&self) -> Result<Vec<Location>, Error> {
        let headers = self
            .headers
            .iter()
            .filter(|header| header.0 != AUTH_HEADERS);
        let headers: Option<Vec<_>> = headers
            .map(|header| parse_header(&header.0, &header.1))
            .collect();
        let locations =
            headers.and_then(|headers| self.urls().map(|url| url.with_headers(&headers)).collect());
        locations.ok_or_else(|| {
            Error::invalid(format!(
                "a header qualifier is malformed; expected {HEADER}NAME or {URL_HEADER}INDEX:NAME, \
                 with the name and value of an HTTP header"
            ))
        })
    }

    fn urls(&self) -> impl Iterator<Item = Location> {
        let uris = self.names.uris.iter().enumerate();
        uris.filter_map(|(index, uri)| Location::parse(index, uri))
    }

    /// Returns `true` if the request's headers could change what an origin returns, and there is no
    /// checksum to detect that.
    pub(super) fn depends_on_headers(&self) -> bool {
        !self.headers.is_empty() && self.checksums().is_none() && self.urls().next().is_some()
    }

    /// Returns `true` if a URL in the request's URIs or canonical id may contain a secret.
    pub(super) fn has_credentials(&self) -> bool {
        let id = self
            .names
            .qualifiers
            .iter()
            .filter(|qualifier| qualifier.0 == CANONICAL_ID);
        let mut in_id = id.flat_map(|(_, urls)| urls.split(' '));
        self.names.uris.iter().any(|uri| may_hold_secret(uri)) || in_id.any(may_hold_secret)
    }

    /// Returns the ref names as earlier releases formed them, including the headers. Returns `None`
    /// if there are no headers.
    pub(super) fn names_with_headers(&self) -> Option<RefNames<'a>> {
        (!self.headers.is_empty()).then(|| {
            let mut names = self.names.clone();
            names.qualifiers.extend_from_slice(&self.headers);
            names
        })
    }

    /// Returns the URIs as they are stored in the ref of a download, without user information and
    /// query.
    pub(super) fn public_uris(&self) -> Vec<String> {
        let public = |uri: &String| {
            Location::parse(0, uri).map_or(uri.clone(), |location| location.to_string())
        };
        self.names.uris.iter().map(public).collect()
    }

    /// Returns the qualifiers as they are stored in the ref of a download. A canonical id that may
    /// repeat the secret parts of a URL is removed.
    pub(super) fn public_qualifiers(&self) -> Vec<(String, String)> {
        let mut qualifiers = self.names.qualifiers.clone();
        qualifiers
            .retain(|(name, value)| name != CANONICAL_ID || !value.split(' ').any(may_hold_secret));
        qualifiers
    }
}

/// `true` for a URL with user information, or with a query, which may be a signature.
fn may_hold_secret(uri: &str) -> bool {
    uri.split_once("://").is_some_and(|(_, rest)| {
        let authority = rest.split('/').next().unwrap_or(rest);
        authority.contains('@') || rest.contains('?')
    })
}

fn parse_header<'a>(qualifier: &'a str, value: &'a str) -> Option<Header<'a>> {
    let (only_for, name) = match qualifier.strip_prefix(URL_HEADER) {
        Some(rest) => {
            let (index, name) = rest.split_once(':')?;
            (Some(index.parse().ok()?), name)
        }
        None => (None, qualifier.strip_prefix(HEADER)?),
    };
    Some(Header {
        only_for,
        name,
        value,
    })
}
