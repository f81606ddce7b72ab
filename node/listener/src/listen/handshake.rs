//! Handles the first bytes of a connection: the PROXY header, the TLS handshake, and clients that
//! use the wrong protocol for the port.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use rustls::{
    AlertDescription, CertificateError, Error as RustlsError, ServerConfig,
    pki_types::CertificateDer,
};
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::TlsAcceptor;
use tokio_util::either::Either;
use weir_auth::{
    access::Identity,
    tls::{CertificateNames, Revocation, acme::CHALLENGE_PROTOCOL},
};
use weir_net::http2::{self, ClientLink, SocketProgress, TLS_BUFFER_BYTES, WindowBudget};

use super::{
    accept::Accepted,
    caller::Connection,
    connections::{ConnectionSlot, Connections},
    local_user::{self, Stranger},
    port::{Port, PortTls, StrangerReport},
    proxies::{Proxies, Route, is_local},
    proxy_protocol, wrong_protocol,
};
use crate::config::ProxyMechanism;

/// The timeout for a connection's first byte and its TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The end of the message for a client that aborts the handshake, usually because it does not trust
/// the certificate.
const TRUST: &str = "trust this node's certificate: configure the client with the CA, and use a \
    host name that the certificate covers";

/// The first byte of a TLS connection, which is the record type of a handshake.
const TLS_HANDSHAKE: u8 = 0x16;

/// Performs the connection setup for the clients of one port.
pub(super) struct Handshake {
    pub(super) port: Port,
    pub(super) tls: PortTls,
    /// `true` if plaintext connections are accepted in addition to TLS.
    pub(super) plain: bool,
    pub(super) proxies: Proxies,
    pub(super) public_admin: bool,
    pub(super) connections: Arc<Connections>,
    pub(super) stall: Option<Duration>,
    pub(super) unread: Option<WindowBudget>,
    pub(super) on_stranger: Option<StrangerReport>,
}

/// The reason why a client's connection is not accepted.
#[derive(Debug, thiserror::Error)]
enum HandshakeError {
    #[error("it speaks TLS, but this port uses plain text; use http://, or set tls.certificate")]
    TlsOnPlainPort,
    #[error("it speaks plain text, but this port requires TLS; use https://")]
    PlainOnTlsPort,
    #[error(
        "too many connections are open, either in total or from this address or certificate \
         (listen.connections, node.memory_limit)"
    )]
    TooMany,
    #[error(
        "it sends a PROXY header, but listen.trusted_proxies has no proxy-protocol entry for it"
    )]
    UnexpectedProxyHeader,
    #[error("it sends no PROXY header, but listen.trusted_proxies lists it with proxy-protocol")]
    MissingProxyHeader,
    #[error("its PROXY header is malformed: {0}")]
    MalformedProxyHeader(io::Error),
    #[error("this port does not admit it")]
    Filtered,
    #[error("TLS handshake failed: {0}")]
    Handshake(String),
    /// The client disconnected or sent nothing, as health checks do.
    #[error(transparent)]
    Silent(#[from] io::Error),
}

impl Handshake {
    /// Sets up a new connection. Returns `None`, and logs the reason, if it cannot be served.
    pub(super) async fn establish(self: Arc<Self>, stream: TcpStream) -> Option<Accepted> {
        let address = stream.peer_addr().ok()?;
        match timeout(HANDSHAKE_TIMEOUT, self.connect(stream, address)).await {
            Ok(Ok(accepted)) => return Some(accepted),
            Ok(Err(HandshakeError::Silent(error))) => {
                tracing::debug!(%address, port = %self.port, %error, "a client disconnected");
            }
            Ok(Err(rejected)) => {
                tracing::warn!(%address, port = %self.port, "a client cannot connect: {rejected}");
            }
            Err(_) => tracing::debug!(%address, port = %self.port, "a client sent nothing"),
        }
        None
    }

    async fn connect(
        &self,
        mut stream: TcpStream,
        address: SocketAddr,
    ) -> Result<Accepted, HandshakeError> {
        let mut slot = self.connections.admit().ok_or(HandshakeError::TooMany)?;
        let own = stream.local_addr()?;
        let mut connection = self.connection(address, own);
        if self.port != Port::Peer
            && address.ip().to_canonical().is_loopback()
            && let Err(stranger) = local_user::check(address, own)
        {
            if let Some(report) = &self.on_stranger {
                report(&stranger);
                return Err(HandshakeError::Filtered);
            }
            if let Stranger::Unknown(_) = stranger {
                tracing::warn!("a local connection needs credentials, because {stranger}");
            }
            connection.route.is_other_user = true;
        }
        let client = match connection.route.trusted {
            None => Some(address),
            Some(ProxyMechanism::XForwardedFor { .. } | ProxyMechanism::Forwarded { .. }) => None,
            Some(ProxyMechanism::ProxyProtocol) => {
                self.read_proxy_header(&mut stream, &mut connection).await?;
                connection.address
            }
        };
        if let Some(client) = client {
            slot = slot.at(client.ip()).ok_or(HandshakeError::TooMany)?;
        }
        let mut first = [0; 8];
        let length = stream.peek(&mut first).await?;
        match (&first[..length], &self.tls) {
            ([], _) => Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
            ([TLS_HANDSHAKE, ..], _) => self.accept_tls(stream, connection, slot).await,
            (first, _) if proxy_protocol::begins(first) => {
                Err(HandshakeError::UnexpectedProxyHeader)
            }
            (_, PortTls::Outside(_) | PortTls::BetweenNodes(_)) if !self.plain => {
                wrong_protocol::respond(stream).await;
                Err(HandshakeError::PlainOnTlsPort)
            }
            _ => {
                // A sidecar's connection gets no local privileges, but it is secure because it
                // stays on this machine.
                let is_local = address.ip().to_canonical().is_loopback();
                connection.is_secure = is_local || self.proxies.allow_insecure_push;
                let link = self.link(&slot);
                let stream = Either::Left(http2::prepare_for_client(stream, link.clone())?);
                Ok(Accepted::new(stream, link, connection, None, slot))
            }
        }
    }

    /// Reads the PROXY header. On a client port the header is required, because if a proxy could
    /// omit it, its clients could send their own. Load balancers differ in whether their health
    /// checks send one, so on the admin port it is optional and ignored.
    async fn read_proxy_header(
        &self,
        stream: &mut TcpStream,
        connection: &mut Connection,
    ) -> Result<(), HandshakeError> {
        let client = proxy_protocol::read(stream).await;
        let client = client.map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => HandshakeError::MalformedProxyHeader(error),
            _ => error.into(),
        })?;
        if self.port == Port::Client {
            let client = client.ok_or(HandshakeError::MissingProxyHeader)?;
            client.apply(connection);
        }
        Ok(())
    }

    async fn accept_tls(
        &self,
        stream: TcpStream,
        connection: Connection,
        slot: ConnectionSlot,
    ) -> Result<Accepted, HandshakeError> {
        let server = match &self.tls {
            PortTls::None => return Err(HandshakeError::TlsOnPlainPort),
            PortTls::Outside(tls) => tls.server(),
            PortTls::BetweenNodes(tls) => tls.server(),
        };
        let link = self.link(&slot);
        let stream = http2::prepare_for_client(stream, link.clone())?;
        let stream = TlsAcceptor::from(Arc::clone(&server)).accept(stream);
        let mut stream = stream.await.map_err(|error| self.rejection(&error))?;
        if stream.get_ref().1.alpn_protocol() == Some(CHALLENGE_PROTOCOL) {
            return Err(io::Error::other("the connection was an ACME validation by a CA").into());
        }
        stream
            .get_mut()
            .1
            .set_buffer_limit(Some(link.buffer_bytes(TLS_BUFFER_BYTES)));
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let (identity, revocation) = self.identify(chain, &server);
        let slot = slot.identified(&identity).ok_or(HandshakeError::TooMany)?;
        let connection = Connection {
            identity,
            is_secure: true,
            is_tls: true,
            ..connection
        };
        let stream = Either::Right(Box::new(stream));
        Ok(Accepted::new(stream, link, connection, revocation, slot))
    }

    fn link(&self, slot: &ConnectionSlot) -> ClientLink {
        let mut socket = SocketProgress::default();
        socket.speed = (self.port == Port::Client).then(Arc::default);
        ClientLink {
            stall: self.stall,
            is_lean: slot.is_lean(),
            unread: self.unread.clone(),
            socket: Arc::new(socket),
        }
    }

    /// Returns the identity in a verified client certificate, if there is one, and a future that
    /// completes when the certificate is revoked.
    fn identify(
        &self,
        chain: &[CertificateDer<'_>],
        used: &Arc<ServerConfig>,
    ) -> (Identity, Option<Revocation>) {
        match (&self.tls, chain.first()) {
            (PortTls::Outside(tls), Some(own)) => {
                let names = Arc::new(CertificateNames::of(own));
                (Identity::Certificate(names), Some(tls.watch(chain, used)))
            }
            (PortTls::BetweenNodes(tls), own) => match own.and_then(|own| tls.node(own)).zip(own) {
                Some((node, own)) => (Identity::Node(node), Some(tls.watch(node, own))),
                None => (Identity::Rejected("it has no node certificate"), None),
            },
            (PortTls::None | PortTls::Outside(_), _) => (Identity::Anonymous, None),
        }
    }

    fn connection(&self, address: SocketAddr, own: SocketAddr) -> Connection {
        Connection {
            port: self.port,
            local_port: own.port(),
            address: Some(address),
            identity: Identity::Anonymous,
            is_secure: false,
            is_tls: false,
            route: Route {
                trusted: ProxyMechanism::of(address.ip(), &self.proxies.trusted),
                is_remote: !is_local(address.ip(), own.ip()),
                has_public_admin: self.public_admin,
                ..Route::default()
            },
            access: None,
            notes: None,
            call: None,
            via: Default::default(),
        }
    }

    /// Converts the error of a failed TLS handshake, adding advice for the common causes.
    fn rejection(&self, error: &io::Error) -> HandshakeError {
        use AlertDescription::{BadCertificate, CertificateUnknown, UnknownCA};
        let is_between_nodes = matches!(self.tls, PortTls::BetweenNodes(_));
        let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
        HandshakeError::Handshake(match cause {
            Some(RustlsError::AlertReceived(UnknownCA | BadCertificate | CertificateUnknown)) => {
                format!("the client does not {TRUST}")
            }
            // A node that distrusts the certificate sends an alert. This one just timed out, as
            // happens while a port is bound but not served yet.
            None if is_between_nodes => return HandshakeError::Silent(error.kind().into()),
            // Not all clients send an alert with the reason.
            None => format!("the client closed the connection; it may not {TRUST}"),
            Some(RustlsError::InvalidCertificate(CertificateError::UnknownIssuer)) => {
                if is_between_nodes {
                    "it has no certificate from this cluster's CA; clients use listen.client, \
                         and a node with a ca.pem from before a rotation needs the current one"
                        .into()
                } else {
                    "the client's certificate is not from a CA in tls.client_ca".into()
                }
            }
            // The `Display` of rustls shows only the `Debug` form of this reason.
            Some(RustlsError::InvalidCertificate(CertificateError::Other(reason))) => {
                format!("invalid certificate: {}", reason.0)
            }
            Some(error) => error.to_string(),
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::watch;
    use weir_auth::tls::{ClusterCa, NodeTls, PeerTlsMode};
    use weir_core::{ClusterId, NodeId};

    use super::*;
    use crate::listen::ConnectionCounts;

    #[test]
    fn a_node_that_gives_up_a_handshake_is_no_warning() {
        let ca = ClusterCa::create().unwrap();
        let ids = (ClusterId(1), NodeId(1));
        let (_, state) = watch::channel(Arc::default());
        let tls = NodeTls::new(PeerTlsMode::Required, &ca, ids, state).unwrap();
        let handshake = Handshake {
            port: Port::Peer,
            tls: PortTls::BetweenNodes(tls),
            plain: false,
            public_admin: false,
            proxies: Proxies::default(),
            connections: Connections::new(
                Port::Peer,
                crate::listen::ConnectionLimits::configured(1),
                &ConnectionCounts::default(),
            ),
            stall: None,
            unread: None,
            on_stranger: None,
        };
        for kind in [io::ErrorKind::UnexpectedEof, io::ErrorKind::ConnectionReset] {
            let left = handshake.rejection(&kind.into());
            assert!(matches!(left, HandshakeError::Silent(_)), "{left}");
        }
        let alert = RustlsError::AlertReceived(AlertDescription::UnknownCA);
        let stranger = handshake.rejection(&io::Error::other(alert));
        assert!(
            matches!(stranger, HandshakeError::Handshake(_)),
            "{stranger}"
        );
    }
}
