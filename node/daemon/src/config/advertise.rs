//! Advertised addresses of a node (`[advertise]`).

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::{Config, system_name};

/// `[advertise]`: the `host:port` addresses at which others reach the listeners. Set them behind
/// address translation (NAT), or if a listener binds all addresses and the machine's name does not
/// resolve elsewhere. Each defaults to the address in `[listen]`, or to the machine's name with
/// that port if the listener binds all addresses. `weir join` checks that the cluster can reach
/// `peer`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AdvertiseConfig {
    pub client: Option<String>,
    pub peer: Option<String>,
    pub admin: Option<String>,
}

/// The addresses that a node announces to the others, each as `host:port`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Addresses {
    pub client: String,
    pub peer: String,
    pub admin: String,
}

impl Config {
    /// Returns the advertised addresses of this node. `node.host` does not affect them: it is a
    /// label for placement, and need not resolve.
    #[must_use]
    pub fn addresses(&self) -> Addresses {
        let advertised = &self.advertise;
        let listen = &self.listen;
        let name = system_name();
        Addresses {
            client: address(advertised.client.as_ref(), listen.client, &name),
            peer: address(advertised.peer.as_ref(), listen.peer, &name),
            admin: address(advertised.admin.as_ref(), listen.admin, &name),
        }
    }

    /// Returns the names and addresses for which the node issues itself a certificate, or `None` if
    /// `tls.names` is empty.
    #[must_use]
    pub(crate) fn certificate_names(&self) -> Option<Vec<String>> {
        (!self.tls.names.is_empty()).then(|| self.own_names())
    }

    /// Returns the host names that the ports serve without TLS.
    pub fn host_names(&self) -> Vec<String> {
        [self.own_names(), self.listen.names.clone()].concat()
    }

    fn own_names(&self) -> Vec<String> {
        let Addresses {
            client,
            peer,
            admin,
        } = self.addresses();
        let host = |address: String| {
            let host = address.rsplit_once(':').map_or(&*address, |(host, _)| host);
            host.trim_matches(['[', ']']).to_owned()
        };
        let own = [
            host(client),
            system_name(),
            "localhost".into(),
            host(admin),
            host(peer),
        ];
        let loopback = ["127.0.0.1", "::1"].map(str::to_owned);
        let mut all: Vec<String> = Vec::new();
        for name in self.tls.names.iter().cloned().chain(own).chain(loopback) {
            if !all.contains(&name) {
                all.push(name);
            }
        }
        all
    }
}

fn address(advertised: Option<&String>, listen: SocketAddr, name: &str) -> String {
    match advertised {
        Some(address) => address.clone(),
        None if listen.ip().is_unspecified() => format!("{name}:{}", listen.port()),
        None => listen.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sockets_on_all_addresses_are_told_by_the_name_of_the_machine() {
        let mut config = Config::default();
        // This is the manual's setup for several nodes on one machine.
        config.node.host = "rack1-box3".into();
        config.listen.client = "0.0.0.0:81".parse().unwrap();
        config.listen.peer = "10.0.0.1:82".parse().unwrap();
        config.advertise.admin = Some("cache.example:83".into());
        let advertised = config.addresses();
        assert_eq!(advertised.client, format!("{}:81", system_name()));
        assert_eq!(advertised.peer, "10.0.0.1:82");
        assert_eq!(advertised.admin, "cache.example:83");
    }

    #[test]
    fn a_certificate_is_for_all_names_of_the_node() {
        let mut config = Config::default();
        assert_eq!(config.certificate_names(), None);
        config.tls.names = vec!["cache.example".into()];
        config.advertise.client = Some("[2001:db8::7]:8980".into());
        config.advertise.admin = Some("cache-1.internal:8982".into());
        config.advertise.peer = Some("10.0.1.5:8981".into());
        let expected = [
            "cache.example",
            "2001:db8::7",
            &system_name(),
            "localhost",
            "cache-1.internal",
            "10.0.1.5",
            "127.0.0.1",
            "::1",
        ];
        assert_eq!(config.certificate_names().unwrap(), expected);
    }
}
