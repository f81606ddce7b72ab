//! TLS between nodes, with certificates that nobody has to renew.
//!
//! `weir init` creates a CA for the cluster alone, and every node keeps a copy: the loss of
//! one volume ends nothing. At each start a node issues itself a certificate that names the
//! cluster and the node. It does not expire, since neither a wrong clock nor a forgotten
//! renewal may end a cluster; who is a node is decided by the node table.
//!
//! Each phase of a CA rotation installs a new configuration. It has an empty session cache, so no
//! earlier session is resumed; outgoing connections are renewed; and incoming connections whose
//! certificate it rejects are closed.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use anyhow::Context;
use futures::FutureExt;
use parking_lot::Mutex;
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, SanType, string::Ia5String};
use rustls::{
    ClientConfig, RootCertStore, ServerConfig,
    client::{Resumption, WebPkiServerVerifier},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
    server::{WebPkiClientVerifier, danger::ClientCertVerifier},
    version::TLS13,
};
use tokio::sync::watch;
use weir_core::{ClusterId, NodeId};
use weir_net::http2::WindowBudget;
use weir_replication::peer::dial::{Dial, Dialer, Renewal};
use weir_state::ClusterState;

use super::{
    CertificateNames, ClusterCa, Revocation,
    any_time::{FixedTime, OneNode, VALID_AT},
    authority::Issued,
    claims::{Claims, RecordingResolver},
    provider,
};
use crate::tls::PeerTlsMode;

/// Size of TLS records: a little below the limit, so that it is no multiple of a page. Otherwise each
/// record of a long frame is copied to a place a few bytes further on in its page, which takes many
/// times as long on AMD's EPYC with glibc 2.36 (4K aliasing in `rep movsb`).
const RECORD_BYTES: usize = (16 << 10) - 192;

/// Time that a removed node keeps its connections: if it leads, the others need its
/// messages until they vote in its place.
const LEAVE_TIME: Duration = Duration::from_secs(5);

/// The server name of a node is its cluster's id with this suffix.
pub(super) const SERVER_NAME_SUFFIX: &str = ".weir";

/// TLS of one node towards the others.
pub struct NodeTls {
    mode: PeerTlsMode,
    ids: (ClusterId, NodeId),
    /// Clusters from which this node has recovered its own.
    recovered: Vec<ClusterId>,
    current: watch::Sender<Arc<Configuration>>,
    claims: Arc<Claims>,
    outgoing: Renewal,
    /// The certificates of the nodes that have a connection to this one.
    incoming: Mutex<Vec<Weak<CertificateDer<'static>>>>,
    state: watch::Receiver<Arc<ClusterState>>,
}

/// Everything that follows from one content of `ca.pem`.
struct Configuration {
    ca: ClusterCa,
    issued: Arc<Issued>,
    certificate: CertificateDer<'static>,
    /// The certificate that this process presented before its CA changed.
    former: Option<CertificateDer<'static>>,
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
    server_name: ServerName<'static>,
    server_verifier: Arc<WebPkiServerVerifier>,
    client_verifier: Arc<dyn ClientCertVerifier>,
}

impl NodeTls {
    /// Issues a certificate for this start of a node. `state` says which nodes were
    /// removed. The configuration is fixed unless [`Self::install`] is called.
    pub fn new(
        mode: PeerTlsMode,
        ca: &ClusterCa,
        ids: (ClusterId, NodeId),
        state: watch::Receiver<Arc<ClusterState>>,
    ) -> anyhow::Result<Arc<Self>> {
        Self::succeeding(mode, ca, ids, &[], state)
    }

    /// The same for a node that has recovered other clusters. Their members accept it as a
    /// server, so that it can tell them; it accepts none of them as a node.
    pub fn succeeding(
        mode: PeerTlsMode,
        ca: &ClusterCa,
        ids: (ClusterId, NodeId),
        recovered: &[ClusterId],
        state: watch::Receiver<Arc<ClusterState>>,
    ) -> anyhow::Result<Arc<Self>> {
        let claims = Claims::new([&[ids.0], recovered].concat());
        let configuration = Configuration::new(ca.clone(), ids, recovered, &claims, None);
        let configuration = configuration.context("the cluster's CA cannot be used")?;
        Ok(Arc::new(Self {
            mode,
            ids,
            recovered: recovered.to_vec(),
            current: watch::Sender::new(Arc::new(configuration)),
            claims,
            outgoing: Renewal::default(),
            incoming: Mutex::default(),
            state,
        }))
    }

    /// Switches to another content of `ca.pem`. Calls must not overlap.
    pub fn install(&self, ca: ClusterCa) -> anyhow::Result<()> {
        let before = self.current.borrow().clone();
        let after = Configuration::new(ca, self.ids, &self.recovered, &self.claims, Some(&before))?;
        self.current.send_replace(Arc::new(after));
        self.outgoing.renew();
        Ok(())
    }

    /// The content of `ca.pem` that is in use.
    pub fn ca(&self) -> ClusterCa {
        self.current.borrow().ca.clone()
    }

    /// The calls of other clusters that expect one of their members at this node's address.
    #[doc(hidden)]
    pub fn claims(&self) -> Arc<Claims> {
        Arc::clone(&self.claims)
    }

    /// Opens connections to other nodes.
    pub fn dial(&self) -> Dial {
        self.dialer().into_dial()
    }

    /// The same with flow control windows that grow with the distance.
    pub fn dial_within(&self, budget: &WindowBudget) -> Dial {
        let budget = Some(budget.clone());
        Dialer {
            budget,
            ..self.dialer()
        }
        .into_dial()
    }

    /// Opens connections for secrets: by TLS in every mode, and only to a server whose certificate
    /// names this node.
    pub fn dial_only(&self, node: NodeId) -> Dial {
        self.tls_dialer(Some(uri(self.ids.0, node))).into_dial()
    }

    fn dialer(&self) -> Dialer {
        match self.mode {
            PeerTlsMode::Off => Dialer::default(),
            _ => self.tls_dialer(None),
        }
    }

    fn tls_dialer(&self, uri: Option<String>) -> Dialer {
        let current = self.current.subscribe();
        Dialer {
            tls: Some(Arc::new(move || current.borrow().client(uri.clone()))),
            renewal: self.outgoing.clone(),
            budget: None,
        }
    }

    /// `true` if other nodes may connect without TLS.
    pub fn accepts_plain(&self) -> bool {
        self.mode != PeerTlsMode::Required
    }

    /// The configuration for the next connection of another node.
    pub fn server(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.current.borrow().server)
    }

    /// The certificates that this node may have presented on an open connection: the current one,
    /// and the one before a rotation.
    pub fn certificates(&self) -> Vec<CertificateDer<'static>> {
        let current = self.current.borrow();
        let all = [&current.certificate].into_iter().chain(&current.former);
        all.cloned().collect()
    }

    /// The node that a verified certificate names; none if it names none of this cluster.
    pub fn node(&self, certificate: &[u8]) -> Option<NodeId> {
        let names = CertificateNames::of(certificate).alternative;
        let prefix = prefix(self.ids.0);
        let mut ids = names.iter().filter_map(|name| name.strip_prefix(&prefix));
        ids.next()?.parse().ok()
    }

    /// Ends as soon as the certificate of a connected node is no longer trusted, or some seconds
    /// after the node was removed. One that comes back is heard as long, to be told so.
    pub fn watch(&self, node: NodeId, certificate: &CertificateDer<'_>) -> Revocation {
        let certificate = Arc::new(certificate.clone().into_owned());
        {
            let mut incoming = self.incoming.lock();
            if incoming.len() == incoming.capacity() {
                incoming.retain(|known| known.strong_count() > 0);
            }
            incoming.push(Arc::downgrade(&certificate));
        }
        let (mut state, mut current) = (self.state.clone(), self.current.subscribe());
        // The errors mean that this node stops.
        let removed = async move {
            let removed = state.wait_for(|state| state.removed.contains(&node));
            removed.await.map(drop)?;
            tokio::time::sleep(LEAVE_TIME).await;
            Ok::<_, watch::error::RecvError>(())
        };
        // It checks at once, too: the configuration may have changed during the handshake.
        let distrusted = async move {
            let distrusted = current.wait_for(|current| !current.accepts(&certificate));
            distrusted.await.map(drop)
        };
        let revoked = async move {
            tokio::select! {
                Ok(()) = distrusted => {}
                Ok(()) = removed => {}
                else => std::future::pending().await,
            }
        };
        revoked.boxed()
    }

    /// Counts the open connections of nodes whose certificate is by another CA than this node's.
    pub fn old_connections(&self) -> usize {
        let issuer = |certificate: &[u8]| CertificateNames::of(certificate).issuer;
        let own = issuer(&self.current.borrow().certificate);
        let open = Vec::from_iter(self.incoming.lock().iter().filter_map(Weak::upgrade));
        open.iter().filter(|other| issuer(other) != own).count()
    }
}

impl Configuration {
    /// Keeps the certificate of the configuration `before`, unless the current CA has changed.
    fn new(
        ca: ClusterCa,
        (cluster, node): (ClusterId, NodeId),
        recovered: &[ClusterId],
        claims: &Arc<Claims>,
        before: Option<&Self>,
    ) -> anyhow::Result<Self> {
        let (issued, former) = match before {
            Some(before) if before.ca.public_pem() == ca.public_pem() => {
                (Arc::clone(&before.issued), before.former.clone())
            }
            _ => {
                let former = before.map(|before| before.certificate.clone());
                (Arc::new(issue(&ca, cluster, node, recovered)?), former)
            }
        };
        let certificate = CertificateDer::from_pem_slice(issued.certificate.as_bytes())?;
        let mut roots = RootCertStore::empty();
        for root in ca.trusted()? {
            roots.add(root)?;
        }
        let provider = provider();
        let roots = Arc::new(roots);
        let server_verifier =
            WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider))
                .build()?;
        let client_verifier =
            WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(&provider))
                // Machines that join have no certificate yet.
                .allow_unauthenticated()
                .build()?;
        let mut server =
            ServerConfig::builder_with_details(Arc::clone(&provider), Arc::new(FixedTime))
                .with_protocol_versions(&[&TLS13])?
                .with_client_cert_verifier(Arc::clone(&client_verifier))
                .with_single_cert(
                    vec![certificate.clone()],
                    PrivateKeyDer::from_pem_slice(issued.key.as_bytes())?,
                )?;
        server.cert_resolver = Arc::new(RecordingResolver {
            inner: Arc::clone(&server.cert_resolver),
            claims: Arc::clone(claims),
        });
        server.alpn_protocols = vec![b"h2".to_vec()];
        let mut client = ClientConfig::builder_with_details(provider, Arc::new(FixedTime))
            .with_protocol_versions(&[&TLS13])?
            .with_webpki_verifier(Arc::clone(&server_verifier))
            .with_client_auth_cert(
                vec![certificate.clone()],
                PrivateKeyDer::from_pem_slice(issued.key.as_bytes())?,
            )?;
        client.alpn_protocols = server.alpn_protocols.clone();
        server.max_fragment_size = Some(RECORD_BYTES);
        client.max_fragment_size = Some(RECORD_BYTES);
        // All nodes have one server name, and a resumed session would skip the check of the URI.
        client.resumption = Resumption::disabled();
        Ok(Self {
            ca,
            issued,
            certificate,
            former,
            server: Arc::new(server),
            client: Arc::new(client),
            server_name: server_name(cluster).try_into()?,
            server_verifier,
            client_verifier,
        })
    }

    /// Settings for a connection. With `uri`, the server's certificate must have it.
    fn client(&self, uri: Option<String>) -> (Arc<ClientConfig>, ServerName<'static>) {
        let mut client = Arc::clone(&self.client);
        if let Some(uri) = uri {
            let verifier = Arc::clone(&self.server_verifier);
            let verifier = Arc::new(OneNode { verifier, uri });
            Arc::make_mut(&mut client)
                .dangerous()
                .set_certificate_verifier(verifier);
        }
        (client, self.server_name.clone())
    }

    fn accepts(&self, certificate: &CertificateDer<'_>) -> bool {
        let verifier = &self.client_verifier;
        let verified = verifier.verify_client_cert(certificate, &[], VALID_AT);
        verified.is_ok()
    }
}

/// Issues the certificate of a node.
fn issue(
    ca: &ClusterCa,
    cluster: ClusterId,
    node: NodeId,
    recovered: &[ClusterId],
) -> anyhow::Result<Issued> {
    let clusters = [cluster].into_iter().chain(recovered.iter().copied());
    let mut params = CertificateParams::new(Vec::from_iter(clusters.map(server_name)))?;
    let uri = Ia5String::try_from(uri(cluster, node))?;
    params.subject_alt_names.push(SanType::URI(uri));
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    ca.sign(params, &format!("node {node}"))
}

/// Host name in the certificates of all nodes, whatever their addresses.
fn server_name(cluster: ClusterId) -> String {
    format!("{cluster}{SERVER_NAME_SUFFIX}")
}

/// The URI in a node's certificate.
fn uri(cluster: ClusterId, node: NodeId) -> String {
    prefix(cluster) + &node.to_string()
}

/// Beginning of that URI, before the node's id.
fn prefix(cluster: ClusterId) -> String {
    format!("weir://{cluster}/")
}
