//! Loads the table of a pack from the first place that has it: memory, the cluster, or the bucket.
//!
//! In the cluster, a table is an ordinary blob that may be evicted. Storing it there saves each
//! node one request to the bucket per pack at every start.

use std::sync::Arc;

use parking_lot::Mutex;
use weir_core::{
    blob::{ClusterBlobs, Lease, Verified, put_blob},
    sized_lru::SizedLru,
};

use super::{
    bucket::{Bucket, BucketError},
    objects::{self, blocking},
    pack::{PackFile, Table},
};

/// Loads and caches pack tables. See the [module](self).
pub(super) struct Tables {
    blobs: Arc<dyn ClusterBlobs>,
    limit_bytes: u64,
    /// Parsed tables, weighted by their size in memory. The mutex is never held across an await.
    cache: Mutex<SizedLru<PackFile, Arc<Table>>>,
}

/// Estimates the memory of a parsed table, which is about one and a half times its stored size.
fn memory_bytes(file: &PackFile) -> u64 {
    file.table.size * 3 / 2
}

impl Tables {
    pub(super) fn new(blobs: Arc<dyn ClusterBlobs>, limit_bytes: u64) -> Self {
        Self {
            blobs,
            limit_bytes,
            cache: Mutex::default(),
        }
    }

    /// Returns the table of a pack, or `None` if the pack is damaged or was deleted since it was
    /// listed.
    pub(super) async fn get(
        &self,
        bucket: &Bucket,
        file: PackFile,
    ) -> Result<Option<Arc<Table>>, BucketError> {
        if let Some(table) = self.cache.lock().get(&file) {
            return Ok(Some(Arc::clone(table)));
        }
        let bytes = match self.blobs.peek_whole(file.table).await {
            Ok(bytes) => bytes,
            Err(_) => match objects::read_table(bucket, &file).await {
                Ok(bytes) => {
                    if let Ok(table) = Verified::check(file.table, bytes.clone()) {
                        self.share(table).await;
                    }
                    bytes
                }
                Err(BucketError::NotFound(_)) => return Ok(None),
                Err(error) => return Err(error),
            },
        };
        match blocking(move || Table::parse(&file, &bytes)).await? {
            Ok(table) => Ok(Some(self.insert(file, table))),
            Err(damage) => {
                tracing::warn!(pack = file.name(), %damage, "a pack of the archive is damaged");
                Ok(None)
            }
        }
    }

    /// Counts as a use of the tables in the cluster. Otherwise they would be evicted and read from
    /// the bucket again each time that the cache turns over.
    pub(super) async fn touch(&self, packs: &[PackFile]) {
        let tables: Vec<_> = packs.iter().map(|file| file.table).collect();
        if let Err(error) = self.blobs.find_missing(&tables, Lease::of(0)).await {
            tracing::debug!(%error, "cannot renew the tables of the packs in the cluster");
        }
    }

    /// Stores a table in the cluster. A failure is only logged.
    pub(super) async fn share(&self, table: Verified) {
        if let Err(error) = put_blob(&*self.blobs, table).await {
            tracing::debug!(%error, "the table of a pack is not cached in the cluster");
        }
    }

    pub(super) fn insert(&self, file: PackFile, table: Table) -> Arc<Table> {
        let table = Arc::new(table);
        let mut cache = self.cache.lock();
        cache.insert(file, Arc::clone(&table), memory_bytes(&file));
        cache.shrink_to(self.limit_bytes);
        table
    }
}
