//! Clients behind proxies: their address and scheme, as far as a trusted proxy vouches for them.
//!
//! A client can send any header, and proxies append to what they receive. So only one entry is
//! used: that in the header and at the distance from its end which `listen.trusted_proxies` gives.
//! Following the chain through entries that name other trusted proxies would let any client in a
//! trusted network choose its address.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use http::{
    HeaderMap, HeaderName,
    header::{FORWARDED, VIA},
};

use super::caller::Connection;
use crate::config::{ProxyMechanism, TrustedProxy};

const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");

/// The source address from which Istio's sidecar forwards the connections of other machines.
const SIDECAR_SOURCE: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 6);

/// Returns `true` if a connection was opened by a caller on this machine. A loopback source alone
/// does not show that, because the sidecar of a service mesh connects from one to the pod's
/// address.
pub(super) fn is_local(source: IpAddr, destination: IpAddr) -> bool {
    let source = source.to_canonical();
    let destination = destination.to_canonical();
    source.is_loopback() && destination.is_loopback() && source != SIDECAR_SOURCE
}

/// How a request reached this node. The default is a direct connection.
#[derive(Clone, Copy, Default, Debug)]
pub struct Route {
    /// How the remote end reports its clients, if it is a trusted proxy.
    pub(super) trusted: Option<ProxyMechanism>,
    /// `true` if the request has a header that HTTP proxies add. Anybody can send one, so it must
    /// not grant anything.
    pub is_forwarded: bool,
    /// Whether the client uses TLS, if a proxy has reported that.
    pub(super) is_https: Option<bool>,
    /// `true` if the connection's addresses show that its caller may be on another machine.
    pub(super) is_remote: bool,
    /// `true` if a loopback connection is not known to belong to the node's user or to root.
    pub(super) is_other_user: bool,
    /// `true` on a client port that also serves operators (`listen.public_admin`).
    pub has_public_admin: bool,
}

impl Route {
    /// Returns `true` if the request came through a proxy that terminates TLS, so the client has
    /// not seen this node's certificate.
    pub fn ends_tls_at_proxy(self) -> bool {
        self.is_forwarded || self.is_https.is_some()
    }
}

/// What a proxy reports about its client.
#[derive(Default, PartialEq, Eq, Debug)]
pub(super) struct ProxiedClient {
    pub(super) address: Option<SocketAddr>,
    pub(super) is_https: Option<bool>,
}

impl ProxiedClient {
    pub(super) fn apply(self, connection: &mut Connection) {
        connection.address = self.address.or(connection.address);
        connection.route.is_https = self.is_https;
    }
}

/// The proxy settings of one port.
#[derive(Clone, Default)]
pub(super) struct Proxies {
    pub(super) trusted: Vec<TrustedProxy>,
    /// `true` if uploads are accepted without TLS, also from other machines.
    pub(super) allow_insecure_push: bool,
}

impl Proxies {
    /// Updates a request's connection with the client address and scheme from its proxy headers.
    pub(super) fn resolve(&self, connection: &mut Connection, headers: &HeaderMap) {
        let added = [X_FORWARDED_FOR, X_FORWARDED_PROTO, FORWARDED, VIA];
        connection.route.is_forwarded = added.iter().any(|name| headers.contains_key(name));
        match connection.route.trusted {
            Some(ProxyMechanism::XForwardedFor { hops }) => {
                x_forwarded(headers, hops).apply(connection)
            }
            Some(ProxyMechanism::Forwarded { hops }) => forwarded(headers, hops).apply(connection),
            Some(ProxyMechanism::ProxyProtocol) => {}
            None => {
                // If no trusted proxies are configured, believe the header. It only results in
                // https:// links and a Secure cookie.
                let scheme = headers.get(X_FORWARDED_PROTO);
                if self.trusted.is_empty() && scheme.is_some_and(|scheme| scheme == "https") {
                    connection.route.is_https = Some(true);
                }
                return;
            }
        }
        // Both hops have to be secure.
        connection.is_secure &= connection.is_https() || self.allow_insecure_push;
    }
}

pub(super) fn x_forwarded(headers: &HeaderMap, hops: u8) -> ProxiedClient {
    ProxiedClient {
        address: entry(headers, &X_FORWARDED_FOR, hops).and_then(parse_address),
        // Proxies replace this header instead of appending to it.
        is_https: entry(headers, &X_FORWARDED_PROTO, 1).map(is_https),
    }
}

pub(super) fn forwarded(headers: &HeaderMap, hops: u8) -> ProxiedClient {
    let entry = entry(headers, &FORWARDED, hops).unwrap_or_default();
    let parameter = |wanted: &str| {
        let mut pairs = split_from_end(entry.as_bytes(), b';');
        pairs.find_map(|pair| {
            let (name, value) = str::from_utf8(pair).ok()?.split_once('=')?;
            let is_wanted = name.trim().eq_ignore_ascii_case(wanted);
            is_wanted.then(|| value.trim().trim_matches('"'))
        })
    };
    ProxiedClient {
        address: parameter("for").and_then(parse_address),
        is_https: parameter("proto").map(is_https),
    }
}

/// Returns an entry of a comma-separated header that may span several lines. The last has `hops` 1.
fn entry<'a>(headers: &'a HeaderMap, name: &HeaderName, hops: u8) -> Option<&'a str> {
    let lines = headers.get_all(name).iter().rev();
    let mut entries = lines.flat_map(|line| split_from_end(line.as_bytes(), b','));
    str::from_utf8(entries.nth(usize::from(hops) - 1)?)
        .ok()
        .map(str::trim)
}

/// Splits `text` at the separators outside quotes, starting from the end. The proxy's entry is at
/// the end, so an unclosed quote from the client cannot swallow it.
fn split_from_end(text: &[u8], separator: u8) -> impl Iterator<Item = &[u8]> {
    let mut is_quoted = false;
    text.rsplit(move |byte| {
        is_quoted ^= *byte == b'"';
        *byte == separator && !is_quoted
    })
}

/// Parses an IP address with or without a port. Returns `None` for `unknown` and for obfuscated
/// names.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let without_port = || text.trim_matches(['[', ']']).parse::<IpAddr>().ok();
    let address = text.parse().ok();
    address.or_else(|| Some((without_port()?, 0).into()))
}

fn is_https(scheme: &str) -> bool {
    scheme.eq_ignore_ascii_case("https")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chain_gives_the_entry_of_its_first_proxy_whatever_the_client_sends() {
        let client = Some(SocketAddr::from(([198, 51, 100, 1], 0)));
        for (lines, expected) in [
            (&["198.51.100.1,203.0.113.9"][..], client),
            (&["\"10.0.0.1, 198.51.100.1, 203.0.113.9"], client),
            (&["10.0.0.1", "198.51.100.1", "203.0.113.9"], client),
            (&["203.0.113.9"], None),
        ] {
            let headers = lines
                .iter()
                .map(|line| (X_FORWARDED_FOR, line.parse().unwrap()));
            assert_eq!(
                x_forwarded(&headers.collect(), 2).address,
                expected,
                "{lines:?}"
            );
        }
    }
}
