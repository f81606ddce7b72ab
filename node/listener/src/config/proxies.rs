//! The entries of `listen.trusted_proxies`.

use std::{
    collections::HashMap,
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    str::FromStr,
};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// Maximum number of trusted proxy entries. Each new connection is compared with all of them.
const MAX_PROXIES: usize = 1_024;

/// Maximum number of header entries that a chain of proxies adds.
const MAX_HOPS: u8 = 8;

const EXPECTED: &str = "an IP address or network and one of x-forwarded-for, forwarded and \
                        proxy-protocol, such as \"10.0.0.0/24 x-forwarded-for\"";

/// The network of a trusted proxy, and how the proxy reports its clients. Written as
/// `ADDRESS[/BITS] MECHANISM
/// [hops=N]`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct TrustedProxy {
    network: IpNet,
    mechanism: ProxyMechanism,
}

/// The way in which a proxy passes on the address and the scheme of a client. `hops` is the
/// position of the client's entry in the header, counted from the end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ProxyMechanism {
    /// The headers `X-Forwarded-For` and `X-Forwarded-Proto`.
    XForwardedFor { hops: u8 },
    /// The header `Forwarded` (RFC 7239).
    Forwarded { hops: u8 },
    /// A PROXY protocol header, version 1 or 2, sent before the client's first byte.
    ProxyProtocol,
}

impl ProxyMechanism {
    fn named(name: &str, hops: u8) -> Option<Self> {
        let all = [
            Self::XForwardedFor { hops },
            Self::Forwarded { hops },
            Self::ProxyProtocol,
        ];
        all.into_iter().find(|mechanism| mechanism.name() == name)
    }

    fn hops(self) -> u8 {
        match self {
            Self::XForwardedFor { hops } | Self::Forwarded { hops } => hops,
            Self::ProxyProtocol => 1,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::XForwardedFor { .. } => "x-forwarded-for",
            Self::Forwarded { .. } => "forwarded",
            Self::ProxyProtocol => "proxy-protocol",
        }
    }

    /// Returns the mechanism of the most specific entry that contains `address`, or `None` if no
    /// entry does.
    pub(crate) fn of(address: IpAddr, proxies: &[TrustedProxy]) -> Option<Self> {
        let address = address.to_canonical();
        let listed = proxies
            .iter()
            .filter(|proxy| proxy.network.contains(&address));
        let narrowest = listed.max_by_key(|proxy| proxy.network.prefix_len());
        narrowest.map(|proxy| proxy.mechanism)
    }
}

impl TrustedProxy {
    /// Returns a warning if this entry has an effect that the operator is unlikely to want.
    pub fn warning(&self) -> Option<String> {
        let local = [
            IpAddr::from(Ipv4Addr::LOCALHOST),
            Ipv6Addr::LOCALHOST.into(),
        ];
        let effect = if self.network.prefix_len() == 0 {
            "trusts every machine, so any client can claim any address; list only the proxies"
        } else if local.iter().any(|address| self.network.contains(address)) {
            "also applies to weir commands on this machine, which then need credentials; let the \
             proxy connect from 127.0.0.2 and list that instead"
        } else {
            return None;
        };
        Some(format!("\"{self}\" {effect}"))
    }
}

/// Returns the errors in a list of trusted proxies: too many entries, or conflicting ones.
pub(crate) fn faults(proxies: &[TrustedProxy]) -> Vec<String> {
    if proxies.len() > MAX_PROXIES {
        return vec![format!("expected at most {MAX_PROXIES} entries")];
    }
    let mut mechanisms = HashMap::new();
    let conflicts = proxies.iter().filter(|proxy| {
        *mechanisms.entry(proxy.network).or_insert(proxy.mechanism) != proxy.mechanism
    });
    let describe = |proxy: &TrustedProxy| {
        let network = proxy.network;
        format!(
            "{network} is listed with two mechanisms; expected only the one that the proxy uses"
        )
    };
    conflicts.map(describe).collect()
}

impl FromStr for TrustedProxy {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let reject = |cause: &str| format!("{text:?}: {cause}; expected {EXPECTED}");
        let words = text.split(|letter: char| letter.is_whitespace() || letter == '=');
        let (address, name, hops) = match words.filter(|word| !word.is_empty()).collect::<Vec<_>>()
            [..]
        {
            [address, name] => (address, name, "1"),
            [address, name, key, hops] if key.eq_ignore_ascii_case("hops") => (address, name, hops),
            [] => return Err(reject("the entry is empty")),
            [_] => return Err(reject("the address or the mechanism is missing")),
            _ => return Err(reject("an entry has one address and one mechanism")),
        };
        let Ok(hops @ 1..=MAX_HOPS) = hops.parse() else {
            return Err(format!("{text:?}: expected 1 to {MAX_HOPS} hops"));
        };
        let mechanism = ProxyMechanism::named(&name.to_ascii_lowercase().replace('_', "-"), hops);
        if mechanism.is_some_and(|mechanism| mechanism.hops() != hops) {
            return Err(format!(
                "{text:?}: the PROXY protocol has one address, so it takes no hops"
            ));
        }
        let address = address.replace(['[', ']'], "");
        let single = address
            .parse()
            .map(|address: IpAddr| address.to_canonical().into());
        let network = single.or_else(|_| address.parse::<IpNet>());
        let network =
            network.map_err(|_| reject("the address is not valid (no names or ports)"))?;
        Ok(Self {
            network: network.trunc(),
            mechanism: mechanism.ok_or_else(|| reject("the mechanism is unknown"))?,
        })
    }
}

impl TryFrom<String> for TrustedProxy {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<TrustedProxy> for String {
    fn from(proxy: TrustedProxy) -> Self {
        proxy.to_string()
    }
}

impl fmt::Display for TrustedProxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.network, self.mechanism.name())?;
        match self.mechanism.hops() {
            1 => Ok(()),
            hops => write!(f, " hops={hops}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_read_as_people_write_them() {
        for (text, expected) in [
            ("10.0.0.5 forwarded", "10.0.0.5/32 forwarded"),
            (
                " 10.0.0.5/24\tX-Forwarded-For ",
                "10.0.0.0/24 x-forwarded-for",
            ),
            ("[fd00::1]=proxy_protocol", "fd00::1/128 proxy-protocol"),
            ("::ffff:10.0.0.5 forwarded", "10.0.0.5/32 forwarded"),
        ] {
            assert_eq!(text.parse::<TrustedProxy>().unwrap().to_string(), expected);
        }
        for (text, cause) in [
            ("", "empty"),
            ("10.0.0.5", "missing"),
            ("10.0.0.5 forwarded proxy-protocol", "one mechanism"),
            ("10.0.0.5 x-real-ip", "mechanism is unknown"),
            ("lb.example forwarded", "address is not valid"),
            ("10.0.0.5/33 forwarded", "address is not valid"),
        ] {
            let error = text.parse::<TrustedProxy>().unwrap_err();
            assert!(error.contains(cause), "{error}");
        }
    }

    #[test]
    fn hops_are_limited_and_only_for_headers() {
        let parse = |rest| format!("10.0.0.0/8 {rest}").parse::<TrustedProxy>();
        assert_eq!(
            parse("Forwarded Hops = 2").unwrap().to_string(),
            "10.0.0.0/8 forwarded hops=2"
        );
        for rest in [
            "forwarded hops=0",
            "forwarded hops=9",
            "proxy-protocol hops=2",
        ] {
            assert!(parse(rest).unwrap_err().ends_with(" hops"), "{rest}");
        }
    }

    #[test]
    fn the_narrowest_entry_decides() {
        let proxies = ["10.0.0.5 forwarded", "10.0.0.0/8 proxy-protocol"];
        let proxies = proxies.map(|text| text.parse().unwrap());
        let of = |address: &str| ProxyMechanism::of(address.parse().unwrap(), &proxies);
        assert_eq!(
            of("::ffff:10.0.0.5"),
            Some(ProxyMechanism::Forwarded { hops: 1 })
        );
        assert_eq!(of("10.0.0.6"), Some(ProxyMechanism::ProxyProtocol));
        assert_eq!(of("11.0.0.5"), None);
    }
}
