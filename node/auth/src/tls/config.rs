//! The `[tls]` section of `weir.toml`.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// `[tls]`: encryption for clients and operators. All files are PEM or DER, and are read again
/// when they change. Without `certificate` and `names`, the ports speak plain text.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TlsConfig {
    /// This node's certificate, followed by those of intermediate CAs. The private key may
    /// be in the same file.
    pub certificate: Option<PathBuf>,
    /// Names and IP addresses in the clients' URLs, where there is no CA. The node issues itself a
    /// certificate for them by the cluster's own CA, which clients have to trust (`weir
    /// client-config --print-ca`). It is good for ever, and also for the name in
    /// `advertise.client`, for the machine's own name and for `localhost`. With `certificate`, it
    /// is shown only to clients that ask for a name which that one lacks.
    pub names: Vec<String>,
    /// The private key, if it has a file of its own.
    pub key: Option<PathBuf>,
    /// CAs whose client certificates are accepted. Clients may still connect without one.
    pub client_ca: Option<PathBuf>,
    /// Revocation lists of these CAs.
    pub client_crl: Option<PathBuf>,
    /// Allows uploads, pushes and changes of the cluster without TLS from other machines. Set
    /// it where a proxy in front of this node encrypts, or where you trust everybody on the
    /// network. Whoever is in between can read and change everything.
    pub allow_insecure_push: bool,
    /// Encryption between nodes, by certificates that they issue themselves. Change it node
    /// by node, and through `preferred`, so that they always understand each other.
    pub peer: PeerTlsMode,
}

/// Encryption between nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PeerTlsMode {
    /// This node connects by TLS, and accepts nothing else.
    #[default]
    Required,
    /// It connects by TLS, and accepts plain text.
    Preferred,
    /// It connects by plain text, and accepts both. For networks that encrypt.
    Off,
}

impl TlsConfig {
    /// `true` if the node has no other certificate for clients than the one that it issues itself.
    #[doc(hidden)]
    pub fn is_issued(&self) -> bool {
        self.certificate.is_none() && !self.names.is_empty()
    }

    /// Keys that need another one, with the reason.
    #[doc(hidden)]
    pub fn faults(&self) -> Vec<(&'static str, String)> {
        let has_certificate = self.certificate.is_some() || self.is_issued();
        let faults = [
            (
                self.key.is_some() && self.certificate.is_none(),
                "tls.key",
                "expected tls.certificate, too",
            ),
            (
                self.client_ca.is_some() && !has_certificate,
                "tls.client_ca",
                "expected tls.certificate or tls.names, too",
            ),
            (
                self.client_crl.is_some() && self.client_ca.is_none(),
                "tls.client_crl",
                "expected tls.client_ca, too",
            ),
        ];
        let found = faults.into_iter().filter(|(is_wrong, ..)| *is_wrong);
        found
            .map(|(_, key, message)| (key, message.to_owned()))
            .collect()
    }
}
