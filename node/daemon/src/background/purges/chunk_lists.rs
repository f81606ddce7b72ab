//! Fetches the list of chunks that a purge erases, and keeps it available to other nodes.

use std::{collections::BTreeSet, io, path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::time::sleep;
use weir_core::{
    Digest, Error,
    blob::{BlobStore, ClusterBlobs, Verified, put_blob},
    disk::{Disk, read_exact_at, replace_file},
    task::spawn_blocking,
};
use weir_metadata::ChunkErasure;
use weir_replication::{chunking::purge::erasure_list, gateway::Replicated};

/// Name of the file with this node's copy of the list that is being erased. Without it, repair
/// could restore erased chunks after a restart, from a node that has not erased them yet.
const ERASING: &str = "chunks";

/// Name of the file with this node's copy of the list of all purged chunks, so that the list
/// survives on any single volume.
const ALL: &str = "all-chunks";

/// Pause before a list that could not be read is requested again.
const FETCH_RETRY: Duration = Duration::from_secs(2);

/// A chunk erasure, with the hashes of its chunks.
pub(super) struct ErasedChunks {
    pub(super) erasure: ChunkErasure,
    pub(super) hashes: Arc<BTreeSet<[u8; 32]>>,
}

/// Access to the lists of purged chunks, which are stored both as blobs in the cluster and as files
/// on this node.
#[derive(Clone)]
pub(crate) struct ChunkLists {
    pub blobs: Replicated,
    pub directory: Arc<dyn Disk>,
    /// Digest of the list that is saved in [`ALL`]. The blocking mutex is never held across an
    /// await.
    pub saved_all: Arc<parking_lot::Mutex<Option<Digest>>>,
}

impl ChunkLists {
    /// Loads the chunks of an erasure from this node's file, if it has fetched them before. This
    /// call blocks.
    pub(super) fn saved(&self, erasure: ChunkErasure) -> Option<ErasedChunks> {
        let list = self.read_file(ERASING, erasure.list)?;
        let hashes = Arc::new(erasure_list::decode(list.bytes()));
        Some(ErasedChunks { erasure, hashes })
    }

    /// Reads the chunks of an erasure from the cluster, retrying until it succeeds.
    pub(super) async fn fetch(&self, erasure: ChunkErasure) -> ErasedChunks {
        let mut attempts = 0_u64;
        let list = loop {
            attempts += 1;
            match self.blobs.peek_whole(erasure.list).await {
                Ok(list) => break list,
                Err(error) if attempts.is_power_of_two() => {
                    tracing::warn!(%error, attempts, "cannot read the list of purged chunks; will retry");
                }
                Err(_) => {}
            }
            sleep(FETCH_RETRY).await;
        };
        // A full or read-only volume must not keep the purge from taking effect.
        if let Err(error) = self.write_file(ERASING, list.clone()).await {
            tracing::warn!(%error, "cannot save the list of purged chunks");
        }
        let hashes = Arc::new(erasure_list::decode(&list));
        ErasedChunks { erasure, hashes }
    }

    /// Keeps two lists available in the cluster: that of an unfinished erasure, and that of all
    /// purged chunks.
    pub(super) async fn renew(
        &self,
        erasing: Option<Digest>,
        all: Option<Digest>,
    ) -> Result<(), Error> {
        if let Some(list) = erasing {
            self.renew_one(ERASING, list).await?;
        }
        let Some(list) = all else { return Ok(()) };
        self.renew_one(ALL, list).await?;
        if self.saved_all.lock().replace(list) != Some(list) {
            let saving = async {
                let bytes = self.blobs.peek_whole(list).await?;
                let written = self.write_file(ALL, bytes).await;
                written.map_err(|error| Error::Internal(error.to_string()))
            };
            saving
                .await
                .inspect_err(|_| *self.saved_all.lock() = None)?;
        }
        Ok(())
    }

    /// Renews the lease of a list, or uploads this node's copy if the cluster has lost it.
    async fn renew_one(&self, file: &'static str, list: Digest) -> Result<(), Error> {
        if self
            .blobs
            .find_missing(&[list], erasure_list::LEASE)
            .await?
            .is_empty()
        {
            return Ok(());
        }
        let this = self.clone();
        let saved = spawn_blocking(move || this.read_file(file, list)).await;
        let saved = saved.ok().flatten().ok_or(Error::NotFound(list))?;
        put_blob(&self.blobs, saved).await.map(drop)
    }

    fn read_file(&self, name: &str, list: Digest) -> Option<Verified> {
        let file = self.directory.open(Path::new(name)).ok()?;
        let bytes = read_exact_at(&*file, list.size as usize, 0).ok()?;
        Verified::check(list, bytes.into()).ok()
    }

    async fn write_file(&self, name: &'static str, list: Bytes) -> io::Result<()> {
        let directory = Arc::clone(&self.directory);
        let writing = spawn_blocking(move || replace_file(&*directory, Path::new(name), &list));
        writing.await.map_err(io::Error::other)?
    }
}
