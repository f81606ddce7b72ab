//! Blobs as lists of chunks, for clients that transfer only the chunks that the other side does
//! not have.
//!
//! A client's list is never served. A splice reads the chunks and uploads their concatenation,
//! which verifies the whole blob and cuts it at the server's own cut points. Other cuts are recorded
//! as [parts](crate::parts), so that a purge finds them.

use std::sync::Arc;

use tracing::instrument;
use weir_auth::access::{Permission, Permit};
use weir_core::{Digest, Error as BlobError, blob::Put};
use weir_listener::{config::ApiConfig, listen::caller::Caller};
use weir_metadata::ContentHash;
use weir_replication::chunking::{Chunked, MAX_CHUNK_BYTES};

use super::{
    Error,
    blobs::{Blobs, within},
    error::explain,
};
use crate::parts::{PartLists, hashes_of};

mod concatenate;

/// Memory charged to a splice for each byte of its blob, up to the size of one batch: it holds two
/// batches, each as received and as decoded. By default this allows eight concurrent large splices.
const SPLICE_COPIES: u64 = 4;

/// Splits and splices blobs. Cheap to clone.
#[derive(Clone)]
pub struct Splitter {
    blobs: Arc<Blobs>,
    parts: PartLists,
    /// Value of the configuration key `api.chunking`.
    is_enabled: bool,
}

impl Splitter {
    pub fn new(blobs: Arc<Blobs>, parts: PartLists, config: &ApiConfig) -> Self {
        let is_enabled = config.chunking;
        Self {
            blobs,
            parts,
            is_enabled,
        }
    }

    /// `true` if this node's configuration allows chunking.
    pub fn is_available(&self) -> bool {
        self.layer().is_some()
    }

    /// Returns the chunks of a blob, each confirmed by a write quorum and leased. Returns `None` if
    /// any chunk is unconfirmed or there are more than `max_chunks`; the client then reads the
    /// whole blob.
    ///
    /// Bazel 8.7 falls back to a whole read only on a miss, so no failure of the store is returned
    /// as an error here. It also silently corrupts its output if a listed chunk turns out to be
    /// missing.
    #[instrument(level = "debug", skip_all, fields(%caller, size = blob.size))]
    pub async fn split(
        &self,
        caller: &Caller,
        blob: Digest,
        max_chunks: usize,
    ) -> Result<Option<Vec<Digest>>, Error> {
        caller.check_pull()?;
        let blob = blob.within(caller.keyspace());
        let may_fit = blob.size.div_ceil(MAX_CHUNK_BYTES) <= max_chunks as u64;
        let Some(layer) = self.layer().filter(|_| may_fit && !self.is_purged(&[blob])) else {
            return Ok(None);
        };
        let chunks = layer.split(blob, self.blobs.settings.lease()).await;
        let chunks = chunks.unwrap_or_else(|error| {
            tracing::debug!(reason = explain(&error), "the chunks are unconfirmed");
            None
        });
        Ok(chunks.filter(|chunks| chunks.len() <= max_chunks && !self.is_purged(chunks)))
    }

    /// Stores the concatenation of `chunks`, which may be any blobs, and renews their leases. On
    /// success the blob is durable, unless it is purged or an access rule discards it. Dropping the
    /// future stops the work.
    #[instrument(level = "debug", skip_all, fields(%caller, size = blob.size, chunks = chunks.len()))]
    pub async fn splice(
        &self,
        caller: &Caller,
        blob: Digest,
        chunks: &[Digest],
    ) -> Result<(), Error> {
        let permit = caller.permit(Permission::Store)?;
        self.blobs.check_size(blob)?;
        check_sum(blob, chunks)?;
        if permit == Permit::Skip || blob.is_empty_blob() {
            return Ok(());
        }
        let blob = blob.within(caller.keyspace());
        let chunks = within(caller, chunks);
        if self.is_purged(&[blob]) {
            return self.record_parts(caller, blob, &chunks).await;
        }
        let layer = self.layer().ok_or_else(|| {
            let message = "chunking is off (api.chunking); upload the whole blob";
            BlobError::Unsupported(message.into())
        })?;
        let memory = blob.size.min(concatenate::BATCH_BYTES) * SPLICE_COPIES;
        let share = self.blobs.limits.splices.share_of(caller);
        let _memory = share.acquire(memory).await?;
        self.check_present(caller, &chunks).await?;
        let put = if blob.size > MAX_CHUNK_BYTES {
            layer.put_chunked(blob).await?
        } else {
            self.blobs.store.put(blob).await?
        };
        if let Put::Upload(mut upload) = put {
            concatenate::write(&*self.blobs.store, &chunks, &mut *upload).await?;
            upload.commit().await?;
        }
        if layer.is_cut_into(blob, &chunks).await {
            Ok(())
        } else {
            self.record_parts(caller, blob, &chunks).await
        }
    }

    /// Records `chunks` as parts of the blob if they really are. Otherwise a client could have any
    /// blob erased together with one that is purged.
    async fn record_parts(
        &self,
        caller: &Caller,
        blob: Digest,
        chunks: &[Digest],
    ) -> Result<(), Error> {
        if chunks.len() > 1
            && let Some(hashes) = hashes_of(&self.blobs.store, chunks).await?
            && hashes.contains(&ContentHash(blob.hash))
        {
            self.parts.add(caller, blob.hash, chunks).await;
        }
        Ok(())
    }

    fn layer(&self) -> Option<&Chunked> {
        self.blobs.chunked.as_ref().filter(|_| self.is_enabled)
    }

    /// `true` if any of the blobs is purged. The chunking layer is below the purge filter.
    fn is_purged(&self, blobs: &[Digest]) -> bool {
        self.blobs.settings.with_blob_purges(|purges| {
            !purges.is_empty() && blobs.iter().any(|blob| purges.contains(&blob.hash))
        })
    }

    /// Fails unless all chunks are present. Renews their leases, which protects them from eviction
    /// while they are read.
    async fn check_present(&self, caller: &Caller, chunks: &[Digest]) -> Result<(), Error> {
        let mut distinct = chunks.to_vec();
        distinct.sort_unstable();
        distinct.dedup();
        match self.blobs.first_absent(caller, &distinct).await? {
            Some(absent) => Err(BlobError::NotFound(absent).into()),
            None => Ok(()),
        }
    }
}

fn check_sum(blob: Digest, chunks: &[Digest]) -> Result<(), Error> {
    let sum: u128 = chunks.iter().map(|chunk| u128::from(chunk.size)).sum();
    if sum != u128::from(blob.size) {
        return Err(Error::invalid(format!(
            "the chunks add up to {sum} bytes, but the blob has {}",
            blob.size
        )));
    }
    Ok(())
}
