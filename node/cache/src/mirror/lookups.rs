//! Lookups at upstreams. Concurrent equal lookups share one call, and misses are cached briefly.

use std::{
    hash::{BuildHasher, Hash, RandomState},
    num::NonZeroUsize,
    sync::Arc,
    time::Duration,
};

use futures::{StreamExt, future::BoxFuture, stream::FuturesOrdered};
use lru::LruCache;
use parking_lot::Mutex;
use tokio::time::Instant;
use weir_core::{memory, task::spawn};

use super::Remote;
use crate::{
    copy_error::CopyError,
    single_flight::{SingleFlight, wait_for},
    sources::{Miss, Reply},
};

/// Time for which a miss is remembered.
const MISS_LIFETIME: Duration = Duration::from_secs(10);

/// Maximum number of keys in a [`Recent`]. Each takes about 60 bytes.
const MAX_RECENT_KEYS: NonZeroUsize = NonZeroUsize::new(50_000).unwrap();

/// A lookup at one upstream. The future enforces its own timeout.
pub(super) type Lookup<V> = BoxFuture<'static, Result<Reply<V>, CopyError>>;

/// Key of a lookup: the request, and the identities of the upstreams that are queried.
type Key<K> = (K, Vec<Arc<str>>);

/// The running lookups and recent misses for one kind of entry: refs or action results.
pub(super) struct Lookups<K, V> {
    /// The lookups in progress. The value of each is `None` until it has ended.
    running: SingleFlight<Key<K>, Option<Reply<V>>>,
    misses: Arc<Recent>,
}

impl<K, V> Lookups<K, V>
where
    K: Hash + Eq + Clone + Send + 'static,
    V: Clone + Send + Sync + 'static,
{
    pub(super) fn new() -> Self {
        Self {
            running: SingleFlight::default(),
            misses: Arc::new(Recent::new()),
        }
    }

    /// Queries all upstreams concurrently, and returns the hit of the first upstream in order that
    /// has one. A failure counts as a miss. A miss is confirmed only if every upstream has just
    /// confirmed it.
    pub(super) async fn find(
        &self,
        request: K,
        remotes: Vec<Remote>,
        query_upstream: impl Fn(Remote) -> Lookup<V>,
    ) -> Reply<V> {
        let sources = remotes.iter().map(|remote| Arc::clone(&remote.source.id));
        let key = (request, sources.collect());
        if self.misses.contains(&key, MISS_LIFETIME) {
            return Err(Miss::Unconfirmed);
        }
        let (mut flight, leader) = self.running.join_or_lead(key.clone(), None);
        if let Some(leader) = leader {
            let mut lookups: FuturesOrdered<_> = remotes.into_iter().map(query_upstream).collect();
            let misses = Arc::clone(&self.misses);
            // Spawn a task, so that the lookup outlives the request that started it.
            spawn(async move {
                let mut is_certain = true;
                let mut miss = Miss::Absent;
                while let Some(outcome) = lookups.next().await {
                    match outcome {
                        Ok(Ok(hit)) => return leader.finish(Some(Ok(hit))),
                        Ok(Err(Miss::Absent)) => {}
                        Ok(Err(Miss::Unconfirmed)) => miss = Miss::Unconfirmed,
                        Err(error) => {
                            tracing::debug!(?error, "treating a failed upstream lookup as a miss");
                            miss = Miss::Unconfirmed;
                            is_certain &= matches!(error, CopyError::Permanent(_));
                        }
                    }
                }
                if is_certain {
                    misses.insert(&key);
                }
                leader.finish(Some(Err(miss)));
            });
        }
        wait_for(&mut flight, Option::clone)
            .await
            .unwrap_or(Err(Miss::Unconfirmed))
    }
}

/// Cache of the times of recent events, keyed by hash. A hash collision merely skips a lookup.
pub(super) struct Recent {
    hasher: RandomState,
    times: Mutex<LruCache<u64, Instant>>,
}

impl Recent {
    pub(super) fn new() -> Self {
        Self {
            hasher: RandomState::new(),
            times: Mutex::new(LruCache::sparse(memory::scaled_entries(MAX_RECENT_KEYS))),
        }
    }

    pub(super) fn insert(&self, key: &impl Hash) {
        let hash = self.hasher.hash_one(key);
        self.times.lock().put(hash, Instant::now());
    }

    /// `true` if the key was inserted less than `max_age` ago.
    pub(super) fn contains(&self, key: &impl Hash, max_age: Duration) -> bool {
        let hash = self.hasher.hash_one(key);
        let time = self.times.lock().peek(&hash).copied();
        time.is_some_and(|time| time.elapsed() < max_age)
    }
}
