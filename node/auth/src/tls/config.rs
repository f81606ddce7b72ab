//! The `[tls]` section of `weir.toml`.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// `[tls]`: encryption for clients and operators. All files are PEM or DER, and are reloaded when
/// they change. If neither `certificate` nor `names` is set, the ports do not use TLS.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TlsConfig {
    /// This node's certificate, followed by those of intermediate CAs. The private key may
    /// be in the same file.
    pub certificate: Option<PathBuf>,
    /// The host names and IP addresses in the clients' URLs, for sites that have no CA. The node
    /// issues itself a certificate for them from the cluster's own CA, which clients have to trust
    /// (`weir client-config --print-ca`). The certificate never expires, and also covers the name
    /// in `advertise.client`, the machine's own name and `localhost`. If `certificate` is also set,
    /// this one is presented only to clients that request a name which `certificate` does not
    /// cover.
    pub names: Vec<String>,
    /// The file with the private key, if it is not in the certificate's file.
    pub key: Option<PathBuf>,
    /// CAs whose client certificates are accepted. Clients may still connect without one.
    pub client_ca: Option<PathBuf>,
    /// The certificate revocation lists of the CAs in `client_ca`.
    pub client_crl: Option<PathBuf>,
    /// Self-signed client certificates, each of which is accepted as itself and never as a CA.
    pub client_certificates: Option<PathBuf>,
    /// Allows uploads, pushes and cluster changes from other machines without TLS. Set it if a
    /// proxy in front of this node terminates TLS, or if you trust everybody on the network. Anyone
    /// on the network path can read and modify all traffic.
    pub allow_insecure_push: bool,
    /// Whether traffic between nodes is encrypted, with certificates that the nodes issue
    /// themselves. Change it one node at a time, passing through `preferred`, so that the nodes can
    /// always connect to each other.
    pub peer: PeerTlsMode,
}

/// Whether connections between nodes use TLS.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PeerTlsMode {
    /// The node connects with TLS, and accepts only TLS.
    #[default]
    Required,
    /// The node connects with TLS, but also accepts plaintext connections.
    Preferred,
    /// The node connects in plaintext, and accepts both plaintext and TLS. Intended for networks
    /// that are already encrypted.
    Off,
}

impl TlsConfig {
    /// Returns `true` if the node's only certificate for clients is the one that it issues itself.
    pub fn is_issued(&self) -> bool {
        self.certificate.is_none() && !self.names.is_empty()
    }

    /// Returns the keys that are set without another key that they depend on, each with an error
    /// message.
    pub fn faults(&self) -> Vec<(&'static str, String)> {
        let has_certificate = self.certificate.is_some() || self.is_issued();
        let faults = [
            (
                self.key.is_some() && self.certificate.is_none(),
                "tls.key",
                "expected tls.certificate to be set too",
            ),
            (
                self.client_ca.is_some() && !has_certificate,
                "tls.client_ca",
                "expected tls.certificate or tls.names to be set too",
            ),
            (
                self.client_certificates.is_some() && !has_certificate,
                "tls.client_certificates",
                "expected tls.certificate or tls.names to be set too",
            ),
            (
                self.client_crl.is_some() && self.client_ca.is_none(),
                "tls.client_crl",
                "expected tls.client_ca to be set too",
            ),
        ];
        let found = faults.into_iter().filter(|(is_wrong, ..)| *is_wrong);
        found
            .map(|(_, key, message)| (key, message.to_owned()))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_without_the_one_that_it_depends_on_is_a_fault() {
        let faults = |text: &str| {
            let config: TlsConfig = toml::from_str(text).unwrap();
            Vec::from_iter(config.faults().into_iter().map(|(key, _)| key))
        };
        for key in ["key", "client_ca", "client_certificates", "client_crl"] {
            assert_eq!(faults(&format!("{key} = 'a'")), [format!("tls.{key}")]);
        }
        assert!(faults("names = ['a']\nclient_ca = 'b'\nclient_certificates = 'c'").is_empty());
    }
}
