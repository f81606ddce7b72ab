//! A node's state for one upstream, which all requests share.

use std::sync::{Arc, atomic::AtomicU64};

use prometheus_client::metrics::counter::Counter;
use tokio::sync::Semaphore;
use weir_state::upstreams::Upstream;

use super::{link::Link, rate::RateLimit, transport::MAX_STREAMS};

pub struct Client {
    pub name: String,
    pub config: Upstream,
    pub counts: Arc<Counts>,
    /// Separate even for one URL, so that lookups do not queue behind blobs.
    pub(super) index: Link,
    pub(super) storage: Link,
    pub(super) rate: RateLimit,
    pub(super) streams: Arc<Semaphore>,
    /// The size limit of a batch; 0 until the upstream has been asked.
    pub(super) batch_bytes: AtomicU64,
}

/// Counts since the start of the node.
#[derive(Default)]
pub struct Counts {
    /// Lookups of refs and action results.
    pub hits: Counter,
    pub misses: Counter,
    /// Requests of any kind, including those that an open breaker rejected.
    pub failures: Counter,
    /// Calls that read blobs, and the bytes that they returned.
    pub blob_requests: Counter,
    pub bytes: Counter,
}

impl Client {
    pub(super) fn new(name: &str, config: &Upstream, counts: Arc<Counts>) -> Arc<Self> {
        let storage_url = config.storage_url.as_ref().unwrap_or(&config.url);
        Arc::new(Self {
            name: name.into(),
            config: config.clone(),
            counts,
            index: Link::new(name, &config.url, config),
            storage: Link::new(name, storage_url, config),
            rate: RateLimit::new(config.bytes_per_second),
            streams: Arc::new(Semaphore::new(MAX_STREAMS)),
            batch_bytes: AtomicU64::new(0),
        })
    }

    /// The failure that opened a breaker, until a request succeeds again.
    pub fn outage(&self) -> Option<String> {
        self.index.outage().or_else(|| self.storage.outage())
    }

    /// The reason why requests fail at once right now, if they do.
    pub fn rejection(&self) -> Option<String> {
        self.index.rejection().or_else(|| self.storage.rejection())
    }
}
