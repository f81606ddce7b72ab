//! Syntax of the entries of `downloads.allow`.

use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

/// Maximum length of an entry. The list is part of the cluster state, which is always transferred
/// whole.
const MAX_ENTRY_BYTES: usize = 256;

/// An entry of the download allow-list.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AllowEntry {
    /// An allowed origin, such as `https://github.com` or `https://*.example.org:8443/releases`.
    Origin(Origin),
    /// A range of non-public addresses that origin names may resolve to, such as `10.0.0.0/8`.
    Range(AddressRange),
}

/// A pattern for URLs that may be downloaded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Origin {
    pub is_tls: bool,
    pub host: HostPattern,
    pub port: u16,
    /// A path prefix of whole segments, without a trailing slash. An empty prefix matches every
    /// path.
    pub path: String,
}

/// A pattern for the host of an origin. Names are in lower case.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum HostPattern {
    Name(String),
    /// Every name below this domain, at any depth, but not the domain itself.
    Below(String),
    Address(IpAddr),
}

/// An IP address range in CIDR form.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AddressRange {
    network: IpAddr,
    prefix_bits: u32,
}

impl AddressRange {
    #[must_use]
    pub const fn v4(octets: [u8; 4], prefix_bits: u32) -> Self {
        let network = IpAddr::V4(Ipv4Addr::from_bits(u32::from_be_bytes(octets)));
        Self {
            network,
            prefix_bits,
        }
    }

    #[must_use]
    pub const fn v6([a, b, c, d, e, f, g, h]: [u16; 8], prefix_bits: u32) -> Self {
        let network = IpAddr::V6(Ipv6Addr::new(a, b, c, d, e, f, g, h));
        Self {
            network,
            prefix_bits,
        }
    }

    #[must_use]
    pub fn contains(self, address: IpAddr) -> bool {
        let common_bits = match (self.network, address) {
            (IpAddr::V4(a), IpAddr::V4(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
            (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
            _ => return false,
        };
        common_bits >= self.prefix_bits
    }
}

impl FromStr for AllowEntry {
    /// A description of the expected syntax.
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.len() > MAX_ENTRY_BYTES {
            return Err("at most 256 characters");
        }
        match text.split_once("://") {
            Some((scheme, rest)) => parse_origin(scheme, rest).map(Self::Origin),
            None => parse_range(text).map(Self::Range).ok_or(
                "an origin such as https://github.com or https://*.example.org, or an address \
                 range such as 10.0.0.0/8",
            ),
        }
    }
}

fn parse_range(text: &str) -> Option<AddressRange> {
    let (network, bits) = text.split_once('/')?;
    let (network, prefix_bits): (IpAddr, u32) = (network.parse().ok()?, bits.parse().ok()?);
    let address_bits = if network.is_ipv4() { 32 } else { 128 };
    (prefix_bits <= address_bits).then_some(AddressRange {
        network,
        prefix_bits,
    })
}

fn parse_origin(scheme: &str, rest: &str) -> Result<Origin, &'static str> {
    let (is_tls, default_port) = match scheme.to_ascii_lowercase().as_str() {
        "https" => (true, 443),
        "http" => (false, 80),
        _ => return Err("https:// or http://"),
    };
    if rest.contains(['@', '?', '#']) {
        return Err("an origin without a user name, password, query or fragment");
    }
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let (host, port) = match authority.rsplit_once(':') {
        Some((host, port)) if !authority.ends_with(']') => {
            let port = port.parse().ok().filter(|port| *port > 0);
            (host, port.ok_or("a port from 1 to 65535")?)
        }
        _ => (authority, default_port),
    };
    let host = parse_host(&host.to_ascii_lowercase())
        .ok_or("an ASCII host name, *.DOMAIN, an IPv4 address, or an IPv6 address in brackets")?;
    let path = path.strip_suffix('/').unwrap_or(path);
    if !path.split('/').skip(1).all(is_plain_segment) {
        return Err("a path prefix of letters, digits and -._~+, without wildcards");
    }
    let path = path.to_owned();
    Ok(Origin {
        is_tls,
        host,
        port,
        path,
    })
}

fn parse_host(host: &str) -> Option<HostPattern> {
    if let Some(bracketed) = host.strip_prefix('[') {
        let address = bracketed.strip_suffix(']')?.parse().ok()?;
        return Some(HostPattern::Address(IpAddr::V6(address)));
    }
    if let Ok(address) = host.parse() {
        return Some(HostPattern::Address(IpAddr::V4(address)));
    }
    match host.strip_prefix("*.") {
        Some(domain) => is_name(domain).then(|| HostPattern::Below(domain.into())),
        None => is_name(host).then(|| HostPattern::Name(host.into())),
    }
}

fn is_name(name: &str) -> bool {
    let is_label = |label: &str| is_made_of(label, "-_");
    // In a URL, a host that ends in a number is an address, such as `127.1`.
    let last = name.rsplit('.').next().unwrap_or(name);
    name.split('.').all(is_label) && last.parse::<u64>().is_err()
}

fn is_plain_segment(segment: &str) -> bool {
    is_made_of(segment, "-._~+") && !matches!(segment, "." | "..")
}

/// Returns `true` if `text` is non-empty and consists only of ASCII letters, digits and characters
/// from `punctuation`.
fn is_made_of(text: &str, punctuation: &str) -> bool {
    let is_valid = |c: char| c.is_ascii_alphanumeric() || punctuation.contains(c);
    !text.is_empty() && text.chars().all(is_valid)
}

#[cfg(test)]
mod tests {
    use super::{HostPattern::*, *};

    #[test]
    fn origins_are_normalized() {
        let address = |text: &str| Address(text.parse().unwrap());
        for (text, is_tls, host, port, path) in [
            (
                "HTTPS://GitHub.com/",
                true,
                Name("github.com".into()),
                443,
                "",
            ),
            (
                "http://*.a.org:81/B/c/",
                false,
                Below("a.org".into()),
                81,
                "/B/c",
            ),
            (
                "http://127.0.0.1:8080",
                false,
                address("127.0.0.1"),
                8080,
                "",
            ),
            ("http://[::1]", false, address("::1"), 80, ""),
            ("https://[::1]:9/x", true, address("::1"), 9, "/x"),
        ] {
            let path = path.into();
            let origin = Origin {
                is_tls,
                host,
                port,
                path,
            };
            assert_eq!(text.parse(), Ok(AllowEntry::Origin(origin)));
        }
    }

    #[test]
    fn ambiguous_entries_are_rejected() {
        let entries = "github.com * 10.0.0.1 10.0.0.0/33 ::/129 ftp://a.org https:// https://*
            https://*a.org https://a.*.org https://a..org https://a.org:0 https://a.org:65536
            https://a.org: https://me@a.org https://a.org?x https://a.org/#x https://ä.org
            http://127.1 http://*.0.0.1 http://::1 https://a.org/* https://a.org/a/../b
            https://a.org//a https://a.org/%2e";
        for entry in entries.split_whitespace() {
            assert!(entry.parse::<AllowEntry>().is_err(), "{entry}");
        }
    }

    #[test]
    fn a_range_contains_the_addresses_with_its_prefix() {
        for (range, address, expected) in [
            ("10.0.0.0/8", "10.255.0.1", true),
            ("10.0.0.0/8", "11.0.0.0", false),
            ("10.0.0.7/32", "10.0.0.7", true),
            ("10.0.0.7/32", "10.0.0.6", false),
            ("0.0.0.0/0", "200.0.0.1", true),
            ("0.0.0.0/0", "::1", false),
            ("fd00::/8", "fdff::1", true),
            ("fd00::/8", "fc00::1", false),
        ] {
            let contains = parse_range(range)
                .unwrap()
                .contains(address.parse().unwrap());
            assert_eq!(contains, expected, "{address} in {range}");
        }
    }
}
