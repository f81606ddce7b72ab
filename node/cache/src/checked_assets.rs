//! Verifies stored files against the checksums in requests, and caches the outcomes.

use std::num::NonZeroUsize;

use futures::TryStreamExt;
use lru::LruCache;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use weir_core::{
    Digest, Error,
    blob::{BlobStore, ByteRange},
    memory,
    task::spawn_blocking,
};

use crate::origin::{Checksums, Verifier};

/// Maximum number of cached outcomes. Each takes about 250 bytes.
const MAX_CACHED_OUTCOMES: NonZeroUsize = NonZeroUsize::new(20_000).unwrap();

/// Maximum number of files that are read concurrently on a large node. Each read takes up to 1 MiB
/// of buffers.
const MAX_CONCURRENT_READS: usize = 32;

pub(crate) struct CheckedAssets {
    /// Cached outcomes, keyed by the file's digest and a fingerprint of the checksums. This
    /// blocking mutex is held only for map operations.
    outcomes: Mutex<LruCache<(Digest, [u8; 32]), bool>>,
    reads: Semaphore,
}

impl CheckedAssets {
    pub(crate) fn new() -> Self {
        Self {
            outcomes: Mutex::new(LruCache::sparse(memory::scaled_entries(
                MAX_CACHED_OUTCOMES,
            ))),
            reads: Semaphore::new(memory::scaled(MAX_CONCURRENT_READS).max(4)),
        }
    }

    /// Returns `true` if the file matches one of the checksums. The file is read only if its digest
    /// is not enough to decide.
    pub(crate) async fn matches(
        &self,
        store: &dyn BlobStore,
        file: Digest,
        checksums: &Checksums,
    ) -> Result<bool, Error> {
        if let Some(outcome) = checksums.match_digest(file) {
            return Ok(outcome);
        }
        let key = (file, checksums.fingerprint());
        let cached = || self.outcomes.lock().get(&key).copied();
        if let Some(outcome) = cached() {
            return Ok(outcome);
        }
        let _permit = self.reads.acquire().await;
        if let Some(outcome) = cached() {
            return Ok(outcome);
        }
        let mut verifier = Verifier::new(checksums, file.space.function);
        if file.size > 0 {
            let mut buffers = store.get(file, ByteRange::ALL).await?;
            while let Some(buffer) = buffers.try_next().await? {
                let hashing = spawn_blocking(move || {
                    verifier.update(&buffer);
                    verifier
                });
                verifier = hashing
                    .await
                    .map_err(|error| Error::Internal(error.to_string()))?;
            }
        }
        let outcome = verifier.matches(&file.hash);
        self.outcomes.lock().put(key, outcome);
        Ok(outcome)
    }
}
