//! Progress of chunked uploads, kept in the cluster so that any gateway can resume one.
//!
//! Each section of an upload is stored as a partial list, under a hash of the upload's name and the
//! section's number. To resume, a gateway reads the chunks back and writes them to a new upload. That
//! restores the hash state without trusting a stored one, and sends no chunk again.
//!
//! Nothing removes these lists. They are small, and are evicted like any unused blob.

use std::{
    mem,
    sync::{Arc, OnceLock},
};

use futures::{StreamExt, stream};

use super::{ChunkList, Chunked, ListRecord, lists::Access, lookup::select};
use crate::{BlobHash, Digest, Error, blob::BlobStream, task::spawn};

/// Smallest section. At most this much is sent again, beside the windows that were not stored.
const SECTION_BYTES: u64 = 8 << 20;
/// Most sections of an upload; those of larger blobs are longer.
const SECTIONS: u64 = 256;
/// Sections that are loaded concurrently.
const CONCURRENT_LOADS: usize = 16;

fn section_bytes(blob: Digest) -> u64 {
    SECTION_BYTES.max(blob.size.div_ceil(SECTIONS))
}

fn section_hash(blob: Digest, name: &str, number: u64) -> BlobHash {
    let key = format!("weir upload\0{blob}\0{number}\0{name}");
    BlobHash::from(Digest::of(key.as_bytes())).within(blob.space)
}

/// Records the sections of one upload, once it has a name.
pub(super) struct ProgressRecorder {
    layer: Chunked,
    blob: Digest,
    name: Arc<OnceLock<String>>,
    /// The open section.
    number: u64,
    chunks: Vec<Digest>,
    /// Bytes of the blob in all sections.
    offset: u64,
}

impl ProgressRecorder {
    pub(super) fn new(layer: Chunked, blob: Digest, name: Arc<OnceLock<String>>) -> Self {
        Self {
            layer,
            blob,
            name,
            number: 0,
            chunks: Vec::new(),
            offset: 0,
        }
    }

    /// Adds the next chunk, which is stored. The upload never waits for its progress.
    pub(super) fn add(&mut self, chunk: Digest) {
        let Some(name) = self.name.get() else { return };
        self.chunks.push(chunk);
        self.offset += chunk.size;
        let end = (self.number + 1) * section_bytes(self.blob);
        if self.offset < end || self.offset == self.blob.size {
            return;
        }
        let hash = section_hash(self.blob, name, self.number);
        let (_, parts) = ChunkList::encode(hash, mem::take(&mut self.chunks), true);
        self.number += 1;
        let layer = self.layer.clone();
        spawn(async move {
            if let Err(error) = layer.store_parts(parts.into()).await {
                tracing::debug!(%error, "the progress of an upload was not recorded");
            }
        });
    }
}

impl Chunked {
    /// The offset up to which any gateway can resume the upload of this name.
    pub async fn progress(&self, blob: Digest, name: &str) -> Result<u64, Error> {
        let chunks = self.stored_prefix(blob, name).await?;
        Ok(chunks.iter().map(|chunk| chunk.size).sum())
    }

    /// The first `offset` bytes of an interrupted upload; `None` if fewer were stored.
    pub async fn read_prefix(
        &self,
        blob: Digest,
        name: &str,
        offset: u64,
    ) -> Result<Option<BlobStream>, Error> {
        let chunks = self.stored_prefix(blob, name).await?;
        let stored: u64 = chunks.iter().map(|chunk| chunk.size).sum();
        Ok((offset <= stored).then(|| self.read_range(blob, &chunks, 0..offset, Access::Use)))
    }

    /// The chunks of an upload up to the first gap, now with renewed leases.
    async fn stored_prefix(&self, blob: Digest, name: &str) -> Result<Vec<Digest>, Error> {
        if !self.may_be_chunked(blob) || blob.size <= SECTION_BYTES {
            return Ok(Vec::new());
        }
        let numbers = 0..blob.size / section_bytes(blob);
        let mut sections: Vec<_> = numbers.map(|it| section_hash(blob, name, it)).collect();
        let records: Vec<_> = sections.iter().copied().map(ListRecord::key).collect();
        let missing = self.inner.find_missing(&records, self.lease()).await?;
        sections.truncate(missing.first().map_or(records.len(), |at| *at as usize));

        let load = |section| async move {
            let record = self.record(section, Access::Use).await?;
            self.table(record, Access::Use).await
        };
        let mut lists = stream::iter(sections).map(load).buffered(CONCURRENT_LOADS);
        let mut chunks = Vec::new();
        while let Some(Ok(list)) = lists.next().await {
            chunks.extend_from_slice(list.chunks());
        }
        let missing = self.inner.find_missing(&chunks, self.lease()).await?;
        let missing = select(&chunks, &missing);
        let gap = chunks.iter().position(|chunk| missing.contains(chunk));
        chunks.truncate(gap.unwrap_or(chunks.len()));
        Ok(chunks)
    }
}
