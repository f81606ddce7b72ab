//! Replacement of open connections after a change of their TLS settings, without a failed call.
//!
//! New calls use a new connection at once. Calls in progress keep the old one, which closes when
//! the last of them ends. Closing it right away would be simpler, but would break all copies of
//! an upload at the same moment.

use std::{
    sync::{Arc, Weak},
    task::{Context, Poll},
};

use arc_swap::ArcSwap;
use futures::{FutureExt, TryFutureExt, future::BoxFuture};
use parking_lot::Mutex;
use tonic::{
    body::Body,
    codegen::{Service, http::Request},
    transport::{Channel, Endpoint},
};

use crate::{NodeId, peer::identity::NODE_KEY};

/// Sees the bodies of all calls on a channel, to count their bytes.
pub trait BodyObserver: Send + Sync {
    /// Wraps the body of a request to a node.
    fn sent(&self, to: Option<NodeId>, body: Body) -> Body;
    /// Wraps the body of a response from a node.
    fn received(&self, from: Option<NodeId>, body: Body) -> Body;
}

/// Makes the current settings for one address.
pub(super) type Settings = Box<dyn Fn() -> Result<Endpoint, String> + Send + Sync>;

/// The open channels of a [`Dial`](super::Dial). Clones share them.
#[derive(Clone, Default)]
pub struct Renewal(Arc<Mutex<Open>>);

#[derive(Default)]
struct Open {
    /// Number of renewals so far.
    generation: u64,
    slots: Vec<Weak<Slot>>,
}

struct Slot {
    channel: ArcSwap<Channel>,
    settings: Settings,
}

/// A channel whose connection a [`Renewal`] can replace.
#[derive(Clone)]
pub struct RenewableChannel {
    slot: Arc<Slot>,
    /// The channel that was polled for the next call.
    polled: Option<Channel>,
    observer: Option<Arc<dyn BodyObserver>>,
}

impl RenewableChannel {
    #[must_use]
    pub fn observed_by(self, observer: Arc<dyn BodyObserver>) -> Self {
        let observer = Some(observer);
        Self { observer, ..self }
    }
}

impl Renewal {
    /// Gives every open channel a new connection with the current settings, which is opened by its
    /// next call. Needs a Tokio runtime.
    pub fn renew(&self) {
        let mut open = self.0.lock();
        open.generation += 1;
        for slot in open.slots.iter().filter_map(Weak::upgrade) {
            slot.renew();
        }
    }

    /// Opens a channel.
    pub(super) async fn connect(&self, settings: Settings) -> Result<RenewableChannel, String> {
        let generation = self.0.lock().generation;
        let endpoint = settings()?;
        let connected = endpoint.connect().await;
        let channel = connected.map_err(|error| super::root_cause(&error))?;
        let channel = ArcSwap::from_pointee(channel);
        let slot = Arc::new(Slot { channel, settings });
        let mut open = self.0.lock();
        if open.generation != generation {
            // The settings changed during the handshake.
            slot.renew();
        }
        if open.slots.len() == open.slots.capacity() {
            open.slots.retain(|slot| slot.strong_count() > 0);
        }
        open.slots.push(Arc::downgrade(&slot));
        Ok(RenewableChannel {
            slot,
            polled: None,
            observer: None,
        })
    }
}

impl Slot {
    fn renew(&self) {
        match (self.settings)() {
            Ok(endpoint) => self.channel.store(Arc::new(endpoint.connect_lazy())),
            Err(error) => tracing::error!(%error, "cannot renew a connection to another node"),
        }
    }
}

impl Service<Request<Body>> for RenewableChannel {
    type Response = <Channel as Service<Request<Body>>>::Response;
    type Error = <Channel as Service<Request<Body>>>::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        let current = || Channel::clone(&self.slot.channel.load());
        self.polled.get_or_insert_with(current).poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let mut channel = self.polled.take().expect("poll_ready precedes call");
        let Some(observer) = self.observer.clone() else {
            return channel.call(request).boxed();
        };
        let node = request.headers().get(NODE_KEY);
        let node = node.and_then(|node| node.to_str().ok()?.parse().ok().map(NodeId));
        let response = channel.call(request.map(|body| observer.sent(node, body)));
        let observe =
            move |response: Self::Response| response.map(|body| observer.received(node, body));
        response.map_ok(observe).boxed()
    }
}
