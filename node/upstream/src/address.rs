//! URLs of upstreams.

use std::{fmt, str::FromStr};

use weir_net::address::{self, AuthorityError};

/// The host, port and scheme of an upstream's URL.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Address {
    /// A host name or an IP address, without brackets.
    pub(super) host: String,
    pub(super) port: u16,
    pub is_tls: bool,
}

/// The reason why an upstream URL is invalid. The message does not repeat the URL, which may
/// contain a secret.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum AddressError {
    #[error("the URL must start with https:// or grpcs://, or without TLS http:// or grpc://")]
    Scheme,
    #[error(
        "the URL must not contain credentials; put a token into a file on each node, and name it \
         with --upstream-token-file"
    )]
    Credentials,
    #[error("the URL must end after the port; name an instance with --upstream-instance")]
    Path,
    #[error("the URL has an invalid host; write IPv6 addresses in brackets")]
    Host,
    #[error("the URL has an invalid port; expected 1 to 65535")]
    Port,
}

impl FromStr for Address {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        if text.contains('@') {
            return Err(AddressError::Credentials);
        }
        let (scheme, rest) = text.trim().split_once("://").ok_or(AddressError::Scheme)?;
        let (is_tls, default_port) = address::scheme(scheme).ok_or(AddressError::Scheme)?;
        let authority = rest.trim_end_matches('/');
        if authority.contains(['/', '\\', '?', '#']) {
            return Err(AddressError::Path);
        }
        let (host, port) = address::host_and_port(authority).map_err(|error| match error {
            AuthorityError::Port(_) => AddressError::Port,
            _ => AddressError::Host,
        })?;
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.:".contains(c);
        if host.is_empty() || !host.chars().all(is_plain) {
            return Err(AddressError::Host);
        }
        Ok(Self {
            host: host.to_ascii_lowercase(),
            port: port.unwrap_or(default_port),
            is_tls,
        })
    }
}

impl Address {
    pub fn is_loopback(&self) -> bool {
        address::is_loopback(&self.host)
    }

    /// Returns the address as `host:port`.
    pub(super) fn authority(&self) -> String {
        address::authority(&self.host, self.port)
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.is_tls { "https" } else { "http" };
        write!(f, "{scheme}://{}", self.authority())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_read_as_people_type_them() {
        for (typed, expected, is_loopback) in [
            ("https://a.example", "https://a.example:443", false),
            (
                " GRPCS://A.Example:11001/\n",
                "https://a.example:11001",
                false,
            ),
            ("grpc://10.0.0.1", "http://10.0.0.1:80", false),
            ("http://localhost:8980//", "http://localhost:8980", true),
            ("http://[::1]:8980", "http://[::1]:8980", true),
        ] {
            let address: Address = typed.parse().unwrap();
            assert_eq!(address.to_string(), expected);
            assert_eq!(address.is_loopback(), is_loopback, "{typed}");
        }
    }

    #[test]
    fn bad_urls_are_rejected_with_their_fault() {
        for (typed, fault) in [
            ("", AddressError::Scheme),
            ("a.example:8980", AddressError::Scheme),
            ("unix:///run/casd.sock", AddressError::Scheme),
            ("https://user:se/cret@a.example", AddressError::Credentials),
            ("https://a.example/main", AddressError::Path),
            ("https://a.example?token=secret", AddressError::Path),
            ("https://", AddressError::Host),
            ("https://a b", AddressError::Host),
            ("https://a{b}", AddressError::Host),
            ("http://fe80::1:8980", AddressError::Host),
            ("http://a.example:0", AddressError::Port),
            ("http://a.example:70000", AddressError::Port),
        ] {
            assert_eq!(typed.parse::<Address>(), Err(fault), "{typed}");
        }
    }
}
