//! Connection setup between nodes: name lookup, transport settings and the hook for TLS.

mod renewal;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use futures::{FutureExt, future::BoxFuture};
use tokio::time::timeout;
use tokio_rustls::{
    TlsConnector,
    rustls::{ClientConfig, pki_types::ServerName},
};
use tonic::codegen::StdError;
use weir_net::{
    dial,
    http2::{self, BETWEEN_NODES, Client, Http2Settings, TLS_BUFFER_BYTES, WindowBudget},
    resolver::Resolver,
};

pub use self::renewal::{BodyObserver, RenewableChannel, Renewal};

/// Interval between HTTP/2 keepalive pings on idle connections, and the timeout for their
/// responses. A peer that disappears silently is detected within ten seconds.
const KEEPALIVE: Duration = Duration::from_secs(5);

/// Deadline for opening a connection, excluding the name lookup. It also applies when a channel
/// reconnects. That attempt may go to an address that is no longer in use because the node has
/// moved, and without a deadline calls would wait for minutes.
const CONNECT_DEADLINE: Duration = Duration::from_secs(1);

/// A gRPC channel to another node.
pub type Channel = RenewableChannel;

/// A function that opens a connection to an address (`host:port`), or returns an error message. It
/// must return within seconds, because callers set no deadline.
pub type Dial = Arc<dyn Fn(String) -> BoxFuture<'static, Result<Channel, String>> + Send + Sync>;

/// A function that returns the current TLS configuration, and the name that server certificates
/// must have.
pub type TlsSource = Arc<dyn Fn() -> (Arc<ClientConfig>, ServerName<'static>) + Send + Sync>;

/// Settings of the connections that a node opens. The default is plain text with fixed HTTP/2
/// flow-control windows.
#[derive(Clone, Default)]
pub struct Dialer {
    pub tls: Option<TlsSource>,
    /// Handle that applies a change of `tls` to the channels that are already open.
    pub renewal: Renewal,
    /// Memory budget for larger flow-control windows, which speed up reads from distant nodes.
    pub budget: Option<WindowBudget>,
}

/// Returns a `Dial` function that opens connections without TLS.
#[must_use]
pub fn plain() -> Dial {
    Dialer::default().into_dial()
}

impl Dialer {
    #[must_use]
    pub fn into_dial(self) -> Dial {
        self.resolving(Resolver::system())
    }

    fn resolving(self, resolver: Arc<Resolver>) -> Dial {
        Arc::new(move |address| {
            let dialer = self.clone();
            let resolver = Arc::clone(&resolver);
            async move {
                let found = resolver.resolve(&address).await?;
                dial::race(&found, |found| dialer.clone().open(address.clone(), found)).await
            }
            .boxed()
        })
    }

    /// Opens a channel to `address`, one of the addresses that `name` resolves to.
    async fn open(self, name: String, address: SocketAddr) -> Result<Channel, String> {
        // Requests carry the name, for proxies that route by it.
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        let origin = format!("{scheme}://{name}").parse();
        let origin = origin.map_err(|error| format!("invalid address: {error}"))?;
        let renewal = self.renewal.clone();
        let connect = move || {
            let attempt = self.clone().connect(address);
            within_deadline(attempt.map(|result| result.map_err(|error| error.to_string()))).boxed()
        };
        renewal.open(origin, Box::new(connect)).await
    }

    async fn connect(self, address: SocketAddr) -> Result<Client, StdError> {
        let settings = Http2Settings {
            budget: self.budget,
            ping_interval: KEEPALIVE,
            ping_timeout: KEEPALIVE,
            ..BETWEEN_NODES
        };
        let stream = http2::prepare(dial::tcp(&[address]).await?)?;
        let Some((config, name)) = self.tls.map(|source| source()) else {
            return Ok(Client::start(stream, &settings).await?);
        };
        let mut stream = TlsConnector::from(config).connect(name, stream).await?;
        stream.get_mut().1.set_buffer_limit(Some(TLS_BUFFER_BYTES));
        Ok(Client::start(stream, &settings).await?)
    }
}

/// Fails a connection attempt that exceeds `CONNECT_DEADLINE`.
pub async fn within_deadline<T>(
    attempt: impl Future<Output = Result<T, String>>,
) -> Result<T, String> {
    let outcome = timeout(CONNECT_DEADLINE, attempt).await;
    outcome.unwrap_or_else(|_| Err(format!("no connection within {CONNECT_DEADLINE:?}")))
}

#[cfg(test)]
mod tests {
    use tokio::{
        net::{TcpListener, TcpSocket, TcpStream},
        runtime::Builder,
        time::sleep,
    };
    use tonic::{Code, service::Routes};
    use weir_core::NodeId;
    use weir_net::testing::serve_routes;
    use weir_proto::cluster::{ReportRequest, peer_client::PeerClient};

    use super::*;
    use crate::peer::link::Link;

    #[tokio::test]
    async fn a_lookup_slower_than_the_connect_deadline_only_delays_a_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let closed = TcpSocket::new_v4().unwrap();
        closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let found = [closed.local_addr().unwrap(), listener.local_addr().unwrap()];
        tokio::spawn(serve_routes(listener, Routes::default()));
        let resolver = Resolver::new(move |_| {
            let slow = sleep(CONNECT_DEADLINE + Duration::from_millis(200));
            slow.map(move |()| Ok(found.to_vec())).boxed()
        });
        let dial = Dialer::default().resolving(resolver);
        let link = Link::new(NodeId(1), "node.test:8981".into());
        let mut client = PeerClient::new(link.connection(&dial).await.unwrap().channel);
        let response = client.report(ReportRequest {}).await.unwrap_err();
        assert_eq!(response.code(), Code::Unimplemented);
    }

    /// A restarted pod gets a new address, and connection attempts to the old one are silently
    /// dropped.
    #[tokio::test]
    async fn a_call_does_not_wait_for_an_address_that_nobody_has_any_more() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let listener = listener.into_std().unwrap();
        // The server gets its own runtime, so that dropping it closes its connections.
        let server = Builder::new_multi_thread().enable_all().build().unwrap();
        server.spawn(async {
            serve_routes(TcpListener::from_std(listener).unwrap(), Routes::default()).await;
        });
        let mut client = PeerClient::new(plain()(address.to_string()).await.unwrap());
        let response = client.report(ReportRequest {}).await.unwrap_err();
        assert_eq!(response.code(), Code::Unimplemented);
        server.shutdown_background();

        // The kernel silently drops connection attempts while the accept queue is full.
        let silent = TcpSocket::new_v4().unwrap();
        silent.set_reuseaddr(true).unwrap();
        while silent.bind(address).is_err() {
            tokio::task::yield_now().await;
        }
        let silent = silent.listen(0).unwrap();
        let mut waiting = Vec::new();
        let knock = || timeout(Duration::from_millis(300), TcpStream::connect(address));
        while let Ok(Ok(connection)) = knock().await {
            waiting.push(connection);
        }
        let call = timeout(Duration::from_secs(30), client.report(ReportRequest {}));
        let rejected = call.await.expect("it waits for minutes").unwrap_err();
        assert_eq!(rejected.code(), Code::Unavailable, "{rejected}");
        drop((silent, waiting));
    }
}
