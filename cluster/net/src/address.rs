//! The pieces of a server's address as people type it. No error quotes more than the port.

use std::net::{IpAddr, Ipv6Addr};

use http::uri::Authority;

/// The fault of a host and port.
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

/// Whether a scheme of HTTP or gRPC means TLS, and its default port; none for any other.
#[must_use]
pub fn scheme(name: &str) -> Option<(bool, u16)> {
    match &*name.to_ascii_lowercase() {
        "http" | "grpc" => Some((false, 80)),
        "https" | "grpcs" => Some((true, 443)),
        _ => None,
    }
}

/// Splits `host` or `host:port`. An IPv6 address loses its brackets, and `:port` has an empty host.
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

/// `host:port`, with brackets around an IPv6 address.
#[must_use]
pub fn authority(host: &str, port: u16) -> String {
    match host.contains(':') {
        true => format!("[{host}]:{port}"),
        false => format!("{host}:{port}"),
    }
}

/// `true` if what is sent to this host stays on this machine.
#[must_use]
pub fn is_loopback(host: &str) -> bool {
    let address = host.parse::<IpAddr>();
    host.eq_ignore_ascii_case("localhost")
        || address.is_ok_and(|it| it.to_canonical().is_loopback())
}
