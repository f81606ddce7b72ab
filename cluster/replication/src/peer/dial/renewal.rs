//! Channels to other nodes, whose connections are replaced when they close or their TLS settings
//! change.
//!
//! After a change, new calls immediately use a new connection. Calls in progress continue on the
//! old one, which closes when the last of them ends. Closing it right away would be simpler, but
//! would break all copies of an upload at the same moment.

use std::{
    sync::{Arc, Weak},
    task::{Context, Poll},
};

use futures::{FutureExt, future::BoxFuture};
use parking_lot::Mutex;
use tonic::{
    Status,
    body::Body,
    codegen::{
        Service,
        http::{Request, Response, Uri},
    },
};
use weir_core::NodeId;
use weir_net::http2::Client;

use crate::peer::identity::NODE_KEY;

/// Observes the request and response bodies of all calls on a channel, in order to count their
/// bytes.
pub trait BodyObserver: Send + Sync {
    /// Wraps the body of a request to a node.
    fn sent(&self, to: Option<NodeId>, body: Body) -> Body;
    /// Wraps the body of a response from a node.
    fn received(&self, from: Option<NodeId>, body: Body) -> Body;
}

/// A function that opens a connection to one address, with the current settings.
pub(super) type Connect = Box<dyn Fn() -> BoxFuture<'static, Result<Client, String>> + Send + Sync>;

/// Tracks the open channels of a [`Dial`](super::Dial), so that their connections can be replaced.
/// Clones share them.
#[derive(Clone, Default)]
pub struct Renewal(Arc<Mutex<Vec<Weak<Slot>>>>);

struct Slot {
    /// The scheme and authority for the URIs of all requests on the channel.
    origin: Uri,
    connect: Connect,
    // A blocking mutex: held to copy or replace the connection.
    current: Mutex<Current>,
    /// Held while a connection is being opened, so that concurrent calls share one attempt.
    connecting: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Current {
    /// Number of times that the channel has been renewed.
    generation: u64,
    client: Option<Client>,
    /// The error of the last failed connection attempt, and the number of failed attempts.
    failure: (String, u64),
}

/// A channel whose connection a [`Renewal`] can replace.
#[derive(Clone)]
pub struct RenewableChannel {
    transport: Transport,
    observer: Option<Arc<dyn BodyObserver>>,
}

type Responding = BoxFuture<'static, Result<Response<Body>, Status>>;

#[derive(Clone)]
enum Transport {
    Http2(Arc<Slot>),
    Other(Arc<dyn Fn(Request<Body>) -> Responding + Send + Sync>),
}

impl Transport {
    async fn send(&self, request: Request<Body>) -> Result<Response<Body>, Status> {
        match self {
            Self::Http2(slot) => slot.send(request).await,
            Self::Other(send) => send(request).await,
        }
    }
}

impl RenewableChannel {
    /// Creates a channel over another transport, such as a simulated network. It is never renewed.
    pub fn over(send: impl Fn(Request<Body>) -> Responding + Send + Sync + 'static) -> Self {
        Self {
            transport: Transport::Other(Arc::new(send)),
            observer: None,
        }
    }

    #[must_use]
    pub fn observed_by(self, observer: Arc<dyn BodyObserver>) -> Self {
        let observer = Some(observer);
        Self { observer, ..self }
    }
}

impl Renewal {
    /// Makes every open channel reconnect with the current settings on its next call.
    pub fn renew(&self) {
        for slot in self.0.lock().iter().filter_map(Weak::upgrade) {
            let mut current = slot.current.lock();
            current.generation += 1;
            current.client = None;
        }
    }

    /// Opens a channel, and registers it for renewal.
    pub(super) async fn open(
        &self,
        origin: Uri,
        connect: Connect,
    ) -> Result<RenewableChannel, String> {
        let slot = Arc::new(Slot {
            origin,
            connect,
            current: Mutex::default(),
            connecting: tokio::sync::Mutex::default(),
        });
        {
            let mut slots = self.0.lock();
            if slots.len() == slots.capacity() {
                slots.retain(|slot| slot.strong_count() > 0);
            }
            slots.push(Arc::downgrade(&slot));
        }
        slot.reconnect().await?;
        Ok(RenewableChannel {
            transport: Transport::Http2(slot),
            observer: None,
        })
    }
}

impl Slot {
    /// Returns the current connection, or `None` if there is none or it has closed.
    async fn connected(&self) -> Option<Client> {
        let client = self.current.lock().client.clone();
        client?.ready().await
    }

    /// Opens a connection. Concurrent calls share one attempt.
    async fn reconnect(&self) -> Result<Client, String> {
        let failures = self.current.lock().failure.1;
        let _connecting = self.connecting.lock().await;
        if let Some(client) = self.connected().await {
            return Ok(client);
        }
        let generation = match &*self.current.lock() {
            current if current.failure.1 > failures => return Err(current.failure.0.clone()),
            current => current.generation,
        };
        let connected = (self.connect)().await;
        let mut current = self.current.lock();
        match &connected {
            // The settings changed during the handshake, so do not reuse this connection.
            Ok(_) if current.generation != generation => {}
            Ok(client) => current.client = Some(client.clone()),
            Err(error) => current.failure = (error.clone(), failures + 1),
        }
        connected
    }

    async fn send(&self, mut request: Request<Body>) -> Result<Response<Body>, Status> {
        let mut uri = self.origin.clone().into_parts();
        uri.path_and_query = request.uri().path_and_query().cloned();
        *request.uri_mut() =
            Uri::from_parts(uri).map_err(|error| Status::internal(error.to_string()))?;
        let client = match self.connected().await {
            Some(client) => client,
            None => Box::pin(self.reconnect())
                .await
                .map_err(Status::unavailable)?,
        };
        client.send(request).await
    }
}

impl Service<Request<Body>> for RenewableChannel {
    type Response = Response<Body>;
    type Error = Status;
    type Future = Responding;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let Self {
            transport,
            observer,
        } = self.clone();
        async move {
            let Some(observer) = observer else {
                return transport.send(request).await;
            };
            let node = request.headers().get(NODE_KEY);
            let node = node.and_then(|node| node.to_str().ok()?.parse().ok().map(NodeId));
            let response = transport.send(request.map(|body| observer.sent(node, body)));
            Ok(response.await?.map(|body| observer.received(node, body)))
        }
        .boxed()
    }
}
