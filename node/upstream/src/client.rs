//! A node's state for one upstream, which all requests share.

use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::Semaphore;
use weir_core::memory;
use weir_metadata::upstreams::Upstream;

use super::{
    blob_stream, features::Announced, link::Link, rate::RateLimit, rejections::RejectedLookups,
    transport::MAX_STREAMS, withdrawals::LastWithdrawal,
};

/// Maximum number of concurrent transfers for background copies, on a large node. This leaves most
/// of the memory and streams to clients.
const BACKGROUND_TRANSFERS: usize = 4;

/// Maximum number of concurrent fetches that wait for the upstream to download a file. Further
/// fetches are ordinary lookups.
const DOWNLOADS: usize = 64;

pub struct Client {
    pub name: String,
    pub config: Upstream,
    pub counts: Arc<Counts>,
    /// The link for lookups. It is separate from `storage` even for the same URL, so that lookups
    /// do not queue behind blobs.
    pub(super) index: Arc<Link>,
    pub(super) storage: Arc<Link>,
    /// The link to the action cache of a separate storage server, which is where Buildbarn has it.
    storage_index: Option<Arc<Link>>,
    pub(super) rate: RateLimit,
    pub(super) background_transfers: Arc<Semaphore>,
    pub(super) downloads: Semaphore,
    pub(super) streams: Arc<Semaphore>,
    /// The memory budget for the decoders of compressed streams, with one permit per MiB.
    pub(super) decoder_mib: Arc<Semaphore>,
    /// The upstream's capabilities, or `None` until they have been queried. The blocking mutex is
    /// held only to copy the value.
    pub(super) features: Mutex<Option<Announced>>,
    pub(super) rejected_lookups: RejectedLookups,
    /// An async mutex, held while the upstream is queried.
    pub(super) last_withdrawal: tokio::sync::Mutex<LastWithdrawal>,
}

/// The request counters of one upstream since the node started.
#[derive(Default)]
pub struct Counts {
    /// The number of ref and action result lookups that were hits.
    pub hits: Counter,
    pub misses: Counter,
    /// The number of failed requests of any kind, including those that an open breaker rejected.
    pub failures: Counter,
    /// The number of calls that read blobs. `bytes` counts the bytes that they received, whether
    /// compressed or not.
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
            last_withdrawal: Default::default(),
            streams: Arc::new(Semaphore::new(MAX_STREAMS)),
            decoder_mib: Arc::new(Semaphore::new(blob_stream::decoder_mib())),
            features: Mutex::default(),
            rejected_lookups: RejectedLookups::default(),
        })
    }

    /// Returns the links to the servers that may have an action cache, in order of preference.
    pub(super) fn action_caches(&self) -> impl Iterator<Item = &Link> {
        [&*self.index]
            .into_iter()
            .chain(self.storage_index.as_deref())
    }

    fn links(&self) -> impl Iterator<Item = &Link> {
        self.action_caches().chain([&*self.storage])
    }

    /// Returns the failure that opened a circuit breaker, or the problem with the credentials. It
    /// is cleared when the server responds.
    pub fn outage(&self) -> Option<String> {
        self.links().find_map(Link::fault)
    }

    /// Describes the lookups that the upstream has recently rejected, if there are any. They are no
    /// outage, because clients choose what is requested.
    pub fn rejected_lookups(&self) -> Option<String> {
        self.rejected_lookups.describe()
    }

    /// Returns the reason why requests currently fail without being sent, if they do.
    pub fn rejection(&self) -> Option<String> {
        self.links().find_map(Link::rejection)
    }
}
