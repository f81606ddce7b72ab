//! Settings of the ports of a node.

use std::{fmt, net::SocketAddr, sync::Arc, time::Duration};

use weir_auth::tls::{NodeTls, Tls, TlsConfig};
use weir_net::http2::{
    BETWEEN_NODES, Http2Settings, LinkSpeed, WIDEST_WINDOW, WINDOW_MAX, WindowBudget,
};

use super::{connections::ConnectionLimits, local_user::Stranger, proxies::Proxies};
use crate::config::{ApiConfig, DEFAULT_CONNECTIONS, ShutdownConfig, TrustedProxy};

/// Maximum number of open streams on a connection. BuildStream opens tens, and a proxy in front of
/// a build farm some hundreds.
const STREAMS: u32 = 256;

/// The initial flow control window of a stream. It grows if the connection needs more and memory is
/// available.
const STREAM_WINDOW: u32 = 256 << 10;

const PING_INTERVAL: Duration = Duration::from_secs(20);

/// The timeout for a client's response to an HTTP/2 ping. The ping queues behind a download in the
/// buffers of the socket and of proxies, and 4 MiB take 262 s at 128 kbit/s.
const PING_TIMEOUT: Duration = Duration::from_secs(300);

/// Returns the HTTP/2 settings of the client and admin ports. A connection's window has a maximum
/// size and must cover the windows of all its streams, so a fixed stream window of 8 MiB or more
/// allows fewer streams.
fn outside(stream_window: u32) -> Http2Settings {
    Http2Settings {
        streams: STREAMS.min(WINDOW_MAX / stream_window),
        stream_window,
        budget: None,
        ping_interval: PING_INTERVAL,
        ping_timeout: PING_TIMEOUT,
    }
}

/// The kind of a node's port. There are three, so that clients can reach neither the services
/// between nodes nor those for operators.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Port {
    /// The port for build tools and other clients.
    Client,
    /// The port for blob transfers and Raft between nodes.
    Peer,
    /// The port for status, joining and health checks.
    Admin,
}

/// The TLS configuration of a port.
#[derive(Clone)]
pub(super) enum PortTls {
    None,
    /// TLS for clients and operators, with the certificates from the configuration.
    Outside(Arc<Tls>),
    /// TLS between nodes, with the certificates that nodes issue themselves.
    BetweenNodes(Arc<NodeTls>),
}

/// A request extension that marks requests on a listener that offers gzip for gRPC responses.
#[derive(Clone, Copy)]
pub struct GzipOffered;

/// A request extension that marks requests on a distant or narrow connection.
#[derive(Clone, Default)]
pub struct SlowLink(pub Arc<LinkSpeed>);

/// A function that is told why a connection was closed.
pub(super) type StrangerReport = Arc<dyn Fn(&Stranger) + Send + Sync>;

/// The address, protocols, TLS configuration and limits of one port.
#[derive(Clone)]
pub struct PortSettings {
    pub(super) port: Port,
    pub(super) address: SocketAddr,
    pub(super) http2: Http2Settings,
    /// `true` if the operator has chosen the flow control window.
    pub(super) has_fixed_window: bool,
    /// `true` if HTTP/1.1 is accepted, too.
    pub(super) http1: bool,
    pub(super) tls: PortTls,
    /// `true` if plaintext connections are accepted even when TLS is configured.
    pub(super) plain: bool,
    pub(super) proxies: Proxies,
    /// `true` if gRPC responses may be compressed with gzip.
    pub(super) gzip: bool,
    /// `true` if this client port also serves operators.
    pub(super) public_admin: bool,
    pub(super) connections: ConnectionLimits,
    /// How long a client may read nothing of a response, or `None` for no limit.
    pub(super) stall: Option<Duration>,
    /// The memory budget for request bytes that were received but not read by their handler yet, or
    /// `None` for no limit.
    pub(super) unread: Option<WindowBudget>,
    /// If set, the port closes the connections of everybody but this process's user and root.
    pub(super) on_stranger: Option<StrangerReport>,
    /// The host names that requests without TLS may have, besides `localhost` and IP addresses.
    pub(super) names: Vec<String>,
    /// How long calls in progress may take to finish when the node stops.
    pub(super) stop_limit: Duration,
}

impl PortSettings {
    /// Returns the default settings of a client port.
    #[must_use]
    pub fn client(address: SocketAddr) -> Self {
        Self {
            port: Port::Client,
            address,
            http2: outside(STREAM_WINDOW),
            has_fixed_window: false,
            http1: true,
            tls: PortTls::None,
            plain: false,
            proxies: Proxies::default(),
            gzip: false,
            public_admin: false,
            connections: ConnectionLimits::configured(DEFAULT_CONNECTIONS),
            stall: None,
            unread: None,
            on_stranger: None,
            names: Vec::new(),
            stop_limit: ShutdownConfig::default().grace(),
        }
    }

    /// Returns the default settings of the peer port. Its shutdown grace period is short, because
    /// other nodes retry elsewhere.
    #[must_use]
    pub fn peer(address: SocketAddr) -> Self {
        Self {
            port: Port::Peer,
            address,
            http2: BETWEEN_NODES,
            has_fixed_window: false,
            http1: false,
            tls: PortTls::None,
            plain: true,
            proxies: Proxies::default(),
            gzip: false,
            public_admin: false,
            connections: ConnectionLimits::configured(DEFAULT_CONNECTIONS),
            stall: None,
            unread: None,
            on_stranger: None,
            names: Vec::new(),
            stop_limit: Duration::from_secs(1),
        }
    }

    /// Returns the default settings of the admin port. Its shutdown grace period is short, because
    /// operators retry on another node. It accepts plaintext even with TLS configured, for health
    /// checks and for commands on the node's own machine.
    #[must_use]
    pub fn admin(address: SocketAddr) -> Self {
        Self {
            port: Port::Admin,
            address,
            http2: outside(STREAM_WINDOW),
            has_fixed_window: false,
            http1: true,
            tls: PortTls::None,
            plain: true,
            proxies: Proxies::default(),
            gzip: false,
            public_admin: false,
            connections: ConnectionLimits::configured(DEFAULT_CONNECTIONS),
            stall: None,
            unread: None,
            on_stranger: None,
            names: Vec::new(),
            stop_limit: Duration::from_secs(1),
        }
    }

    /// Sets the TLS configuration, and the certificates loaded from its files.
    #[must_use]
    pub fn with_tls(mut self, config: &TlsConfig, tls: Option<&Arc<Tls>>) -> Self {
        self.tls = tls.cloned().map_or(PortTls::None, PortTls::Outside);
        self.proxies.allow_insecure_push = config.allow_insecure_push;
        self
    }

    /// Sets the proxies that are trusted to report their clients' address and scheme.
    #[must_use]
    pub fn with_trusted_proxies(mut self, proxies: &[TrustedProxy]) -> Self {
        self.proxies.trusted = proxies.to_vec();
        self
    }

    /// Sets how long calls in progress may take to finish when the node stops.
    #[must_use]
    pub fn with_stop_limit(self, stop_limit: Duration) -> Self {
        Self { stop_limit, ..self }
    }

    /// Sets a fixed flow control window for each client upload, unless `bytes` is 0. The peer port
    /// starts with half of it, since a node receives two copies from other nodes for each upload
    /// that it forwards.
    #[must_use]
    pub fn with_upload_window(mut self, bytes: u64) -> Self {
        let bytes = bytes.min(WIDEST_WINDOW.into()) as u32;
        match self.port {
            _ if bytes == 0 => {}
            Port::Client | Port::Admin => {
                self.http2 = outside(bytes);
                self.has_fixed_window = true;
            }
            Port::Peer => self.http2.stream_window = BETWEEN_NODES.stream_window.max(bytes / 2),
        }
        self
    }

    /// Sets whether gRPC responses are compressed with gzip for clients that accept it.
    #[must_use]
    pub fn with_gzip(self, gzip: bool) -> Self {
        Self { gzip, ..self }
    }

    /// Sets whether credentials on this client port can have an operator's permissions.
    #[must_use]
    pub fn with_public_admin(self, public_admin: bool) -> Self {
        Self {
            public_admin,
            ..self
        }
    }

    /// Serves only this process's user and root, and reports each other connection.
    #[must_use]
    pub fn for_own_user(self, report: StrangerReport) -> Self {
        Self {
            on_stranger: Some(report),
            ..self
        }
    }

    /// Sets the host names of this node.
    #[must_use]
    pub fn with_names(self, names: Vec<String>) -> Self {
        Self { names, ..self }
    }

    /// Sets the maximum number of open connections.
    #[must_use]
    pub fn with_connections(self, connections: usize) -> Self {
        Self {
            connections: ConnectionLimits::configured(connections),
            ..self
        }
    }

    /// Sets the connection limits and the stall timeout of a client port. All client ports share
    /// the budget for `unread` bytes.
    #[must_use]
    pub fn with_client_limits(
        self,
        connections: ConnectionLimits,
        config: &ApiConfig,
        unread: &WindowBudget,
    ) -> Self {
        Self {
            connections,
            stall: Some(config.stall()),
            unread: Some(unread.clone()),
            ..self
        }
    }

    /// Enables TLS between nodes on this port.
    pub(super) fn between_nodes(self, tls: Arc<NodeTls>) -> Self {
        Self {
            plain: tls.accepts_plain(),
            tls: PortTls::BetweenNodes(tls),
            ..self
        }
    }
}

impl Port {
    /// Returns the port's name as in the configuration, such as `client` for `listen.client`.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Client => "client",
            Self::Peer => "peer",
            Self::Admin => "admin",
        }
    }
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use futures::FutureExt;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        time::timeout,
    };
    use weir_net::http2::serve;

    use super::*;

    /// To the server, a client whose ping is stuck behind a download looks like the silent client
    /// in this test.
    #[tokio::test(start_paused = true)]
    async fn a_client_has_minutes_to_respond_to_a_ping() {
        let (mut client, socket) = tokio::io::duplex(1 << 16);
        let settings = PortSettings::client(([127, 0, 0, 1], 0).into()).http2;
        tokio::spawn(
            async move { serve(socket, &settings, |_| pending().boxed(), pending()).await },
        );
        let preface_and_settings = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
        client.write_all(preface_and_settings).await.unwrap();
        let mut is_closed_within = async |seconds| {
            let mut received = Vec::new();
            let closing = client.read_to_end(&mut received);
            timeout(Duration::from_secs(seconds), closing).await.is_ok()
        };
        assert!(!is_closed_within(280).await);
        assert!(is_closed_within(120).await, "a client that is gone stays");
    }

    #[test]
    fn the_window_of_a_connection_holds_those_of_all_its_streams() {
        let address = ([127, 0, 0, 1], 0).into();
        for (mib, streams, peer_mib) in [(1, 256, 1), (2, 256, 1), (8, 255, 4), (32, 63, 16)] {
            let client = PortSettings::client(address).with_upload_window(mib << 20);
            assert_eq!(client.http2.streams, streams);
            assert_eq!(u64::from(client.http2.stream_window), mib << 20);
            let all = u64::from(streams) * (mib << 20);
            assert_eq!(u64::from(client.http2.connection_window()), all);
            let peer = PortSettings::peer(address).with_upload_window(mib << 20);
            assert_eq!(peer.http2.stream_window, peer_mib << 20);
            assert_eq!(peer.http2.streams, BETWEEN_NODES.streams);
        }
    }
}
