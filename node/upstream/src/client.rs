//! A node's state for one upstream, which all requests share.

use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::Semaphore;
use weir_core::memory;
use weir_state::upstreams::Upstream;

use super::{blob_stream, features::Features, link::Link, rate::RateLimit, transport::MAX_STREAMS};

/// Transfers of background copies that run at once, on a large node. They leave most of the memory
/// and of the streams to clients.
const BACKGROUND_TRANSFERS: usize = 4;

/// Most fetches that wait for a download by the upstream. Further ones are ordinary lookups.
const DOWNLOADS: usize = 64;

pub struct Client {
    pub name: String,
    pub config: Upstream,
    pub counts: Arc<Counts>,
    /// Separate even for one URL, so that lookups do not queue behind blobs.
    pub(super) index: Link,
    pub(super) storage: Link,
    /// For the action cache of a separate storage server, where Buildbarn has it.
    storage_index: Option<Link>,
    pub(super) rate: RateLimit,
    pub(super) background_transfers: Arc<Semaphore>,
    pub(super) downloads: Semaphore,
    pub(super) streams: Arc<Semaphore>,
    /// One permit for each MiB that the decoders of compressed streams may take.
    pub(super) decoder_mib: Arc<Semaphore>,
    /// None until the upstream has been asked. A blocking mutex: held to copy the value.
    pub(super) features: Mutex<Option<Features>>,
}

/// Counts since the start of the node.
#[derive(Default)]
pub struct Counts {
    /// Lookups of refs and action results.
    pub hits: Counter,
    pub misses: Counter,
    /// Requests of any kind, including those that an open breaker rejected.
    pub failures: Counter,
    /// Calls that read blobs, and the bytes that they returned, compressed or not.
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
            storage_index: (*storage_url != config.url)
                .then(|| Link::new(name, storage_url, config)),
            rate: RateLimit::new(config.bytes_per_second),
            background_transfers: Arc::new(Semaphore::new(
                memory::scaled(BACKGROUND_TRANSFERS).max(2),
            )),
            downloads: Semaphore::new(DOWNLOADS),
            streams: Arc::new(Semaphore::new(MAX_STREAMS)),
            decoder_mib: Arc::new(Semaphore::new(blob_stream::decoder_mib())),
            features: Mutex::default(),
        })
    }

    /// The links to the servers that may have an action cache, in order.
    pub(super) fn action_caches(&self) -> impl Iterator<Item = &Link> {
        [&self.index].into_iter().chain(&self.storage_index)
    }

    fn links(&self) -> impl Iterator<Item = &Link> {
        self.action_caches().chain([&self.storage])
    }

    /// The failure that opened a breaker, or the fault of the credentials, until a request succeeds.
    pub fn outage(&self) -> Option<String> {
        self.links().find_map(Link::fault)
    }

    /// The reason why requests fail at once right now, if they do.
    pub fn rejection(&self) -> Option<String> {
        self.links().find_map(Link::rejection)
    }
}
