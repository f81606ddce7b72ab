//! The addresses on which a node listens (`[listen]`).

use std::{
    fmt, fs,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use serde::{
    Deserialize, Deserializer, Serialize,
    de::{Error, Visitor},
};

use super::{TrustedProxy, proxies};

/// The default of `listen.connections`, which is enough for several thousand machines.
pub(crate) const DEFAULT_CONNECTIONS: usize = 8_192;

const EXPECTED: &str = "an IP address and a port, such as \"0.0.0.0:8980\", \":8980\", \
                        \"localhost:8980\" or \"[::]:8980\"";

/// `[listen]`: the addresses on which this node listens.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ListenConfig {
    /// The address for clients (bst, bazel, …).
    #[serde(deserialize_with = "one")]
    pub client: SocketAddr,
    /// Additional addresses for clients. Access rules can distinguish them by port, so a port that
    /// only CI can reach may allow more.
    #[serde(deserialize_with = "several")]
    pub client_extra: Vec<SocketAddr>,
    /// The client ports on which gRPC responses are compressed with gzip, if the client accepts it.
    /// Most clients accept it even on a fast network, so list only the ports of remote clients.
    pub gzip_ports: Vec<u16>,
    /// The address for the other nodes. Never expose it to clients.
    #[serde(deserialize_with = "one")]
    pub peer: SocketAddr,
    /// The address for health checks, metrics and the `weir` commands.
    #[serde(deserialize_with = "one")]
    pub admin: SocketAddr,
    /// Whether the client ports also serve metrics, the dashboard and the admin commands. They do
    /// so only over TLS, and only to credentials that have the permission.
    pub public_admin: bool,
    /// Further host names under which clients reach this node without TLS, such as that of a load
    /// balancer. A port without TLS serves HTTP only for these, `localhost`, IP addresses, the
    /// machine's name, and the names in `[advertise]` and `tls.names`.
    pub names: Vec<String>,
    /// Maximum number of open connections on each port, since each takes memory and a file
    /// descriptor. One address or certificate may use half of them. Further connections are closed
    /// immediately.
    pub connections: usize,
    /// The proxies that are trusted to report the address and the scheme of their clients.
    pub trusted_proxies: Vec<TrustedProxy>,
}

impl Default for ListenConfig {
    fn default() -> Self {
        Self {
            client: ([0, 0, 0, 0], 8980).into(),
            client_extra: Vec::new(),
            gzip_ports: Vec::new(),
            peer: ([0, 0, 0, 0], 8981).into(),
            admin: ([127, 0, 0, 1], 8982).into(),
            public_admin: false,
            names: Vec::new(),
            connections: DEFAULT_CONNECTIONS,
            trusted_proxies: Vec::new(),
        }
    }
}

impl ListenConfig {
    /// Returns every listen address with its configuration key.
    pub fn all(&self) -> Vec<(&'static str, SocketAddr)> {
        let extra = self.client_extra.iter();
        let extra = extra.map(|address| ("listen.client_extra", *address));
        let main = [
            ("listen.client", self.client),
            ("listen.peer", self.peer),
            ("listen.admin", self.admin),
        ];
        main.into_iter().chain(extra).collect()
    }

    /// Returns the configuration errors: addresses whose port is taken by an earlier one, gzip
    /// ports that are not client ports, and contradictory proxy entries.
    pub fn faults(&self) -> Vec<(&'static str, String)> {
        let all = self.all();
        let clashes = all
            .iter()
            .enumerate()
            .filter_map(|(index, (key, address))| {
                let mut before = all[..index].iter();
                let (taken, other) = before.find(|(_, other)| overlap(*address, *other))?;
                let hint = if address.is_ipv4() == other.is_ipv4() {
                    ""
                } else {
                    "; [::] alone listens on IPv4 and IPv6"
                };
                let message = format!(
                    "{address}: expected another port, because {taken} already uses this one{hint}"
                );
                Some((*key, message))
            });
        let is_for_clients = |port: u16| {
            let mut extra = self.client_extra.iter();
            self.client.port() == port || extra.any(|address| address.port() == port)
        };
        let unknown = self
            .gzip_ports
            .iter()
            .filter(|port| !is_for_clients(**port));
        let unknown = unknown.map(|port| {
            let expected = "expected a port of listen.client or listen.client_extra";
            ("listen.gzip_ports", format!("{port}: {expected}"))
        });
        let proxies = proxies::faults(&self.trusted_proxies).into_iter();
        let proxies = proxies.map(|message| ("listen.trusted_proxies", message));
        clashes.chain(unknown).chain(proxies).collect()
    }
}

fn overlap(one: SocketAddr, other: SocketAddr) -> bool {
    let includes = |wide: IpAddr, narrow: IpAddr| {
        let is_same_family = wide.is_ipv4() == narrow.is_ipv4();
        wide.is_unspecified() && (is_same_family || (wide.is_ipv6() && is_dual_stack()))
    };
    let a = one.ip();
    let b = other.ip();
    one.port() == other.port() && one.port() > 0 && (a == b || includes(a, b) || includes(b, a))
}

/// Returns `true` if a socket on `[::]` also accepts IPv4, as it does by default.
fn is_dual_stack() -> bool {
    !fs::read("/proc/sys/net/ipv6/bindv6only").is_ok_and(|value| value.starts_with(b"1"))
}

fn parse(text: &str) -> Result<SocketAddr, String> {
    let reject = |cause: &str| format!("{text:?}: {cause}; expected {EXPECTED}");
    let address = text.trim();
    if let Ok(address) = address.parse() {
        return Ok(address);
    }
    if address.contains("://") {
        return Err(reject("this is a URL, and [tls] decides on encryption"));
    }
    if address.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() {
        return Err(reject("the port is missing"));
    }
    let (host, port) = address.rsplit_once(':').unwrap_or(("", address));
    let port = port.parse().map_err(|_| reject("the port is not valid"))?;
    match host {
        "" | "*" => Ok((Ipv4Addr::UNSPECIFIED, port).into()),
        "localhost" => Ok((Ipv4Addr::LOCALHOST, port).into()),
        _ => Err(reject("a host name belongs in [advertise]")),
    }
}

/// A listen address in the configuration file, written as a string or as just a port number.
struct Listen(SocketAddr);

impl<'de> Deserialize<'de> for Listen {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_any(ListenVisitor).map(Self)
    }
}

struct ListenVisitor;

impl Visitor<'_> for ListenVisitor {
    type Value = SocketAddr;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(EXPECTED)
    }

    fn visit_i64<E: Error>(self, port: i64) -> Result<SocketAddr, E> {
        self.visit_str(&port.to_string())
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<SocketAddr, E> {
        parse(text).map_err(E::custom)
    }
}

fn one<'de, D: Deserializer<'de>>(from: D) -> Result<SocketAddr, D::Error> {
    Ok(Listen::deserialize(from)?.0)
}

fn several<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<SocketAddr>, D::Error> {
    let addresses = Vec::<Listen>::deserialize(from)?;
    Ok(addresses.into_iter().map(|address| address.0).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(value: &str) -> Result<String, String> {
        let config = toml::from_str::<ListenConfig>(&format!("client = {value}"));
        let config = config.map_err(|error| error.message().to_owned())?;
        Ok(config.client.to_string())
    }

    #[test]
    fn addresses_are_read_as_people_write_them() {
        for (value, expected) in [
            ("'10.0.0.1:80'", "10.0.0.1:80"),
            ("' [::]:80 '", "[::]:80"),
            ("':80'", "0.0.0.0:80"),
            ("'*:80'", "0.0.0.0:80"),
            ("'80'", "0.0.0.0:80"),
            ("80", "0.0.0.0:80"),
            ("'localhost:80'", "127.0.0.1:80"),
        ] {
            assert_eq!(read(value).unwrap(), expected);
        }
        for (value, cause) in [
            ("'0.0.0.0'", "port is missing"),
            ("'[::]'", "port is missing"),
            ("':99999'", "port is not valid"),
            ("'cache-1:80'", "[advertise]"),
            ("'https://0.0.0.0:80'", "URL"),
            ("true", "boolean"),
        ] {
            let error = read(value).unwrap_err();
            assert!(error.contains(cause) && error.contains(":8980"), "{error}");
        }
    }

    #[test]
    fn gzip_is_offered_on_client_ports_only() {
        let text = "client_extra = [8990]\ngzip_ports = [8980, 8981, 8990]";
        let faults = toml::from_str::<ListenConfig>(text).unwrap().faults();
        let [("listen.gzip_ports", message)] = &faults[..] else {
            panic!("{faults:?}");
        };
        assert!(message.starts_with("8981: expected"), "{message}");
    }

    #[test]
    fn addresses_that_cannot_both_be_bound_are_found() {
        for (one, other, expected) in [
            ("10.0.0.1:80", "10.0.0.1:80", true),
            ("0.0.0.0:80", "127.0.0.1:80", true),
            ("[::1]:80", "[::]:80", true),
            ("0.0.0.0:80", "[::]:80", is_dual_stack()),
            ("0.0.0.0:80", "[::1]:80", false),
            ("10.0.0.1:80", "10.0.0.2:80", false),
            ("0.0.0.0:80", "0.0.0.0:81", false),
            ("0.0.0.0:0", "0.0.0.0:0", false),
        ] {
            let found = overlap(one.parse().unwrap(), other.parse().unwrap());
            assert_eq!(found, expected, "{one} and {other}");
        }
    }
}
