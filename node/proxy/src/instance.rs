//! What the proxy knows about the instances of its server.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use http::{HeaderMap, HeaderValue};
use parking_lot::Mutex;
use tokio::{sync::OnceCell, time::Instant};
use weir_core::{Digest, DigestFunction, Keyspace, sized_lru::SizedLru};
use weir_proto::reapi;
use weir_protocols::grpc::{arguments::digest_function, capabilities::MAY_KEY};
use weir_reapi::{client::Client, digest, transfer::Features};

use crate::link::Link;

/// The age at which the capabilities are queried again, since the server may have been upgraded.
const MAX_AGE: Duration = Duration::from_secs(600);

/// Maximum number of instances that are remembered.
const MAX_INSTANCES: u64 = 64;

/// The name of an instance, the digest function that a request names, and the caller's token.
type Key = (String, Option<DigestFunction>, Option<HeaderValue>);
type Slot = Arc<OnceCell<Arc<Instance>>>;

pub(crate) struct Instances {
    link: Arc<Link>,
    // A blocking mutex, held for map operations only.
    known: Mutex<SizedLru<Key, Slot>>,
    last_id: AtomicU64,
}

/// One instance of the server, as seen with one token and one digest function. What the server has
/// confirmed for one `Instance` says nothing about another.
pub(crate) struct Instance {
    pub(crate) id: u64,
    pub(crate) client: Client,
    pub(crate) features: Features,
    pub(crate) space: Keyspace,
    pub(crate) is_weir: bool,
    /// `true` once the server has failed a GetTree call, which it cannot announce.
    pub(crate) has_no_trees: AtomicBool,
    is_outdated: AtomicBool,
    queried_at: Instant,
}

impl Instances {
    pub(crate) fn new(link: Arc<Link>) -> Self {
        Self {
            link,
            known: Mutex::default(),
            last_id: AtomicU64::new(0),
        }
    }

    /// Returns an instance, or `None` if the server does not respond.
    pub(crate) async fn get(
        &self,
        name: &str,
        function: Option<DigestFunction>,
    ) -> Option<Arc<Instance>> {
        let slot = self.slot((name.into(), function, self.link.token()));
        let query = || async { self.query(name, function).await.ok_or(()) };
        slot.get_or_try_init(query).await.ok().cloned()
    }

    /// Like [`Self::get`], for the fields of a request. Returns `None` for other digest functions
    /// than Weir's.
    pub(crate) async fn of_request(&self, name: &str, function: i32) -> Option<Arc<Instance>> {
        self.get(name, digest_function(function).ok()?).await
    }

    fn slot(&self, key: Key) -> Slot {
        let mut known = self.known.lock();
        let is_current = |slot: &Slot| {
            let instance = slot.get();
            instance.is_none_or(|instance| {
                !instance.is_outdated.load(Relaxed) && instance.queried_at.elapsed() < MAX_AGE
            })
        };
        known
            .get(&key)
            .cloned()
            .filter(is_current)
            .unwrap_or_else(|| {
                let slot = Slot::default();
                known.insert(key, Arc::clone(&slot), 1);
                known.shrink_to(MAX_INSTANCES);
                slot
            })
    }

    async fn query(&self, name: &str, function: Option<DigestFunction>) -> Option<Arc<Instance>> {
        let mut client = self.link.client(name, HeaderMap::new());
        client.function = function;
        let (headers, announced) = match client.capabilities().await {
            Ok(response) => {
                let (headers, message, _) = response.into_parts();
                (headers, message.cache_capabilities.unwrap_or_default())
            }
            Err(status) if weir_reapi::client::is_interruption(status.code()) => return None,
            // A server without capabilities has no optional features.
            Err(_) => Default::default(),
        };
        // Only Weir has instances whose default is not SHA-256, and lists that function first.
        let is_weir = headers.contains_key(MAY_KEY);
        let first = announced.digest_functions.first().filter(|_| is_weir);
        let default = first.and_then(|number| digest_function(*number).ok()?);
        let function = function.or(default).unwrap_or(DigestFunction::Sha256);
        Some(Arc::new(Instance {
            id: self.last_id.fetch_add(1, Relaxed),
            client,
            features: Features::of(&announced),
            space: Keyspace::SHARED.hashed_by(function),
            is_weir,
            has_no_trees: AtomicBool::new(false),
            is_outdated: AtomicBool::new(false),
            queried_at: Instant::now(),
        }))
    }
}

impl Instance {
    pub(crate) fn digest(&self, wire: &reapi::Digest) -> Option<Digest> {
        digest::within(Some(wire), self.space)
    }

    /// Makes the next request query the capabilities, because the server has rejected a feature
    /// that it had announced.
    pub(crate) fn forget(&self) {
        self.is_outdated.store(true, Relaxed);
    }
}
