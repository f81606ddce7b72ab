//! Checks of stored files against the checksums of requests, with a cache of the outcomes.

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

/// Most outcomes, at about 250 bytes each.
const OUTCOMES: NonZeroUsize = NonZeroUsize::new(20_000).unwrap();

/// Most files that are read at once, on a large node. Each takes up to 1 MiB of buffers.
const READS: usize = 32;

pub(crate) struct CheckedAssets {
    /// By the file and a fingerprint of the checksums. A blocking mutex: held for map operations.
    outcomes: Mutex<LruCache<(Digest, [u8; 32]), bool>>,
    reads: Semaphore,
}

impl CheckedAssets {
    pub(crate) fn new() -> Self {
        Self {
            outcomes: Mutex::new(LruCache::sparse(memory::scaled_entries(OUTCOMES))),
            reads: Semaphore::new(memory::scaled(READS).max(4)),
        }
    }

    /// `true` if the file matches one of the checksums. It is read unless its digest tells.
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
        let known = || self.outcomes.lock().get(&key).copied();
        if let Some(outcome) = known() {
            return Ok(outcome);
        }
        let _turn = self.reads.acquire().await;
        if let Some(outcome) = known() {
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
