//! Connection setup between nodes: name lookup, transport settings and the hook for TLS.

mod renewal;
mod resolver;

use std::{sync::Arc, time::Duration};

use futures::{
    FutureExt,
    future::{BoxFuture, select_ok},
};
use tokio::time::{sleep, timeout};
use tonic::transport::Endpoint;

pub use self::renewal::{BodyObserver, RenewableChannel, Renewal};
use self::resolver::Resolver;
use super::http2::{BETWEEN_NODES, FRAME_BYTES};

/// Interval of HTTP/2 keepalive pings on idle connections, and the time for their
/// answer: a peer that vanished without a word is noticed within ten seconds.
const KEEPALIVE: Duration = Duration::from_secs(5);

/// Deadline for opening a connection, also where a channel replaces one that was closed. That
/// attempt may go to an address that nobody has any more, since the node came back with another:
/// without a deadline, calls would wait for minutes. The name lookup is not part of it.
const CONNECT_DEADLINE: Duration = Duration::from_secs(1);

/// Head start of each address of a name before the next one is tried too (RFC 8305).
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(100);

/// Most addresses of a name that are tried.
const ADDRESSES_MAX: u32 = 8;

/// A connection.
#[cfg(not(all(test, tokio_unstable)))]
pub type Channel = RenewableChannel;

/// A connection, or what stands in for one in a simulation.
#[cfg(all(test, tokio_unstable))]
pub type Channel = tower::util::BoxCloneSyncService<
    http::Request<tonic::body::Body>,
    http::Response<tonic::body::Body>,
    tonic::Status,
>;

#[cfg(not(all(test, tokio_unstable)))]
fn channel(opened: RenewableChannel) -> Channel {
    opened
}

#[cfg(all(test, tokio_unstable))]
fn channel(opened: RenewableChannel) -> Channel {
    Channel::new(tower::ServiceExt::map_err(opened, |error| {
        tonic::Status::from_error(Box::new(error))
    }))
}

/// Function that opens a connection to an address (`host:port`), or says why it
/// cannot. It returns within seconds: callers set no deadline.
pub type Dial = Arc<dyn Fn(String) -> BoxFuture<'static, Result<Channel, String>> + Send + Sync>;

/// Opens connections without TLS.
#[must_use]
pub fn plain() -> Dial {
    by(|address| endpoint(&format!("http://{address}")))
}

/// Opens connections with the settings that a function gives for an address: those of
/// [`endpoint`], with TLS.
pub fn by(settings: impl Fn(&str) -> Result<Endpoint, String> + Send + Sync + 'static) -> Dial {
    renewed(Renewal::default(), settings)
}

/// As [`by`], for settings that change: `renewal` applies them to the open channels.
pub fn renewed(
    renewal: Renewal,
    settings: impl Fn(&str) -> Result<Endpoint, String> + Send + Sync + 'static,
) -> Dial {
    resolving(Resolver::system(), renewal, settings)
}

fn resolving(
    resolver: Arc<Resolver>,
    renewal: Renewal,
    settings: impl Fn(&str) -> Result<Endpoint, String> + Send + Sync + 'static,
) -> Dial {
    let settings = Arc::new(settings);
    Arc::new(move |address| {
        let (resolver, settings) = (Arc::clone(&resolver), Arc::clone(&settings));
        let renewal = renewal.clone();
        async move {
            // Requests carry the name, for proxies that route by it.
            let origin = settings(&address)?.uri().clone();
            let mut attempts = Vec::new();
            for (turn, found) in (0..ADDRESSES_MAX).zip(resolver.resolve(&address).await?) {
                let (settings, origin) = (Arc::clone(&settings), origin.clone());
                let endpoint = move || Ok(settings(&found.to_string())?.origin(origin.clone()));
                attempts.push(connect(renewal.clone(), Box::new(endpoint), turn).boxed());
            }
            Ok(select_ok(attempts).await?.0)
        }
        .boxed()
    })
}

/// Connects to the address that is at this place among those of its name.
async fn connect(
    renewal: Renewal,
    settings: renewal::Settings,
    turn: u32,
) -> Result<Channel, String> {
    if turn > 0 {
        sleep(NEXT_ADDRESS_DELAY * turn).await;
    }
    within_deadline(renewal.connect(settings))
        .await
        .map(channel)
}

/// Limits an attempt to connect to [`CONNECT_DEADLINE`].
pub(crate) async fn within_deadline<T>(
    attempt: impl Future<Output = Result<T, String>>,
) -> Result<T, String> {
    let outcome = timeout(CONNECT_DEADLINE, attempt).await;
    outcome.unwrap_or_else(|_| Err(format!("no connection within {CONNECT_DEADLINE:?}")))
}

/// Transport settings of connections between nodes.
pub fn endpoint(url: &str) -> Result<Endpoint, String> {
    let endpoint = Endpoint::from_shared(url.to_owned()).map_err(|error| root_cause(&error))?;
    Ok(endpoint
        .tcp_nodelay(true)
        .connect_timeout(CONNECT_DEADLINE)
        .initial_stream_window_size(BETWEEN_NODES.stream_window)
        .initial_connection_window_size(BETWEEN_NODES.connection_window)
        .max_frame_size(FRAME_BYTES)
        .http2_keep_alive_interval(KEEPALIVE)
        .keep_alive_timeout(KEEPALIVE)
        .keep_alive_while_idle(true))
}

/// Text of the last source of a transport error. The others say nothing to an operator.
fn root_cause(mut error: &dyn std::error::Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

#[cfg(test)]
mod tests {
    use tokio::{
        net::{TcpListener, TcpSocket, TcpStream},
        runtime::Builder,
    };
    use tokio_stream::wrappers::TcpListenerStream;
    use tonic::{Code, service::Routes};
    use weir_proto::cluster::{ReportRequest, peer_client::PeerClient};

    use super::*;
    use crate::{NodeId, peer::link::Link};

    #[tokio::test]
    async fn a_lookup_slower_than_the_connect_deadline_only_delays_a_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let closed = TcpSocket::new_v4().unwrap();
        closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let found = [closed.local_addr().unwrap(), listener.local_addr().unwrap()];
        let server = BETWEEN_NODES.server().add_routes(Routes::default());
        tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
        let resolver = Resolver::new(move |_| {
            let slow = sleep(CONNECT_DEADLINE + Duration::from_millis(200));
            slow.map(move |()| Ok(found.to_vec())).boxed()
        });
        let dial = resolving(resolver, Renewal::default(), |address| {
            endpoint(&format!("http://{address}"))
        });
        let link = Link::new(NodeId(1), "node.test:8981".into());
        let mut client = PeerClient::new(link.connection(&dial).await.unwrap().channel);
        let answer = client.report(ReportRequest {}).await.unwrap_err();
        assert_eq!(answer.code(), Code::Unimplemented);
    }

    /// A pod that comes back has another address, and the old one answers nothing, not even a
    /// refusal.
    #[tokio::test]
    async fn a_call_does_not_wait_for_an_address_that_nobody_has_any_more() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let listener = listener.into_std().unwrap();
        // With its own threads, so that its connections end with it.
        let server = Builder::new_multi_thread().enable_all().build().unwrap();
        server.spawn(async {
            let incoming = TcpListenerStream::new(TcpListener::from_std(listener).unwrap());
            let server = BETWEEN_NODES.server().add_routes(Routes::default());
            server.serve_with_incoming(incoming).await
        });
        let mut client = PeerClient::new(plain()(address.to_string()).await.unwrap());
        let answer = client.report(ReportRequest {}).await.unwrap_err();
        assert_eq!(answer.code(), Code::Unimplemented);
        server.shutdown_background();

        // The system drops whoever asks a full queue for a connection.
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
        let refused = call.await.expect("it waits for minutes").unwrap_err();
        assert_eq!(refused.code(), Code::Unavailable, "{refused}");
        drop((silent, waiting));
    }
}
