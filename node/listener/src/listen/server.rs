//! The server of a port: binds it, serves it, and shuts it down gracefully.

use std::{convert::Infallible, io, net::SocketAddr, pin::pin, sync::Arc, time::Duration};

use anyhow::Context;
use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use http::{Request, Response};
use tokio::{net::TcpListener, sync::watch, task::JoinHandle};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tower::{BoxError, Service};
use weir_auth::{access::AccessSource, tls::NodeTls};
use weir_core::task::spawn;
use weir_net::http2::WindowBudget;

use super::{
    ConnectionCounts, accept::accept, connections::Connections, handshake::Handshake, host_name,
    identify::Identified, port::PortSettings, protocols::Protocols, status_limit,
};

/// The end of the grace period, in which the port is closed so that its last requests can finish.
const LAST_REQUESTS: Duration = Duration::from_secs(1);

/// A bound port, on which nothing is served yet.
pub struct Listener {
    settings: PortSettings,
    socket: TcpListener,
    counts: ConnectionCounts,
}

/// A port whose server task runs until [`RunningServer::stop`] is called.
pub struct RunningServer {
    task: JoinHandle<()>,
    stop: CancellationToken,
    stop_limit: Duration,
}

impl Listener {
    pub async fn bind(settings: PortSettings) -> anyhow::Result<Self> {
        let PortSettings { port, address, .. } = settings;
        let socket = TcpListener::bind(address).await.with_context(|| {
            format!(
                "cannot listen on {address}; is another node running, or does listen.{port} name \
                 a port that is in use?"
            )
        })?;
        Ok(Self {
            settings,
            socket,
            counts: ConnectionCounts::default(),
        })
    }

    /// Enables TLS for the connections of other nodes.
    #[must_use]
    pub fn between_nodes(self, tls: Arc<NodeTls>) -> Self {
        let settings = self.settings.between_nodes(tls);
        Self { settings, ..self }
    }

    /// Lets flow control windows grow with the round-trip time within `budget`, unless a fixed
    /// window is configured.
    #[must_use]
    pub fn with_window_budget(mut self, budget: &WindowBudget) -> Self {
        if !self.settings.has_fixed_window {
            self.settings.http2.budget = Some(budget.clone());
        }
        self
    }

    /// Reports this listener's connections in `counts`.
    #[must_use]
    pub fn counted(self, counts: ConnectionCounts) -> Self {
        Self { counts, ..self }
    }

    /// Returns the bound address. If the settings specify port 0, it has the port that the system
    /// chose.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    /// Starts serving. `service` gets every request on the port, and `access` provides the rules
    /// for its callers. The service must always be ready, as routers are.
    pub fn serve<S, B>(self, service: S, access: AccessSource) -> RunningServer
    where
        S: Service<Request<Body>, Response = Response<B>, Error = Infallible>,
        S: Clone + Send + Sync + 'static,
        S::Future: Send,
        B: http_body::Body<Data = Bytes> + Send + 'static,
        B::Error: Into<BoxError>,
    {
        let PortSettings {
            port,
            address: _,
            http2,
            has_fixed_window: _,
            http1,
            tls,
            plain,
            proxies,
            gzip,
            public_admin,
            connections,
            stall,
            unread,
            on_stranger,
            names,
            stop_limit,
        } = self.settings;
        let connections = Connections::new(port, connections, &self.counts);
        let handshake = Handshake {
            port,
            tls,
            plain,
            proxies: proxies.clone(),
            public_admin,
            connections: Arc::clone(&connections),
            stall,
            unread,
            on_stranger,
        };
        let service = Identified {
            inner: service,
            access,
            gzip,
        };
        let respond = move |request| {
            if let Some(rejection) = host_name::rejection(&request, &names) {
                return std::future::ready(rejection).boxed();
            }
            let response = service.clone().call(request);
            response
                .map(|Ok(response)| status_limit::bounded(response))
                .boxed()
        };
        let stop = CancellationToken::new();
        let protocols = Arc::new(Protocols {
            http2,
            http1,
            proxies,
            connections,
            respond: Box::new(respond),
            checked_at: Default::default(),
        });
        let server = run(self.socket, handshake, protocols, stop.clone(), stop_limit);
        RunningServer {
            task: spawn(server),
            stop,
            stop_limit,
        }
    }
}

/// Serves a port until all connections have ended after `stop`.
///
/// A balancer ends the running calls of a node whose health check gets no response, so a port with
/// health checks stays open until those calls have ended. Any other port closes at once, since only
/// that makes its clients try the next node.
async fn run(
    socket: TcpListener,
    handshake: Handshake,
    protocols: Arc<Protocols>,
    stop: CancellationToken,
    stop_limit: Duration,
) {
    let close = CancellationToken::new();
    // Each connection holds a receiver, depending on whether it began before or after `stop`.
    let earlier = watch::Sender::new(());
    let later = watch::Sender::new(());
    let accepting = async {
        let mut accepted = pin!(accept(socket, handshake, close.clone()));
        while let Some(stream) = accepted.next().await {
            let (open, end) = if stop.is_cancelled() {
                (later.subscribe(), &close)
            } else {
                (earlier.subscribe(), &stop)
            };
            // Use a child token, because otherwise all connections would contend for one mutex.
            spawn(
                Arc::clone(&protocols)
                    .serve(stream, end.child_token())
                    .map(|()| drop(open)),
            );
        }
    };
    let closing = async {
        stop.cancelled().await;
        if protocols.has_health_checks() {
            let _ =
                tokio::time::timeout(stop_limit.saturating_sub(LAST_REQUESTS), earlier.closed())
                    .await;
        }
        close.cancel();
    };
    tokio::join!(accepting, closing);
    tokio::join!(earlier.closed(), later.closed());
}

impl RunningServer {
    /// Stops accepting requests, and waits for those in progress, up to the port's shutdown grace
    /// period.
    pub async fn stop(mut self) {
        self.stop.cancel();
        let stopped = tokio::time::timeout(self.stop_limit, &mut self.task);
        if stopped.await.is_err() {
            self.task.abort();
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpStream,
    };
    use weir_auth::access::Access;

    use super::*;
    use crate::listen::{Port, caller::Connection};

    #[tokio::test]
    async fn every_request_carries_its_connection() {
        let settings = PortSettings::client(([127, 0, 0, 1], 0).into());
        let listener = Listener::bind(settings).await.unwrap();
        let address = listener.address().unwrap();
        let service = tower::service_fn(async |request: Request<Body>| {
            let connection = request.extensions().get::<Connection>().unwrap();
            assert_eq!(connection.port, Port::Client);
            let address = connection.address.unwrap().to_string();
            Ok::<_, Infallible>(Response::new(http_body_util::Full::new(Bytes::from(
                address,
            ))))
        });
        let server = listener.serve(service, AccessSource::fixed(Access::default()));
        let mut client = TcpStream::connect(address).await.unwrap();
        let own = client.local_addr().unwrap().to_string();
        let request = b"GET / HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
        client.write_all(request).await.unwrap();
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        assert!(response.ends_with(&own), "{response}");
        server.stop().await;
        assert!(TcpStream::connect(address).await.is_err());
    }

    #[tokio::test]
    async fn a_port_with_health_checks_stays_open_until_its_last_call_has_ended() {
        for (path, stays_open) in [("/readyz/quorum", true), ("/status", false)] {
            let settings = PortSettings::client(([127, 0, 0, 1], 0).into())
                .with_stop_limit(Duration::from_secs(600));
            let listener = Listener::bind(settings).await.unwrap();
            let address = listener.address().unwrap();
            let service = tower::service_fn(async |request: Request<Body>| {
                http_body_util::BodyExt::collect(request.into_body())
                    .await
                    .unwrap();
                Ok::<_, Infallible>(Response::new(Body::empty()))
            });
            let server = listener.serve(service, AccessSource::fixed(Access::default()));
            let finish = async |mut client: TcpStream, text: &str| {
                client.write_all(text.as_bytes()).await.ok()?;
                let mut response = String::new();
                client.read_to_string(&mut response).await.ok()?;
                response.contains(" 200 OK").then_some(())
            };
            let check = async || {
                finish(
                    TcpStream::connect(address).await.ok()?,
                    &format!("GET {path} HTTP/1.0\r\n\r\n"),
                )
                .await
            };
            let mut upload = TcpStream::connect(address).await.unwrap();
            upload
                .write_all(b"PUT / HTTP/1.0\r\ncontent-length: 2\r\n\r\na")
                .await
                .unwrap();
            check().await.unwrap();
            tokio::join!(biased; server.stop(), async {
                // The first one may come before the server's task has noticed the stop.
                let checks = [check().await, check().await];
                assert_eq!(checks[1].is_some(), stays_open, "{path}");
                finish(upload, "b").await.unwrap();
            });
            assert_eq!(check().await, None);
        }
    }

    #[tokio::test]
    async fn a_connection_from_before_the_stop_gets_its_first_response() {
        let settings = PortSettings::client(([127, 0, 0, 1], 0).into());
        let listener = Listener::bind(settings).await.unwrap();
        let address = listener.address().unwrap();
        let service =
            tower::service_fn(async |_| Ok::<_, Infallible>(Response::new(Body::empty())));
        let server = listener.serve(service, AccessSource::fixed(Access::default()));
        let send_request = async |mut client: TcpStream, rest: &[u8]| {
            client.write_all(rest).await.unwrap();
            let mut response = String::new();
            client.read_to_string(&mut response).await.unwrap();
            assert!(response.contains(" 200 OK"), "{response:?}");
        };
        let request = b"PUT / HTTP/1.0\r\n\r\n";
        let connect = async || TcpStream::connect(address).await.unwrap();
        // One connection has sent nothing, and the other too little to distinguish HTTP/1 from
        // HTTP/2.
        let silent = connect().await;
        let mut begun = connect().await;
        begun.write_all(&request[..1]).await.unwrap();
        send_request(connect().await, request).await;
        tokio::join!(biased; server.stop(), async {
            tokio::task::yield_now().await;
            tokio::join!(send_request(silent, request), send_request(begun, &request[1..]))
        });
    }
}
