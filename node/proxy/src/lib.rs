//! The proxy that runs beside a client of a distant cache.
//!
//! ```text
//!  client ─► admission ─► routes ─┬─► downloads ◄─► disk
//!                                 ├─► uploads           both use the link too
//!                                 └─► link ─► server    everything else, unchanged
//! ```
//!
//! The proxy holds no truth. It changes only how the bytes of blobs cross the link:
//!
//! - every lookup is answered by the server, and a write is acknowledged only by the server;
//! - a blob from the disk is served only if it matches its digest, and if the server has confirmed
//!   within the last 30 seconds that this caller may read it;
//! - a request that the proxy does not understand, or cannot serve, is forwarded as it came, so the
//!   client gets the server's own response.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod admission;
mod budget;
mod compression;
mod disk;
mod downloads;
mod instance;
mod link;
mod messages;
mod payload;
mod routes;
mod uploads;

use std::{
    convert::Infallible,
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use futures::FutureExt;
use weir_auth::access::{Access, AccessSource};
use weir_core::blob::BlobStore;
use weir_listener::listen::{Listener, PortSettings, RunningServer, local_user::Stranger};

pub use self::link::{Opened, Server};
use self::{
    budget::{Budget, Permit},
    disk::Disk,
    downloads::Downloads,
    instance::Instances,
    link::Link,
    payload::MAX_BUFFERED_BYTES,
};

/// Memory for the requests that are buffered. A call takes its share of this before it waits for
/// one of the other budgets, so calls cannot deadlock.
const REQUEST_BYTES: u32 = 128 << 20;

/// Memory for the blobs that are on their way to a client or from it. Large ones have a budget of
/// their own, because they hold it for minutes.
const SMALL_TRANSFER_BYTES: u32 = 64 << 20;
const LARGE_TRANSFER_BYTES: u32 = 192 << 20;

/// The memory that the transfer of a large blob takes.
const STREAM_BYTES: u64 = 24 << 20;

/// Time in which the calls in progress may finish when the proxy stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// The machine on which a proxy runs.
pub trait Host: Send + Sync + 'static {
    /// Returns the store for blobs, or `None` while there is no usable one.
    fn store(&self) -> Option<Arc<dyn BlobStore>>;

    /// Tells the user about a problem.
    fn warn(&self, text: &str);
}

/// The bytes that a proxy has carried, in both directions together.
#[derive(Clone, Copy, Debug)]
pub struct Traffic {
    /// The bodies of the clients' requests and of their responses.
    pub client_bytes: u64,
    /// Everything on the connections to the server.
    pub link_bytes: u64,
}

pub struct Proxy {
    host: Arc<dyn Host>,
    link: Arc<Link>,
    instances: Instances,
    downloads: Arc<Downloads>,
    requests: Budget,
    small_transfers: Budget,
    large_transfers: Budget,
    client_bytes: Arc<AtomicU64>,
}

impl Proxy {
    /// Creates a proxy, which connects to its server at the first request.
    pub fn new(server: Arc<dyn Server>, host: Arc<dyn Host>) -> Arc<Self> {
        let link = Link::new(server, Arc::clone(&host));
        Arc::new(Self {
            instances: Instances::new(Arc::clone(&link)),
            downloads: Downloads::new(Disk::new(Arc::clone(&host))),
            requests: Budget::new(REQUEST_BYTES),
            small_transfers: Budget::new(SMALL_TRANSFER_BYTES),
            large_transfers: Budget::new(LARGE_TRANSFER_BYTES),
            client_bytes: Arc::default(),
            link,
            host,
        })
    }

    /// Serves this user and root on a port of the loopback address, or on a free one if `port` is 0.
    pub async fn listen(
        self: &Arc<Self>,
        port: u16,
    ) -> anyhow::Result<(SocketAddr, RunningServer)> {
        let host = Arc::clone(&self.host);
        let report = move |stranger: &Stranger| {
            if !matches!(stranger, Stranger::Absent) {
                host.warn(&format!(
                    "a connection was rejected, because {stranger}; the proxy serves only its own \
                     user and root"
                ));
            }
        };
        let settings = PortSettings::client((Ipv4Addr::LOCALHOST, port).into())
            .for_own_user(Arc::new(report))
            .with_stop_limit(STOP_TIMEOUT);
        let listener = Listener::bind(settings).await?;
        let this = Arc::clone(self);
        let address = listener.address()?;
        let respond = move |request| Arc::clone(&this).respond(request).map(Ok::<_, Infallible>);
        // The server applies the access rules, so the listener needs none.
        let access = AccessSource::fixed(Access::default());
        Ok((address, listener.serve(tower::service_fn(respond), access)))
    }

    /// Returns `true` if the server says that the credentials may write to an instance.
    pub async fn may_push(&self, instance: &str) -> bool {
        let client = self.link.client(instance, Default::default());
        let announced = client
            .capabilities()
            .await
            .ok()
            .and_then(|response| response.into_inner().cache_capabilities);
        let updates =
            announced.and_then(|capabilities| capabilities.action_cache_update_capabilities);
        updates.is_some_and(|capabilities| capabilities.update_enabled)
    }

    /// Waits for the memory that the transfer of this many bytes takes.
    async fn reserve_transfer(&self, bytes: u64) -> Permit {
        if bytes <= MAX_BUFFERED_BYTES as u64 {
            self.small_transfers.take(bytes).await
        } else {
            self.large_transfers.take(bytes.min(STREAM_BYTES)).await
        }
    }

    pub fn traffic(&self) -> Traffic {
        Traffic {
            client_bytes: self.client_bytes.load(Relaxed),
            link_bytes: self.link.bytes(),
        }
    }
}
