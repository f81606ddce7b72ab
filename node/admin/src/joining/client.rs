//! The new node's side of joining.

use std::{fmt, io, net::SocketAddr, sync::Arc, time::Duration};

use anyhow::Context;
use hmac::Mac;
use hyper_util::rt::TokioIo;
use rustls::{
    ClientConfig, DigitallySignedStruct, Error as RustlsError, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::{CryptoProvider, aws_lc_rs, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
    version::TLS13,
};
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tonic::{
    Code, Status,
    transport::{Channel, Endpoint, Uri},
};
use weir_auth::tls::ClusterCa;
use weir_core::ClusterId;
use weir_metadata::ClusterVersion;
use weir_net::dial;
use weir_proto::cluster::{JoinRequest, joining_client::JoiningClient};

use super::{JoinSecret, Prover, mac, token_name};

/// TLS server name to use for a node whose cluster is not known yet.
pub(super) const ANY_NODE: &str = "node.weir";

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the response to a join request. It exceeds the time that a node may wait for a
/// leader and try to reach the new node.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The cluster's response to a successful join.
pub struct Joined {
    pub cluster: ClusterId,
    pub ca: ClusterCa,
}

/// Error of a request to join through one node.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The node is unreachable or has no leader yet. Another node, or a later retry, may succeed.
    #[error("{0:#}")]
    Unavailable(anyhow::Error),
    #[error("{0}")]
    Rejected(String),
    /// The node's id belongs to a member that was removed, has started, or has another name.
    #[error("{0}")]
    IdTaken(String),
}

/// Requests to join the cluster through the node at this peer address.
pub async fn join(
    address: &str,
    secret: &JoinSecret,
    mut request: JoinRequest,
) -> Result<Joined, JoinError> {
    let (channel, certificate) = connect(address).await.map_err(JoinError::Unavailable)?;
    let key = secret.key();
    let proof = mac(&key, Prover::Node, &certificate).finalize();
    request.proof = proof.into_bytes().to_vec().into();
    request.token = token_name(&key);
    request.oldest_version = ClusterVersion::PREVIOUS.0;
    request.newest_version = ClusterVersion::NEWEST.0;
    let response = JoiningClient::new(channel).join(request).await;
    let response = response.map_err(join_error)?.into_inner();
    let proof = mac(&key, Prover::Cluster, &certificate).verify_slice(&response.proof);
    proof.map_err(|_| {
        let reason =
            "it does not know the join token: another program is responding at its address";
        JoinError::Rejected(reason.to_owned())
    })?;
    let cluster = response.cluster_id.parse();
    Ok(Joined {
        cluster: cluster
            .map_err(|_| JoinError::Rejected("its response has no valid cluster id".into()))?,
        ca: ClusterCa::from_pem(response.ca),
    })
}

fn join_error(status: Status) -> JoinError {
    match status.code() {
        Code::Unavailable | Code::Cancelled | Code::Unknown | Code::DeadlineExceeded => {
            JoinError::Unavailable(anyhow::anyhow!("{}", status.message()))
        }
        Code::AlreadyExists => JoinError::IdTaken(status.message().to_owned()),
        _ => JoinError::Rejected(status.message().to_owned()),
    }
}

/// Connects to a node, and returns the channel and the node's unverified certificate.
pub(super) async fn connect(address: &str) -> anyhow::Result<(Channel, CertificateDer<'static>)> {
    // Resolve outside the connection timeout: the resolver has its own, and one unresponsive name
    // server would use it up.
    let found = dial::resolve(address).await?;
    connect_as(&found, ANY_NODE).await
}

/// Connects like [`connect`], but to one of these addresses and with the given server name.
pub(super) async fn connect_as(
    addresses: &[SocketAddr],
    name: &str,
) -> anyhow::Result<(Channel, CertificateDer<'static>)> {
    let connected = timeout(CONNECT_TIMEOUT, dial::tcp(addresses)).await;
    let stream = connected.context("no response")??;
    let shaken = timeout(CONNECT_TIMEOUT, shake_hands(stream, name)).await;
    let stream = shaken.context("no TLS handshake")?.context(
        "no TLS handshake; is this the peer address of a node, with port 8981 unless listen.peer \
         says otherwise?",
    )?;
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let certificate = chain.first().context("it has no certificate")?.clone();
    let mut stream = Some(TokioIo::new(stream));
    let connector = tower::service_fn(move |_: Uri| {
        let stream = stream.take().ok_or(io::ErrorKind::NotConnected.into());
        async move { stream as io::Result<_> }
    });
    let endpoint = Endpoint::from_static("http://node.weir").timeout(RESPONSE_TIMEOUT);
    let channel = endpoint.connect_with_connector(connector).await?;
    Ok((channel, certificate))
}

pub(super) async fn shake_hands(
    stream: TcpStream,
    name: &str,
) -> anyhow::Result<TlsStream<TcpStream>> {
    let provider = Arc::new(aws_lc_rs::default_provider());
    let mut config = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyCertificate(provider)))
        .with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    let name = ServerName::try_from(name.to_owned())?;
    let connector = TlsConnector::from(Arc::new(config));
    Ok(connector.connect(name, stream).await?)
}

/// Certificate verifier that accepts any certificate whose private key the peer holds. The join
/// proofs establish the peer's identity.
struct AnyCertificate(Arc<CryptoProvider>);

impl fmt::Debug for AnyCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AnyCertificate")
    }
}

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, RustlsError> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, RustlsError> {
        Err(RustlsError::General("only TLS 1.3 is supported".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, RustlsError> {
        let algorithms = &self.0.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
