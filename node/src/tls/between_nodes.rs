//! TLS between nodes, with certificates that nobody has to renew.
//!
//! `weir init` creates a CA for the cluster alone, and every node keeps a copy: the loss of
//! one volume ends nothing. At each start a node issues itself a certificate that names the
//! cluster and the node. It does not expire, since neither a wrong clock nor a forgotten
//! renewal may end a cluster; who is a node is decided by the node table.
//!
//! The same CA issues certificates for the client port where there is no other (`tls.names`).
//! They are for servers alone, and name no node: with one of them nobody can pass for one.

use std::{path::Path, sync::Arc, time::Duration};

use anyhow::Context;
use futures::{FutureExt, future::BoxFuture};
use rcgen::{
    CertificateParams, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair, SanType, string::Ia5String,
};
use rustls::{
    RootCertStore, ServerConfig,
    client::WebPkiServerVerifier,
    crypto::aws_lc_rs,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    server::WebPkiClientVerifier,
    version::TLS13,
};
use tokio::sync::watch;
use tonic::transport::{ClientTlsConfig, Identity};
use weir_cluster::{
    ClusterId, NodeId,
    peer::dial::{self, Dial, endpoint},
    state::ClusterState,
};

use super::{
    CertificateNames, PeerTlsMode, Revocation,
    any_time::{AtFixedTime, FixedTime},
    authority,
    authority::Issued,
};

/// Time that a removed node keeps its connections: if it leads, the others need its
/// messages until they vote in its place.
const LEAVE_TIME: Duration = Duration::from_secs(5);

/// The CA of a cluster: certificate and key, PEM.
#[derive(Clone, PartialEq, Eq)]
pub struct ClusterCa(String);

/// TLS of one node towards the others.
pub(crate) struct NodeTls {
    mode: PeerTlsMode,
    cluster: ClusterId,
    certificate: CertificateDer<'static>,
    server: Arc<ServerConfig>,
    client: ClientTlsConfig,
    server_verifier: Arc<AtFixedTime>,
    state: watch::Receiver<Arc<ClusterState>>,
}

impl ClusterCa {
    /// Creates the CA of a new cluster.
    pub fn create() -> anyhow::Result<Self> {
        let params = authority::ca("Weir CA of a cluster");
        let key = KeyPair::generate()?;
        let certificate = params.self_signed(&key)?.pem();
        Ok(Self(certificate + &key.serialize_pem()))
    }

    /// Reads the CA from the data directory of a node.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        Ok(Self(authority::read(path)?))
    }

    /// Writes it for its owner alone.
    pub fn write(&self, path: &Path) -> anyhow::Result<()> {
        authority::write(path, &self.0, authority::PRIVATE)
    }

    /// As it travels to a new node.
    pub(crate) fn from_pem(text: String) -> Self {
        Self(text)
    }

    pub(crate) fn pem(&self) -> &str {
        &self.0
    }

    /// The certificate alone (PEM), for clients to trust.
    pub(crate) fn public_pem(&self) -> &str {
        let key = self.0.find("-----BEGIN PRIVATE KEY");
        self.0[..key.unwrap_or(self.0.len())].trim_end()
    }

    fn certificate(&self) -> anyhow::Result<CertificateDer<'static>> {
        Ok(CertificateDer::from_pem_slice(self.0.as_bytes())?)
    }

    /// Issues a certificate for the client port, for these names and IP addresses; returns
    /// it with its key, PEM.
    pub fn issue_for_clients(&self, names: Vec<String>) -> anyhow::Result<String> {
        let mut params = CertificateParams::new(names)?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let Issued { certificate, key } = self.sign(params, "Weir")?;
        Ok(certificate + &key)
    }

    /// Issues the certificate of a node.
    fn issue(&self, cluster: ClusterId, node: NodeId) -> anyhow::Result<Issued> {
        let mut params = CertificateParams::new([server_name(cluster)])?;
        let uri = Ia5String::try_from(prefix(cluster) + &node.to_string())?;
        params.subject_alt_names.push(SanType::URI(uri));
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        self.sign(params, &format!("node {node}"))
    }

    /// Signs a certificate that is valid for some thousand years, which is the default there.
    fn sign(&self, mut params: CertificateParams, name: &str) -> anyhow::Result<Issued> {
        let key = PrivateKeyDer::from_pem_slice(self.0.as_bytes())?;
        let issuer = Issuer::from_ca_cert_der(&self.certificate()?, KeyPair::try_from(&key)?)?;
        params.distinguished_name.push(DnType::CommonName, name);
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate()?;
        Ok(Issued {
            certificate: params.signed_by(&key, &issuer)?.pem(),
            key: key.serialize_pem(),
        })
    }
}

/// Host name in the certificates of all nodes, whatever their addresses.
fn server_name(cluster: ClusterId) -> String {
    format!("{cluster}.weir")
}

/// Beginning of the URI in a node's certificate, before the node's id.
fn prefix(cluster: ClusterId) -> String {
    format!("weir://{cluster}/")
}

impl NodeTls {
    /// Issues a certificate for this start of a node. `state` says which nodes were
    /// removed.
    pub(crate) fn new(
        mode: PeerTlsMode,
        ca: &ClusterCa,
        (cluster, node): (ClusterId, NodeId),
        state: watch::Receiver<Arc<ClusterState>>,
    ) -> anyhow::Result<Arc<Self>> {
        let issued = ca.issue(cluster, node);
        let Issued { certificate, key } = issued.context("the cluster's CA cannot be used")?;
        let own = CertificateDer::from_pem_slice(certificate.as_bytes())?;
        let mut roots = RootCertStore::empty();
        roots.add(ca.certificate()?)?;
        let provider = Arc::new(aws_lc_rs::default_provider());
        let roots = Arc::new(roots);
        let server_verifier =
            WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider))
                .build()?;
        let verifier = WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(&provider))
            // Machines that join have no certificate yet.
            .allow_unauthenticated()
            .build()?;
        let mut server = ServerConfig::builder_with_details(provider, Arc::new(FixedTime))
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(verifier)
            .with_single_cert(
                vec![own.clone()],
                PrivateKeyDer::from_pem_slice(key.as_bytes())?,
            )?;
        server.alpn_protocols = vec![b"h2".to_vec()];
        let client = ClientTlsConfig::new()
            .identity(Identity::from_pem(certificate, key))
            .domain_name(server_name(cluster));
        Ok(Arc::new(Self {
            mode,
            cluster,
            certificate: own,
            server: Arc::new(server),
            client,
            server_verifier: Arc::new(AtFixedTime(server_verifier)),
            state,
        }))
    }

    /// Opens connections to other nodes.
    pub(crate) fn dial(&self) -> Dial {
        if self.mode == PeerTlsMode::Off {
            return dial::plain();
        }
        let (client, verifier) = (self.client.clone(), Arc::clone(&self.server_verifier));
        dial::by(move |address| {
            let endpoint = endpoint(&format!("https://{address}"))?;
            let endpoint =
                endpoint.tls_config_with_verifier(client.clone(), Arc::clone(&verifier) as _);
            endpoint.map_err(|error| error.to_string())
        })
    }

    /// `true` if other nodes may connect without TLS.
    pub(crate) fn accepts_plain(&self) -> bool {
        self.mode != PeerTlsMode::Required
    }

    /// The configuration for connections of other nodes.
    pub(crate) fn server(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.server)
    }

    /// This node's certificate (DER).
    pub(crate) fn certificate(&self) -> &[u8] {
        &self.certificate
    }

    /// The node that a verified certificate names; none if it names none of this cluster.
    pub(crate) fn node(&self, certificate: &[u8]) -> Option<NodeId> {
        let names = CertificateNames::of(certificate).alternative;
        let prefix = prefix(self.cluster);
        let mut ids = names.iter().filter_map(|name| name.strip_prefix(&prefix));
        ids.next()?.parse().ok()
    }

    /// Ends some seconds after a connected node was removed. One that comes back is heard
    /// as long, to be told so.
    pub(crate) fn watch(&self, node: NodeId) -> Revocation {
        let mut state = self.state.clone();
        let removed = async move {
            let removed = state.wait_for(|state| state.removed.contains(&node));
            if removed.await.is_err() {
                // This node stops.
                std::future::pending::<()>().await;
            }
            tokio::time::sleep(LEAVE_TIME).await;
        };
        let removed: BoxFuture<'static, ()> = removed.boxed();
        removed
    }
}
