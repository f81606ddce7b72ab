//! Cache of action results whose outputs were recently found, so that a popular result costs one
//! check.
//!
//! An entry is valid under the same rule as in [`completeness`](super::completeness), with two more
//! conditions, because Bazel fails a build if it gets the same hit again after it could not read an
//! output. An entry is valid for at most a minute, and the cache is used only if blobs have several
//! copies, so that the loss of one copy cannot make an entry wrong.

use std::{num::NonZeroUsize, time::Duration};

use lru::LruCache;
use parking_lot::Mutex;
use weir_core::{Digest, Keyspace, memory};
use weir_listener::config::ApiConfig;

use super::{
    readable::{CheckStart, ReadCheck},
    settings::ClusterSettings,
};

/// Maximum number of cached checks. Each takes about 200 bytes.
const MAX_CACHED_CHECKS: NonZeroUsize = NonZeroUsize::new(50_000).unwrap();

const MAX_AGE: Duration = Duration::from_secs(60);

/// The digest of a result, and that of the manifest of its directories.
type Key = (Digest, Option<Digest>);

/// Cache of successful output checks. See the [module](self).
pub(super) struct CheckedResults {
    readable: ReadCheck,
    settings: ClusterSettings,
    max_age: Duration,
    /// The start of each successful check, oldest first. The mutex is held only for map operations.
    checks: Mutex<LruCache<Key, CheckStart>>,
}

/// The check of one result, which may be cached.
pub(super) struct Check<'a> {
    cache: &'a CheckedResults,
    key: Key,
    started: CheckStart,
}

impl CheckedResults {
    pub(super) fn new(readable: ReadCheck, settings: ClusterSettings, config: &ApiConfig) -> Self {
        Self {
            readable,
            settings,
            max_age: config.closure_trust().min(MAX_AGE),
            checks: Mutex::new(LruCache::sparse(memory::scaled_entries(MAX_CACHED_CHECKS))),
        }
    }

    /// Begins the check of a result. Returns `None` if the current settings do not allow caching.
    pub(super) fn begin(
        &self,
        result: &[u8],
        space: Keyspace,
        manifest: Option<Digest>,
    ) -> Option<Check<'_>> {
        let is_cached = !self.max_age.is_zero() && self.settings.has_redundant_writes();
        is_cached.then(|| Check {
            cache: self,
            key: (Digest::of(result).within(space), manifest),
            started: CheckStart::now(&self.settings),
        })
    }
}

impl Check<'_> {
    /// Returns `true` if an earlier check of the same result is still valid.
    pub(super) fn is_redundant(&self) -> bool {
        let cache = self.cache;
        let earlier = cache.checks.lock().peek(&self.key).copied();
        let lease = Duration::from_secs(cache.settings.lease().seconds.into());
        earlier.is_some_and(|earlier| {
            cache
                .readable
                .is_still_valid(earlier, self.started, cache.max_age, lease)
        })
    }

    /// Records that all outputs are on a write quorum, and removes expired checks from the cache.
    pub(super) fn succeed(self) {
        let mut checks = self.cache.checks.lock();
        let is_expired = |started: &CheckStart| self.started.at - started.at >= self.cache.max_age;
        while checks
            .peek_lru()
            .is_some_and(|(_, started)| is_expired(started))
        {
            checks.pop_lru();
        }
        checks.put(self.key, self.started);
    }
}
