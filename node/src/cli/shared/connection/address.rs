//! Parses the address of a node, in the forms that all commands accept.

use std::{convert::Infallible, fmt, str::FromStr};

use anyhow::{Context, bail};
use percent_encoding::percent_decode_str;
use weir_net::address;

/// An address as it was typed. It may contain a password, so it is displayed without one, and
/// parsed only on use: clap would echo a value that it rejects.
#[derive(Clone)]
pub(crate) struct Address(String);

/// What the scheme of an address says about encryption.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Scheme {
    Plain,
    Tls,
    Unstated,
}

/// A parsed [`Address`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Endpoint {
    pub(crate) scheme: Scheme,
    /// A name, or an IP address without brackets.
    pub(crate) host: String,
    pub(crate) port: u16,
    /// The password of `user:password@host`.
    pub(super) token: Option<String>,
}

impl Address {
    /// Parses the address. `default_port` applies to a bare host; a URL defaults to the port of its
    /// scheme.
    pub(crate) fn parse(&self, default_port: u16) -> anyhow::Result<Endpoint> {
        self.endpoint(default_port).with_context(|| {
            format!(
                "{:?} is not an address such as https://cache.example:{default_port}",
                self.to_string()
            )
        })
    }

    /// Returns an address with the same scheme and password, and another `host:port`. Plain text
    /// that was chosen for this machine does not carry over to another one.
    pub(crate) fn with_host(&self, host_and_port: &str) -> Self {
        let (scheme, userinfo, _) = self.parts();
        let is_local = self
            .parse(0)
            .is_ok_and(|endpoint| endpoint.scheme == Scheme::Plain && endpoint.is_loopback());
        let scheme = scheme
            .filter(|_| !is_local)
            .map(|scheme| format!("{scheme}://"));
        let userinfo = userinfo.map(|userinfo| format!("{userinfo}@"));
        let start: String = scheme.into_iter().chain(userinfo).collect();
        Self(start + host_and_port)
    }

    /// Splits the address into its scheme, `user:password`, and the rest.
    fn parts(&self) -> (Option<&str>, Option<&str>, &str) {
        let text = self.0.trim();
        let (scheme, rest) = text.split_once("://").unzip();
        let rest = rest.unwrap_or(text);
        let (userinfo, after) = rest.rsplit_once('@').unzip();
        (scheme, userinfo, after.unwrap_or(rest))
    }

    fn endpoint(&self, default_port: u16) -> anyhow::Result<Endpoint> {
        let (scheme, userinfo, rest) = self.parts();
        let (scheme, default_port) = match scheme.map(|name| (name, address::scheme(name))) {
            None => (Scheme::Unstated, default_port),
            Some((_, Some((false, port)))) => (Scheme::Plain, port),
            Some((_, Some((true, port)))) => (Scheme::Tls, port),
            Some((other, None)) => bail!(
                "the scheme {other:?} is unknown; use https or grpcs for TLS, http or grpc for \
                 plain text"
            ),
        };
        let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
        let (host, port) = address::host_and_port(authority)?;
        let password = userinfo.and_then(|userinfo| Some(userinfo.split_once(':')?.1));
        Ok(Endpoint {
            scheme,
            host: if host.is_empty() {
                "127.0.0.1".into()
            } else {
                host
            },
            port: port.unwrap_or(default_port),
            token: password.map(|text| percent_decode_str(text).decode_utf8_lossy().into()),
        })
    }
}

impl Endpoint {
    /// Returns `true` if traffic to this endpoint stays on this machine.
    pub(crate) fn is_loopback(&self) -> bool {
        address::is_loopback(&self.host)
    }

    pub(super) fn has_host_of(&self, other: &Self) -> bool {
        let [own, theirs] = [self, other].map(|endpoint| endpoint.host.trim_end_matches('.'));
        own.eq_ignore_ascii_case(theirs) || (self.is_loopback() && other.is_loopback())
    }
}

/// Formats the endpoint as `host:port`.
impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&address::authority(&self.host, self.port))
    }
}

impl From<String> for Address {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl FromStr for Address {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<Self, Infallible> {
        Ok(Self(text.into()))
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.parts() {
            (Some(scheme), _, rest) => write!(f, "{scheme}://{rest}"),
            (None, _, rest) => f.write_str(rest),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Scheme::*, *};

    fn parse(text: &str) -> anyhow::Result<Endpoint> {
        Address(text.into()).parse(8982)
    }

    #[test]
    fn addresses_are_read_as_people_write_them() {
        for (text, scheme, expected) in [
            ("http://cache:1", Plain, "cache:1"),
            ("grpc://cache:1", Plain, "cache:1"),
            ("https://cache:1/", Tls, "cache:1"),
            ("grpcs://cache:1", Tls, "cache:1"),
            (" GRPCS://cache:1//kv/x\r", Tls, "cache:1"),
            ("https://cache", Tls, "cache:443"),
            ("http://cache", Plain, "cache:80"),
            ("cache:1", Unstated, "cache:1"),
            ("cache-1", Unstated, "cache-1:8982"),
            (":1", Unstated, "127.0.0.1:1"),
            ("[fd00::1]", Unstated, "[fd00::1]:8982"),
            ("grpcs://[fd00::1]:1", Tls, "[fd00::1]:1"),
        ] {
            let endpoint = parse(text).unwrap();
            assert_eq!(
                (endpoint.scheme, &*endpoint.to_string()),
                (scheme, expected)
            );
        }
    }

    #[test]
    fn a_wrong_address_is_rejected_with_its_cause() {
        for (text, cause) in [
            ("htps://cache:1", "scheme \"htps\" is unknown"),
            ("tcp://cache:1", "scheme \"tcp\" is unknown"),
            ("https://https://cache:1", "port"),
            ("cache:99999", "port \"99999\""),
            ("fd00::1", "needs brackets"),
            ("a b:1", "host is not valid"),
            ("", "host is missing"),
        ] {
            let error = format!("{:#}", parse(text).unwrap_err());
            assert!(error.contains(cause), "{error}");
        }
    }

    #[test]
    fn a_token_in_an_address_is_used_and_never_shown() {
        let address = Address("grpcs://ci:s%33cret@cache:1".into());
        assert_eq!(address.parse(1).unwrap().token.unwrap(), "s3cret");
        assert_eq!(address.to_string(), "grpcs://cache:1");
        let other = address.with_host("b:2");
        assert_eq!(other.0, "grpcs://ci:s%33cret@b:2");
        let error = format!("{:#}", parse("htps://ci:s3cret@cache").unwrap_err());
        assert!(!error.contains("s3cret"), "{error}");
    }
}
