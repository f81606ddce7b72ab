//! The `[outbound]` section of `weir.toml`, and parsing of proxy URLs and `no_proxy` entries.

use std::{fmt, net::IpAddr, path::PathBuf};

use ipnet::IpNet;
use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize};
use url::Url;

/// The value of a proxy setting that follows `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`.
const ENVIRONMENT: &str = "environment";

/// Maximum number of `no_proxy` entries. Each new connection is compared with all of them.
const MAX_EXCEPTIONS: usize = 1_024;

/// `[outbound]`: connections to upstreams, the archive, download origins and OIDC issuers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct OutboundConfig {
    /// An HTTP proxy that supports CONNECT, as `http://HOST:PORT`, or `environment`.
    pub proxy: Option<String>,
    /// A file with `USER:PASSWORD` for the proxy.
    pub proxy_credentials: Option<PathBuf>,
    /// Domains, addresses and networks that are reached directly.
    pub no_proxy: Vec<String>,
    /// Lets the proxy resolve the names of download origins, whose addresses are then not checked.
    pub proxy_resolves_downloads: bool,
    /// CAs that are trusted in addition to those of the system.
    pub ca: Option<PathBuf>,
}

/// The value of a proxy setting.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum ProxyChoice {
    Direct,
    Environment,
    Url(ProxyUrl),
}

/// The URL of an HTTP proxy. Its debug output omits the credentials.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct ProxyUrl {
    /// The proxy's address as `host:port`.
    pub(crate) address: String,
    /// The proxy's credentials as `user:password`.
    pub(crate) credentials: Option<Vec<u8>>,
}

/// An entry of `no_proxy`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ProxyException {
    hosts: Hosts,
    port: Option<u16>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Hosts {
    All,
    /// A domain and all its subdomains, in lower case.
    Domain(String),
    Network(IpNet),
}

impl OutboundConfig {
    pub fn faults(&self) -> Vec<(&'static str, String)> {
        let mut faults = Vec::new();
        match ProxyChoice::parse(self.proxy.as_deref().unwrap_or_default()) {
            Err(cause) => faults.push(("outbound.proxy", cause.into())),
            Ok(ProxyChoice::Url(url)) if url.credentials.is_some() => {
                let advice = "expected a URL without credentials, since the configuration is \
                              printed; put USER:PASSWORD into the file outbound.proxy_credentials";
                faults.push(("outbound.proxy", advice.into()));
            }
            Ok(_) => {}
        }
        let exceptions = ProxyException::parse_all(&self.no_proxy);
        let errors = exceptions.filter_map(Result::err);
        faults.extend(errors.map(|error| ("outbound.no_proxy", error)));
        if ProxyException::parse_all(&self.no_proxy).count() > MAX_EXCEPTIONS {
            let message = format!("expected at most {MAX_EXCEPTIONS} entries");
            faults.push(("outbound.no_proxy", message));
        }
        faults
    }
}

impl ProxyChoice {
    /// Parses a proxy setting. Errors do not quote the text, because it may contain a password.
    pub(crate) fn parse(text: &str) -> Result<Self, &'static str> {
        match text.trim() {
            "" => Ok(Self::Direct),
            word if word.eq_ignore_ascii_case(ENVIRONMENT) => Ok(Self::Environment),
            url => ProxyUrl::parse(url).map(Self::Url),
        }
    }
}

impl ProxyUrl {
    /// Parses a proxy URL. The port is required if there is no scheme, so that a misspelt keyword
    /// is not taken for a host name.
    pub(crate) fn parse(text: &str) -> Result<Self, &'static str> {
        const EXPECTED: &str = "expected http://HOST:PORT, or \"environment\"";
        let text = text.trim();
        let url = if text.contains("://") {
            Url::parse(text)
        } else if text.contains(':') {
            Url::parse(&format!("http://{text}"))
        } else {
            return Err(EXPECTED);
        };
        let url = url.map_err(|_| EXPECTED)?;
        if url.scheme() != "http" {
            return Err("only http:// proxies are supported, which also carry TLS connections");
        }
        let host = url.host_str().filter(|_| url.path() == "/");
        let port = url.port_or_known_default().filter(|port| *port > 0);
        let (host, port) = host.zip(port).ok_or(EXPECTED)?;
        let credentials = format!("{}:{}", url.username(), url.password().unwrap_or_default());
        Ok(Self {
            address: format!("{host}:{port}"),
            credentials: (credentials != ":").then(|| percent_decode_str(&credentials).collect()),
        })
    }
}

impl fmt::Debug for ProxyUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.address)
    }
}

impl ProxyException {
    /// Parses `no_proxy` entries. Each string may itself be a list separated by commas or spaces,
    /// like `NO_PROXY`.
    pub(crate) fn parse_all(texts: &[String]) -> impl Iterator<Item = Result<Self, String>> {
        let entries = texts.iter().flat_map(|text| text.split([',', ' ']));
        let entries = entries.map(str::trim).filter(|entry| !entry.is_empty());
        entries.map(|entry| {
            Self::parse(entry).ok_or_else(|| {
                format!("{entry:?}: expected a domain, an IP address or a network, or *")
            })
        })
    }

    fn parse(text: &str) -> Option<Self> {
        if let Some(hosts) = Hosts::parse(text) {
            return Some(Self { hosts, port: None });
        }
        let (hosts, port) = text.rsplit_once(':')?;
        Some(Self {
            hosts: Hosts::parse(hosts)?,
            port: Some(port.parse().ok()?),
        })
    }

    /// Returns `true` if this entry matches the server. `host` must be in lower case, without
    /// brackets or a trailing dot. Names are not resolved.
    pub(crate) fn covers(&self, host: &str, port: u16) -> bool {
        let covers_host = match (&self.hosts, host.parse::<IpAddr>()) {
            (Hosts::All, _) => true,
            (Hosts::Network(network), Ok(address)) => network.contains(&address.to_canonical()),
            (Hosts::Domain(domain), Err(_)) => {
                let below = host.strip_suffix(domain.as_str());
                below.is_some_and(|below| below.is_empty() || below.ends_with('.'))
            }
            _ => false,
        };
        covers_host && self.port.is_none_or(|own| own == port)
    }
}

impl Hosts {
    fn parse(text: &str) -> Option<Self> {
        let address = text
            .strip_prefix('[')
            .and_then(|text| text.strip_suffix(']'));
        let address = address.unwrap_or(text).parse::<IpAddr>().map(IpNet::from);
        if let Ok(network) = address.or_else(|_| text.parse()) {
            return Some(Self::Network(network));
        }
        let domain = text.strip_prefix("*.").unwrap_or(text).trim_matches('.');
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        match domain {
            "*" => Some(Self::All),
            "" => None,
            _ => domain
                .bytes()
                .all(is_plain)
                .then(|| Self::Domain(domain.to_ascii_lowercase())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_urls_are_read_as_people_write_them() {
        for (text, address, credentials) in [
            (" HTTP://Proxy.example:3128/ ", "proxy.example:3128", None),
            ("proxy.example:3128", "proxy.example:3128", None),
            ("http://proxy.example", "proxy.example:80", None),
            (
                "http://a%5Cb:p%40ss@[fd00::1]:1",
                "[fd00::1]:1",
                Some("a\\b:p@ss"),
            ),
            ("me:p@ss@proxy:1", "proxy:1", Some("me:p@ss")),
        ] {
            let url = ProxyUrl::parse(text).unwrap();
            assert_eq!(url.address, address);
            assert_eq!(url.credentials.as_deref(), credentials.map(str::as_bytes));
        }
        for text in [
            "enviroment",
            "socks5://proxy:1",
            "https://proxy:1",
            "http://proxy:1/a.pac",
        ] {
            assert!(ProxyChoice::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn faults_name_their_key_and_no_password() {
        let text =
            "proxy = 'http://me:s3cret@proxy:1'\nno_proxy = ['a.example, https://b.example']";
        let faults = toml::from_str::<OutboundConfig>(text).unwrap().faults();
        let keys: Vec<_> = faults.iter().map(|(key, _)| *key).collect();
        assert_eq!(keys, ["outbound.proxy", "outbound.no_proxy"]);
        assert!(!format!("{faults:?}").contains("s3cret"));
    }
}
