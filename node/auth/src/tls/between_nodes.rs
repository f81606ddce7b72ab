//! TLS between nodes, with certificates that nobody has to renew.
//!
//! `weir init` creates a CA just for the cluster, and every node stores a copy, so losing one
//! volume is harmless. At each start, a node issues itself a certificate that identifies the
//! cluster and the node. The certificate does not expire, because neither a wrong clock nor a
//! forgotten renewal may take a cluster down. Membership is decided by the node table instead.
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
use weir_metadata::ClusterState;
use weir_net::http2::WindowBudget;
use weir_replication::peer::dial::{Dial, Dialer, Renewal};

use super::{
    CertificateNames, ClusterCa, Revocation,
    any_time::{FixedTime, SingleNodeVerifier, VALID_AT},
    authority::Issued,
    claims::{Claims, RecordingResolver},
    provider,
};
use crate::tls::PeerTlsMode;

/// The size of TLS records, slightly below the maximum so that it is not a multiple of the page
/// size. Otherwise each record of a long frame is copied to an address a few bytes further on
/// within its page, which is many times slower on AMD EPYC with glibc 2.36 (4K aliasing in `rep
/// movsb`).
const RECORD_BYTES: usize = (16 << 10) - 192;

/// How long the connections of a removed node stay open. If it is the leader, the other nodes need
/// its messages until they have replaced it as a voter.
const REMOVAL_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// The server name of a node is its cluster's id with this suffix.
pub(super) const SERVER_NAME_SUFFIX: &str = ".weir";

/// The TLS configuration that one node uses for connections to and from other nodes.
pub struct NodeTls {
    mode: PeerTlsMode,
    ids: (ClusterId, NodeId),
    /// The earlier clusters from which this node's cluster was recovered.
    recovered: Vec<ClusterId>,
    current: watch::Sender<Arc<Configuration>>,
    claims: Arc<Claims>,
    outgoing: Renewal,
    /// The certificates of the nodes that have a connection to this one.
    incoming: Mutex<Vec<Weak<CertificateDer<'static>>>>,
    state: watch::Receiver<Arc<ClusterState>>,
}

/// The TLS settings derived from one version of `ca.pem`.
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
    /// Issues a certificate for this run of the node. `state` is used to detect removed nodes. The
    /// configuration is fixed unless [`Self::install`] is called.
    pub fn new(
        mode: PeerTlsMode,
        ca: &ClusterCa,
        ids: (ClusterId, NodeId),
        state: watch::Receiver<Arc<ClusterState>>,
    ) -> anyhow::Result<Arc<Self>> {
        Self::succeeding(mode, ca, ids, &[], state)
    }

    /// Like `new`, for a node whose cluster was recovered from the clusters in `recovered`. Their
    /// members accept this node as a server, so that it can notify them of the recovery. It does
    /// not accept them as members.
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

    /// Switches to a new version of `ca.pem`. Must not be called concurrently.
    pub fn install(&self, ca: ClusterCa) -> anyhow::Result<()> {
        let before = self.current.borrow().clone();
        let after = Configuration::new(ca, self.ids, &self.recovered, &self.claims, Some(&before))?;
        self.current.send_replace(Arc::new(after));
        self.outgoing.renew();
        Ok(())
    }

    /// Returns the version of `ca.pem` that is in use.
    pub fn ca(&self) -> ClusterCa {
        self.current.borrow().ca.clone()
    }

    /// Returns the tracker of calls from other clusters that expect one of their members at this
    /// node's address.
    pub fn claims(&self) -> Arc<Claims> {
        Arc::clone(&self.claims)
    }

    /// Returns a dialer for connections to other nodes.
    pub fn dial(&self) -> Dial {
        self.dialer().into_dial()
    }

    /// Like `dial`, but with flow control windows that grow with the round-trip time, within
    /// `budget`.
    pub fn dial_within(&self, budget: &WindowBudget) -> Dial {
        let budget = Some(budget.clone());
        Dialer {
            budget,
            ..self.dialer()
        }
        .into_dial()
    }

    /// Returns a dialer for sending secrets. It uses TLS in every mode, and accepts only a server
    /// whose certificate identifies it as `node`.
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

    /// Returns `true` if other nodes may connect without TLS.
    pub fn accepts_plain(&self) -> bool {
        self.mode != PeerTlsMode::Required
    }

    /// Returns the server configuration for the next incoming connection from another node.
    pub fn server(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.current.borrow().server)
    }

    /// Returns the certificates that this node may have presented on an open connection: the
    /// current one, and the one from before a rotation.
    pub fn certificates(&self) -> Vec<CertificateDer<'static>> {
        let current = self.current.borrow();
        let all = [&current.certificate].into_iter().chain(&current.former);
        all.cloned().collect()
    }

    /// Returns the node id in a verified certificate, or `None` if it does not identify a node of
    /// this cluster.
    pub fn node(&self, certificate: &[u8]) -> Option<NodeId> {
        let names = CertificateNames::of(certificate).alternative;
        let prefix = prefix(self.ids.0);
        let mut ids = names.iter().filter_map(|name| name.strip_prefix(&prefix));
        ids.next()?.parse().ok()
    }

    /// Returns a future that completes as soon as a connected node's certificate is no longer
    /// trusted, or a few seconds after the node was removed. A removed node that reconnects gets
    /// the same grace period, so that it can learn of its removal.
    pub fn watch(&self, node: NodeId, certificate: &CertificateDer<'_>) -> Revocation {
        let certificate = Arc::new(certificate.clone().into_owned());
        {
            let mut incoming = self.incoming.lock();
            if incoming.len() == incoming.capacity() {
                incoming.retain(|known| known.strong_count() > 0);
            }
            incoming.push(Arc::downgrade(&certificate));
        }
        let mut state = self.state.clone();
        let mut current = self.current.subscribe();
        // A closed channel means that this node is shutting down.
        let removed = async move {
            let removed = state.wait_for(|state| state.removed.contains(&node));
            removed.await.map(drop)?;
            tokio::time::sleep(REMOVAL_GRACE_PERIOD).await;
            Ok::<_, watch::error::RecvError>(())
        };
        // `wait_for` also checks the current value, since the configuration may have changed during
        // the handshake.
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

    /// Counts the open connections from nodes whose certificate was issued by a different CA than
    /// this node's.
    pub fn old_connections(&self) -> usize {
        let issuer = |certificate: &[u8]| CertificateNames::of(certificate).issuer;
        let own = issuer(&self.current.borrow().certificate);
        let open = Vec::from_iter(self.incoming.lock().iter().filter_map(Weak::upgrade));
        open.iter().filter(|other| issuer(other) != own).count()
    }
}

impl Configuration {
    /// Builds the configuration for `ca`. Reuses the node certificate from `before` unless the
    /// current CA has changed.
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

    /// Returns the client settings for a connection. If `uri` is given, the server's certificate
    /// must contain it.
    fn client(&self, uri: Option<String>) -> (Arc<ClientConfig>, ServerName<'static>) {
        let mut client = Arc::clone(&self.client);
        if let Some(uri) = uri {
            let verifier = Arc::clone(&self.server_verifier);
            let verifier = Arc::new(SingleNodeVerifier { verifier, uri });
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

/// Returns the host name that all node certificates of a cluster contain, regardless of the nodes'
/// addresses.
fn server_name(cluster: ClusterId) -> String {
    format!("{cluster}{SERVER_NAME_SUFFIX}")
}

/// Returns the URI that identifies a node in its certificate.
fn uri(cluster: ClusterId, node: NodeId) -> String {
    prefix(cluster) + &node.to_string()
}

/// Returns the part of a node's URI that precedes the node id.
fn prefix(cluster: ClusterId) -> String {
    format!("weir://{cluster}/")
}
