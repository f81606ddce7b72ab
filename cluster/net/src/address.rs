//! Parsing of server addresses entered by users. Errors quote no part of the input except the port.

use std::net::{IpAddr, Ipv6Addr};

use http::uri::Authority;

/// Error from parsing a host and port.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum AuthorityError {
    #[error("the host is missing")]
    Empty,
    #[error("an IPv6 address needs brackets, as in [::1]:8980")]
    NoBrackets,
    #[error("the host is not valid")]
    Host,
    #[error("the port {0:?} is not from 1 to 65535")]
    Port(String),
}

/// Returns whether an HTTP or gRPC URL scheme uses TLS, and its default port. Returns `None` for
/// other schemes.
#[must_use]
pub fn scheme(name: &str) -> Option<(bool, u16)> {
    match &*name.to_ascii_lowercase() {
        "http" | "grpc" => Some((false, 80)),
        "https" | "grpcs" => Some((true, 443)),
        _ => None,
    }
}

/// Splits `host` or `host:port`. Brackets are removed from an IPv6 address, and `:port` yields an
/// empty host.
pub fn host_and_port(text: &str) -> Result<(String, Option<u16>), AuthorityError> {
    if text.is_empty() {
        return Err(AuthorityError::Empty);
    }
    if text.parse::<Ipv6Addr>().is_ok() {
        return Err(AuthorityError::NoBrackets);
    }
    let authority: Authority = text.parse().map_err(|_| AuthorityError::Host)?;
    let port = text[authority.host().len()..]
        .strip_prefix(':')
        .map(|port| {
            let number = port.parse().ok().filter(|number| *number > 0);
            number.ok_or_else(|| AuthorityError::Port(port.into()))
        });
    Ok((
        authority.host().trim_matches(['[', ']']).into(),
        port.transpose()?,
    ))
}

/// Formats `host:port`, with brackets around an IPv6 address.
#[must_use]
pub fn authority(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// Returns `true` if `host` is `localhost` or a loopback address.
#[must_use]
pub fn is_loopback(host: &str) -> bool {
    let address = host.parse::<IpAddr>();
    host.eq_ignore_ascii_case("localhost")
        || address.is_ok_and(|address| address.to_canonical().is_loopback())
}
