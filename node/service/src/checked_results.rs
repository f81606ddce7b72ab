//! Action results whose outputs were found a moment ago, so that a popular one costs one check.
//!
//! The rule is that of [`completeness`](super::completeness), with two more conditions, because
//! Bazel fails a build if it gets the same hit again after it could not read an output. A check
//! holds for a minute at most, and only where blobs have several copies: no single loss can make it
//! wrong.

use std::{num::NonZeroUsize, time::Duration};

use lru::LruCache;
use parking_lot::Mutex;
use weir_core::{Digest, Keyspace, memory};
use weir_server::config::ApiConfig;

use super::{
    readable::{CheckStart, ReadCheck},
    settings::ClusterSettings,
};

/// Limit of cached checks. Each takes about 200 bytes.
const CACHED_CHECKS: NonZeroUsize = NonZeroUsize::new(50_000).unwrap();

const LONGEST_TRUST: Duration = Duration::from_secs(60);

/// The digest of a result, and that of the manifest of its directories.
type Key = (Digest, Option<Digest>);

/// See the [module](self).
pub(super) struct CheckedResults {
    readable: ReadCheck,
    settings: ClusterSettings,
    trust: Duration,
    /// The start of each check and the latest purge at that time, oldest first. A blocking mutex:
    /// held for map operations only.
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
            trust: config.closure_trust().min(LONGEST_TRUST),
            checks: Mutex::new(LruCache::sparse(memory::scaled_entries(CACHED_CHECKS))),
        }
    }

    /// Begins the check of a result; none if checks are not cached now.
    pub(super) fn begin(
        &self,
        result: &[u8],
        space: Keyspace,
        manifest: Option<Digest>,
    ) -> Option<Check<'_>> {
        let is_cached = !self.trust.is_zero() && self.settings.has_redundant_writes();
        is_cached.then(|| Check {
            cache: self,
            key: (Digest::of(result).within(space), manifest),
            started: CheckStart::now(&self.settings),
        })
    }
}

impl Check<'_> {
    /// `true` if an earlier check still holds.
    pub(super) fn is_redundant(&self) -> bool {
        let cache = self.cache;
        let earlier = cache.checks.lock().peek(&self.key).copied();
        let lease = Duration::from_secs(cache.settings.lease().seconds.into());
        earlier.is_some_and(|earlier| {
            cache
                .readable
                .is_still_valid(earlier, self.started, cache.trust, lease)
        })
    }

    /// Records that all outputs are on a write quorum, and forgets expired checks.
    pub(super) fn succeed(self) {
        let mut checks = self.cache.checks.lock();
        let is_expired = |started: &CheckStart| self.started.at - started.at >= self.cache.trust;
        while checks
            .peek_lru()
            .is_some_and(|(_, started)| is_expired(started))
        {
            checks.pop_lru();
        }
        checks.put(self.key, self.started);
    }
}
