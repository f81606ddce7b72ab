//! Completeness check: are all blobs in the closure of a ref present?
//!
//! A ref is served only if every blob of its closure is readable. One call with all digests of the
//! manifest checks that, and renews their leases. If all blobs are on a write quorum, the result is
//! cached for a part of the lease, so that popular refs cost one check. The cache is used only
//! while this node can reach its peers, because a node that is cut off may not have the blobs
//! itself. A purge of any blob invalidates the cache.
//!
//! One blob that is certainly absent makes the ref a miss, even if nodes that may hold the other
//! blobs do not respond. If no blob is certainly absent, but some cannot be read, the lease
//! decides. A leased blob still exists, so that is an error for [`refs`](super::refs) to handle. A
//! blob without a lease was probably evicted, as most blobs of old refs are, and counts as a miss.

use std::{
    num::NonZeroUsize,
    sync::Arc,
    time::{Duration, SystemTime},
};

use lru::LruCache;
use parking_lot::Mutex;
use weir_core::{
    Digest, Error as BlobError,
    blob::{BlobStore, Lease},
    clock::{system_now, unix_seconds},
    memory,
};
use weir_listener::{config::ApiConfig, listen::admission::Limits};
use weir_metadata::{
    Ref, RefKey,
    refs::{
        ClosureId,
        closure::{self, Closure, Unreadable},
        manifest::ArtifactParts,
    },
};

use super::{
    Error, closure_builder, directories,
    readable::{CheckStart, ReadCheck, Readable},
    settings::ClusterSettings,
};

/// Maximum number of cached checks. Each takes about 100 bytes, including its share of the hash
/// table.
const MAX_CACHED_CHECKS: NonZeroUsize = NonZeroUsize::new(100_000).unwrap();

/// Number of copies of a closure that are in memory during a check: the manifest, the list of
/// digests, and the requests to the owners.
pub(super) const CLOSURE_COPIES: u64 = 3;

/// Checks closures, and caches those that are complete.
pub(crate) struct CompletenessChecker {
    store: Arc<dyn BlobStore>,
    readable: ReadCheck,
    settings: ClusterSettings,
    limits: Arc<Limits>,
    max_age: Duration,
    /// The last successful check of each closure. A blocking mutex: held for single map
    /// operations, never across an await.
    cache: Mutex<LruCache<ClosureId, Check>>,
}

/// The result of a check.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Completeness {
    Complete {
        leased_until: SystemTime,
    },
    /// This blob of the closure is certainly absent.
    Missing(Digest),
    /// Too few nodes respond, and no lease proves that the blobs still exist.
    Unknown,
}

impl CompletenessChecker {
    pub(crate) fn new(
        store: Arc<dyn BlobStore>,
        readable: ReadCheck,
        settings: ClusterSettings,
        limits: Arc<Limits>,
        config: &ApiConfig,
    ) -> Self {
        Self {
            store,
            readable,
            settings,
            limits,
            max_age: config.closure_trust(),
            cache: Mutex::new(LruCache::sparse(memory::scaled_entries(MAX_CACHED_CHECKS))),
        }
    }

    /// Checks the closure of a ref. Returns an error if too few nodes respond although the blobs
    /// are probably still leased.
    pub(crate) async fn check(&self, key: &RefKey, found: &Ref) -> Result<Completeness, Error> {
        let granted = self.settings.lease_of_fetch(key, found);
        let lease = Duration::from_secs(granted.seconds.into());
        let now = CheckStart::now(&self.settings);
        if let Some(Check { started, .. }) = self.cached(found)
            && self
                .readable
                .is_still_valid(started, now, self.max_age, lease)
        {
            return Ok(Completeness::Complete {
                leased_until: system_now() + (lease - (now.at - started.at)),
            });
        }
        let manifest_bytes = found.value.manifest.map_or(0, |digest| digest.size);
        let share = self.limits.responses.for_the_node();
        let _permit = share.acquire(manifest_bytes * CLOSURE_COPIES).await?;
        let leased_until = system_now() + lease;
        match self.check_blobs(found, granted).await {
            Ok(Readable::Missing(absent)) => {
                tracing::debug!(revision = found.revision, %absent, "ref is incomplete");
                self.cache.lock().pop(&found.closure_id());
                Ok(Completeness::Missing(absent))
            }
            Err(error)
                if closure_builder::is_indeterminate(&error)
                    && !self.may_be_leased(found, lease) =>
            {
                tracing::debug!(revision = found.revision, %error, "ref may be incomplete");
                Ok(Completeness::Unknown)
            }
            Err(error) => Err(error.into()),
            Ok(Readable::Degraded) => {
                self.cache.lock().pop(&found.closure_id());
                Ok(Completeness::Complete { leased_until })
            }
            Ok(Readable::Replicated) => {
                let check = Check {
                    started: now,
                    parts: found.parts(),
                };
                self.cache.lock().put(found.closure_id(), check);
                Ok(Completeness::Complete { leased_until })
            }
        }
    }

    /// Checks the blobs of a closure, and renews their leases.
    async fn check_blobs(&self, found: &Ref, lease: Lease) -> Result<Readable, BlobError> {
        let (closure, indeterminate) = match read_closure(&*self.store, found).await {
            Ok(Some(closure)) => (closure, None),
            Ok(None) => {
                let manifest = found.value.manifest.unwrap_or(found.value.digest);
                return Ok(Readable::Missing(manifest));
            }
            // The manifest cannot be read now, but the target can be checked.
            Err(error) if closure_builder::is_indeterminate(&error) => {
                (vec![found.value.digest], Some(error))
            }
            Err(error) => return Err(error),
        };
        match self.readable.check(&closure, lease).await? {
            missing @ Readable::Missing(_) => Ok(missing),
            readable => indeterminate.map_or(Ok(readable), Err),
        }
    }

    /// Returns `true` if the closure may still be leased, by the push of the ref or by the last
    /// fetch through this node. Fetches through other nodes are not known here, and clocks may
    /// differ, so this decides only the error code of an inconclusive check.
    fn may_be_leased(&self, found: &Ref, lease: Duration) -> bool {
        let fetched = self.cached(found);
        push_may_lease(found.value.pushed_at, system_now(), lease)
            || fetched.is_some_and(|check| check.started.at.elapsed() < lease)
    }

    /// Returns the cached check of a ref's closure, if it covered all parts of the ref. The keys of
    /// one push have the same revision, but may cover different parts.
    fn cached(&self, found: &Ref) -> Option<Check> {
        // A lookup does not change the eviction order: the oldest check is the first to expire
        // anyway.
        let check = *self.cache.lock().peek(&found.closure_id())?;
        check.parts.contains(found.parts()).then_some(check)
    }
}

/// Returns the target, the manifest, and the manifest's digests for the parts that the ref still
/// covers. Returns `None` if the manifest is absent or corrupt.
pub(super) async fn read_closure(
    store: &dyn BlobStore,
    found: &Ref,
) -> Result<Option<Vec<Digest>>, BlobError> {
    let decode = |bytes: Option<&[u8]>| closure::of_ref(found, bytes, found.parts());
    decode_manifest(store, found.value.manifest, decode).await
}

/// Reads a manifest, and decodes a closure from it; `None` if it is absent or corrupt.
pub(super) async fn decode_manifest(
    store: &dyn BlobStore,
    manifest: Option<Digest>,
    decode: impl FnOnce(Option<&[u8]>) -> Result<Closure, Unreadable>,
) -> Result<Option<Vec<Digest>>, BlobError> {
    let bytes = match manifest {
        Some(manifest) => match directories::read_whole(store, manifest).await {
            Err(BlobError::Corrupt(_)) => None,
            read => read?,
        },
        None => None,
    };
    let decoded = decode(bytes.as_deref());
    if let Err(Unreadable::Corrupt { manifest, cause }) = &decoded {
        tracing::error!(error = %cause, digest = %manifest, "a manifest cannot be decoded");
    }
    Ok(decoded.ok().map(closure::digests))
}

/// Returns `true` if the lease that a push granted may still be valid. The push may have been up to
/// a second later than `pushed_at`, which was rounded down to Unix seconds.
fn push_may_lease(pushed_at: u64, now: SystemTime, lease: Duration) -> bool {
    unix_seconds(now).saturating_sub(pushed_at) <= lease.as_secs()
}

/// A check that found a closure complete.
#[derive(Clone, Copy)]
struct Check {
    started: CheckStart,
    parts: ArtifactParts,
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn a_push_leases_until_its_last_moment() {
        let lease = Duration::from_secs(60);
        let pushed = UNIX_EPOCH + Duration::from_millis(11_900);
        let pushed_at = unix_seconds(pushed);
        let may_lease = |after| push_may_lease(pushed_at, pushed + after, lease);
        assert!(may_lease(Duration::ZERO));
        assert!(may_lease(lease - Duration::from_millis(1)));
        assert!(!may_lease(lease + Duration::from_secs(1)));
    }
}
