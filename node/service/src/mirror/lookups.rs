//! Lookups at upstreams. Equal ones share a call, and misses are remembered briefly.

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

/// Most keys in a [`Recent`], at about 60 bytes each.
const RECENT_KEYS: NonZeroUsize = NonZeroUsize::new(50_000).unwrap();

/// The lookup at one upstream. It limits its own time.
pub(super) type Lookup<V> = BoxFuture<'static, Result<Reply<V>, CopyError>>;

/// A request, and the identities of the sources that are asked.
type Key<K> = (K, Vec<Arc<str>>);

/// The lookups of one kind of record.
pub(super) struct Lookups<K, V> {
    /// The value is `None` until the lookup has ended.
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

    /// Asks all upstreams at once, and returns the hit of the first in order. A failure is a miss.
    /// The absence is confirmed only if every upstream has just confirmed it.
    pub(super) async fn find(
        &self,
        request: K,
        remotes: Vec<Remote>,
        ask: impl Fn(Remote) -> Lookup<V>,
    ) -> Reply<V> {
        let sources = remotes.iter().map(|it| Arc::clone(&it.source.id));
        let key = (request, sources.collect());
        if self.misses.contains(&key, MISS_LIFETIME) {
            return Err(Miss::Unconfirmed);
        }
        let (mut flight, leader) = self.running.join_or_lead(key.clone(), None);
        if let Some(leader) = leader {
            let mut lookups: FuturesOrdered<_> = remotes.into_iter().map(ask).collect();
            let misses = Arc::clone(&self.misses);
            // A task, so that it outlives the request that happened to come first.
            spawn(async move {
                let (mut is_certain, mut miss) = (true, Miss::Absent);
                while let Some(outcome) = lookups.next().await {
                    match outcome {
                        Ok(Ok(hit)) => return leader.finish(Some(Ok(hit))),
                        Ok(Err(Miss::Absent)) => {}
                        Ok(Err(Miss::Unconfirmed)) => miss = Miss::Unconfirmed,
                        Err(error) => {
                            tracing::debug!(?error, "a lookup at an upstream counts as a miss");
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

/// The times of recent events, by the hashes of their keys. A collision only skips a lookup.
pub(super) struct Recent {
    hasher: RandomState,
    times: Mutex<LruCache<u64, Instant>>,
}

impl Recent {
    pub(super) fn new() -> Self {
        Self {
            hasher: RandomState::new(),
            times: Mutex::new(LruCache::sparse(memory::scaled_entries(RECENT_KEYS))),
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
