//! Cache of directory tree sizes. Entries never become stale, because a digest always identifies
//! the same tree.

use std::{num::NonZeroUsize, sync::Arc};

use lru::LruCache;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use weir_core::{Digest, memory, task::spawn};
use weir_reapi::inspect::{
    Error, Source,
    totals::{Totals, count},
};

use super::Instance;

/// Number of directories whose sizes are cached. The full cache takes 7 MB.
const CACHED_DIRECTORIES: NonZeroUsize = NonZeroUsize::new(50_000).unwrap();

/// Maximum number of size computations that are queued or running. They run one at a time.
const MAX_QUEUED_COUNTS: usize = 16;

pub(super) struct TreeSizes {
    cache: Mutex<LruCache<Digest, Totals>>,
    queue: Arc<Semaphore>,
    running: Semaphore,
}

impl Default for TreeSizes {
    fn default() -> Self {
        Self {
            cache: Mutex::new(LruCache::sparse(memory::scaled_entries(CACHED_DIRECTORIES))),
            queue: Arc::new(Semaphore::new(MAX_QUEUED_COUNTS)),
            running: Semaphore::new(1),
        }
    }
}

impl TreeSizes {
    fn cached(&self, roots: &[Digest]) -> Option<Vec<Totals>> {
        let mut cache = self.cache.lock();
        roots.iter().map(|root| cache.get(root).copied()).collect()
    }

    async fn count(&self, source: &dyn Source, roots: &[Digest]) -> Result<Vec<Totals>, Error> {
        let _permit = self.running.acquire().await;
        if let Some(totals) = self.cached(roots) {
            return Ok(totals);
        }
        let all = count(source, roots).await?;
        let mut cache = self.cache.lock();
        // Insert the roots last, so that they are evicted last.
        for directory in all.keys().chain(roots) {
            cache.put(*directory, all[directory]);
        }
        Ok(roots.iter().map(|root| all[root]).collect())
    }
}

impl Instance {
    /// Returns the totals of the trees at `roots`, read from a source of this instance. The
    /// computation continues if the caller stops waiting, so that the next call finds the result in
    /// the cache.
    pub(crate) async fn totals(
        &self,
        source: Arc<dyn Source>,
        roots: &[Digest],
    ) -> Result<Vec<Totals>, Error> {
        let own = |root: &Digest| root.within(self.space.hashed_by(root.space.function));
        let browser = Arc::clone(&self.browser);
        let roots = Vec::from_iter(roots.iter().map(own));
        if let Some(totals) = browser.sizes.cached(&roots) {
            return Ok(totals);
        }
        let busy = || {
            Error::Unavailable(
                "this node is busy computing the sizes of other trees; try again".into(),
            )
        };
        let queue_permit = Arc::clone(&browser.sizes.queue).try_acquire_owned();
        let queue_permit = queue_permit.map_err(|_| busy())?;
        let counting = spawn(async move {
            let _queue_permit = queue_permit;
            browser.sizes.count(&*source, &roots).await
        });
        counting.await.map_err(|_| busy())?
    }
}
