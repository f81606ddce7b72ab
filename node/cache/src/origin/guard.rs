//! Decides which URLs and addresses a download may access. This module neither resolves names nor
//! connects.

use std::net::IpAddr;

use percent_encoding::percent_decode_str;
use url::{Host, Url};
use weir_metadata::settings::allow_list::{AddressRange, AllowEntry, HostPattern, Origin};

use super::{Failure, addresses, location::is_web};

/// Maximum number of redirects to follow, the same as in Bazel.
pub(super) const MAX_REDIRECTS: usize = 39;

/// The allow-list of origins and address ranges for downloads.
#[derive(Default)]
pub(super) struct Guard {
    origins: Vec<Origin>,
    ranges: Vec<AddressRange>,
}

/// A request that the allow-list permits. Only a [`Guard`] can create one.
pub(super) struct Hop {
    url: Url,
    redirects: usize,
    has_left_origin: bool,
}

impl Hop {
    pub(super) fn url(&self) -> &Url {
        &self.url
    }

    /// Returns `true` until a redirect leaves the first origin. A redirect back does not restore
    /// the client's credentials, because a third party has chosen that URL.
    pub(super) fn carries_credentials(&self) -> bool {
        !self.has_left_origin
    }
}

impl Guard {
    pub(super) fn new(entries: impl Iterator<Item = AllowEntry>) -> Self {
        let mut guard = Self::default();
        for entry in entries {
            match entry {
                AllowEntry::Origin(origin) => guard.origins.push(origin),
                AllowEntry::Range(range) => guard.ranges.push(range),
            }
        }
        guard
    }

    /// Checks the URL of a download against the allow-list, and returns the first request.
    pub(super) fn start(&self, url: &Url) -> Result<Hop, Failure> {
        if !self.allows(url) {
            return Err(Failure::NotAllowed);
        }
        Ok(Hop {
            url: url.clone(),
            redirects: 0,
            has_left_origin: false,
        })
    }

    /// Checks a redirect to `target`, the value of a `Location` header, and returns the next
    /// request.
    pub(super) fn redirect(&self, from: &Hop, target: &str) -> Result<Hop, Failure> {
        let url = from.url.join(target).ok().filter(is_web);
        let url = url.ok_or(Failure::InvalidRedirect)?;
        if from.redirects == MAX_REDIRECTS {
            return Err(Failure::TooManyRedirects);
        }
        if is_tls(&from.url) && !is_tls(&url) {
            return Err(Failure::Downgrade);
        }
        if !self.allows(&url) {
            return Err(Failure::RedirectNotAllowed(origin_text(&url)));
        }
        Ok(Hop {
            redirects: from.redirects + 1,
            has_left_origin: from.has_left_origin || url.origin() != from.url.origin(),
            url,
        })
    }

    /// Returns `true` if the host name of an origin may resolve to this address.
    pub(super) fn allows_resolved(&self, address: IpAddr) -> bool {
        addresses::is_allowed(address, &self.ranges)
    }

    fn allows(&self, url: &Url) -> bool {
        self.origins.iter().any(|origin| {
            origin.is_tls == is_tls(url)
                && url.port_or_known_default() == Some(origin.port)
                && url
                    .host()
                    .is_some_and(|host| matches_host(&origin.host, &host))
                && is_below(url.path(), &origin.path)
        })
    }
}

pub(super) fn is_tls(url: &Url) -> bool {
    url.scheme() == "https"
}

/// Returns the scheme, host and port of a URL, for messages. The path is omitted, because that of a
/// redirect may contain a token.
pub(super) fn origin_text(url: &Url) -> String {
    format!("{:.256}", url.origin().ascii_serialization())
}

fn matches_host(pattern: &HostPattern, host: &Host<&str>) -> bool {
    match (pattern, host) {
        (HostPattern::Name(name), Host::Domain(host)) => host == name,
        (HostPattern::Below(domain), Host::Domain(host)) => {
            let subdomain = host.strip_suffix(domain.as_str());
            subdomain.is_some_and(|subdomain| subdomain.len() > 1 && subdomain.ends_with('.'))
        }
        (HostPattern::Address(address), Host::Ipv4(host)) => address == host,
        (HostPattern::Address(address), Host::Ipv6(host)) => address == host,
        _ => false,
    }
}

/// Returns `true` if no server would interpret `path` as lying outside `prefix`. URL parsing has
/// already resolved `..`, but some servers also find it in `..%2f`, in `..;`, or by decoding twice.
fn is_below(path: &str, prefix: &str) -> bool {
    let Some(rest) = path.strip_prefix(prefix) else {
        return false;
    };
    let decoded = percent_decode_str(rest).decode_utf8_lossy();
    let climbs = decoded
        .split(['/', '\\'])
        .any(|part| part.starts_with(".."));
    let is_whole_segment = rest.is_empty() || rest.starts_with('/');
    prefix.is_empty() || (is_whole_segment && !climbs && !decoded.contains('%'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn guard() -> Guard {
        let list = "https://a.org http://a.org https://*.b.org https://c.org/team/x \
                    http://127.0.0.1:8080 http://[::1] 10.0.0.0/8";
        Guard::new(list.split(' ').map(|entry| entry.parse().unwrap()))
    }

    fn start(url: &str) -> Result<Hop, Failure> {
        guard().start(&url.parse().unwrap())
    }

    #[test]
    fn only_listed_urls_are_allowed() {
        let allowed = "https://a.org https://A.ORG:443/..%2f?q https://me@a.org/ https://x.b.org/f
            https://x.y.b.org https://c.org/team/x https://c.org/team/x/v1%2B2/a..b
            http://127.0.0.1:8080/f http://0x7f.1:8080 http://[0::1]/f";
        for url in allowed.split_whitespace() {
            assert!(start(url).is_ok(), "{url}");
        }
        let rejected = r"https://a.org:444 https://a.org:80 https://x.a.org https://a.org.evil.org
            https://a.org@evil.org https://evil.org\@a.org https://evil.org#@a.org https://b.org
            https://xb.org http://x.b.org https://c.org/team https://c.org/team/xy
            https://c.org/team/x/../y https://c.org/team/x/%2e%2e/y https://c.org/team/x/..%2fy
            https://c.org/team/x/a%5c..%5c..%5cy https://c.org/team/x/..;/y
            https://c.org/team/x/%252e%252e/y http://127.0.0.1 http://localhost:8080
            http://[::ffff:127.0.0.1]:8080 http://10.0.0.1";
        for url in rejected.split_whitespace() {
            assert_eq!(start(url).err(), Some(Failure::NotAllowed), "{url}");
        }
    }

    #[test]
    fn each_redirect_is_checked_and_credentials_stay_with_their_origin() {
        let not_allowed = |origin: &str| Err(Failure::RedirectNotAllowed(origin.into()));
        for (first, targets, carries_credentials) in [
            (
                "https://a.org/f",
                &["g", "/h", "https://a.org:443/i"][..],
                Ok(true),
            ),
            ("https://a.org/f", &["//x.b.org/f"], Ok(false)),
            ("https://a.org/f", &["//x.b.org/f", "//a.org/f"], Ok(false)),
            ("http://a.org/f", &["https://a.org/f"], Ok(false)),
            (
                "https://a.org/f",
                &["http://a.org/f"],
                Err(Failure::Downgrade),
            ),
            (
                "https://a.org/f",
                &["//me:pw@d.org/f?q"],
                not_allowed("https://d.org"),
            ),
            (
                "https://c.org/team/x/f",
                &["../y"],
                not_allowed("https://c.org"),
            ),
            (
                "http://a.org/f",
                &["//169.254.169.254"],
                not_allowed("http://169.254.169.254"),
            ),
            (
                "http://a.org/f",
                &["file:///f"],
                Err(Failure::InvalidRedirect),
            ),
            ("http://a.org/f", &["f"; 39], Ok(true)),
            ("http://a.org/f", &["f"; 40], Err(Failure::TooManyRedirects)),
        ] {
            let follow = |hop, target: &&str| guard().redirect(&hop, target);
            let last = targets.iter().try_fold(start(first).unwrap(), follow);
            assert_eq!(
                last.map(|hop| hop.carries_credentials()),
                carries_credentials,
                "{targets:?}"
            );
        }
    }

    #[test]
    fn a_listed_range_applies_to_names_and_a_listed_address_does_not() {
        assert!(guard().allows_resolved([10, 1, 2, 3].into()));
        assert!(!guard().allows_resolved([127, 0, 0, 1].into()));
    }
}
