//! Stores the progress of uploads in the cluster, so that any gateway can resume them.
//!
//! ```text
//!   blob   ├─ section 0 ─┼─ section 1 ─┼─ tail 0 of section 2 ─┤
//!                                      ├─ tail 1 of section 2 ──────┤ ◄─ resumes here
//! ```
//!
//! Sections and tails are partial chunk lists, stored under a hash of the upload's name and their
//! numbers. A section is stored as soon as it is complete, so it survives a gateway crash. A tail
//! is stored when the upload is interrupted. Lists are immutable, so each interruption that got
//! further than the last adds another tail.
//!
//! To resume, a gateway reads the chunks back and writes them to a new upload. That restores the
//! hash state without trusting a stored one, and no chunk is sent twice.
//!
//! These lists are never removed explicitly. They are small, and are evicted like any unused blob.

use std::{
    collections::BTreeSet,
    mem,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt, stream};
use tokio::{task::JoinHandle, time::timeout};
use weir_core::{
    BlobHash, Digest, Error,
    blob::{BlobStream, Verified},
    task::spawn,
    types::key::BlobKind,
};

use super::{
    ChunkList, Chunked, ListRecord, MAX_CHUNK_BYTES, MAX_CHUNKED_BYTES,
    lists::{Access, compute},
    lookup::select,
};

/// Minimum size of a section. If the gateway dies, the client resends up to one section, plus the
/// windows that were in the gateway's memory.
const SECTION_BYTES: u64 = 8 << 20;
/// Maximum number of sections in an upload. Larger blobs have longer sections.
const MAX_SECTIONS: u64 = 256;
/// Maximum number of sections that are loaded concurrently.
const CONCURRENT_LOADS: usize = 16;
/// Maximum number of tails in one section. They are looked up `TAILS_PER_LOOKUP` at a time.
const MAX_TAILS: u64 = 1_024;
const TAILS_PER_LOOKUP: u64 = 16;
/// Maximum number of tails that a gateway stores concurrently. Further interrupted uploads get no
/// tail.
const CONCURRENT_TAILS: usize = 256;
/// Maximum time that a progress query waits for a tail that this gateway is still storing. Clients
/// query the progress right after an interruption.
const TAIL_TIMEOUT: Duration = Duration::from_secs(5);

fn section_bytes(blob: Digest) -> u64 {
    SECTION_BYTES.max(blob.size.div_ceil(MAX_SECTIONS))
}

fn section_hash(blob: Digest, name: &str, number: u64) -> BlobHash {
    let key = format!("weir upload\0{blob}\0{number}\0{name}");
    BlobHash::from(Digest::of(key.as_bytes())).within(blob.space)
}

fn tail_hash(blob: Digest, name: &str, section: u64, number: u64) -> BlobHash {
    let key = format!("weir upload tail\0{blob}\0{section}\0{number}\0{name}");
    BlobHash::from(Digest::of(key.as_bytes())).within(blob.space)
}

fn total_bytes(chunks: &[Digest]) -> u64 {
    chunks.iter().map(|chunk| chunk.size).sum()
}

/// The bytes that an interrupted upload received after its last complete chunk. While this value
/// exists, queries for the upload's progress wait.
pub(super) struct Interruption {
    layer: Chunked,
    upload: BlobHash,
    remainder: Bytes,
}

impl Interruption {
    /// Registers an interrupted upload. Returns `None` if this gateway is already storing too many
    /// tails, or one for this upload.
    pub(super) fn new(layer: &Chunked, blob: Digest, name: &str, remainder: Bytes) -> Option<Self> {
        let upload = section_hash(blob, name, 0);
        let add = |all: &mut BTreeSet<_>| all.len() < CONCURRENT_TAILS && all.insert(upload);
        let is_added = layer.shared.interrupted.send_if_modified(add);
        is_added.then(|| Self {
            layer: layer.clone(),
            upload,
            remainder,
        })
    }
}

impl Drop for Interruption {
    fn drop(&mut self) {
        let interrupted = &self.layer.shared.interrupted;
        interrupted.send_if_modified(|all| all.remove(&self.upload));
    }
}

/// Stores the progress of one chunked upload as sections and tails. It does nothing until the
/// upload has been given a name.
pub(super) struct ProgressRecorder {
    layer: Chunked,
    blob: Digest,
    name: Arc<OnceLock<String>>,
    /// Number of the current, incomplete section.
    number: u64,
    chunks: Vec<Digest>,
    /// Number of bytes of the blob that have been added, over all sections.
    offset: u64,
    /// The task that stores the most recently completed section.
    storing: Option<JoinHandle<()>>,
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
            storing: None,
        }
    }

    /// Adds the next chunk, which must already be stored. A completed section is stored in the
    /// background, so that the upload never waits for it.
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
        self.storing = Some(spawn(async move {
            log_failure(
                layer
                    .store_parts(parts.into(), layer.unfinished_lease())
                    .await,
            );
        }));
    }

    /// Stores the incomplete section as a tail, unless an earlier attempt got at least as far.
    pub(super) async fn interrupt(mut self, interruption: Interruption) {
        if let Some(storing) = self.storing.take() {
            let _ = storing.await;
        }
        log_failure(self.store_tail(interruption.remainder.clone()).await);
    }

    async fn store_tail(mut self, remainder: Bytes) -> Result<(), Error> {
        let layer = &self.layer;
        let blob = self.blob;
        let Some(name) = self.name.get() else {
            return Ok(());
        };
        let (count, last) = layer.last_tail(blob, name, self.number).await?;
        if count == MAX_TAILS
            || total_bytes(&last) >= total_bytes(&self.chunks) + remainder.len() as u64
        {
            return Ok(());
        }
        if !remainder.is_empty() {
            let piece = MAX_CHUNK_BYTES as usize;
            let pieces = remainder
                .chunks(piece)
                .map(|chunk| remainder.slice_ref(chunk))
                .collect();
            let pieces = compute(move || Verified::of_all(pieces, blob.space)).await?;
            self.chunks.extend(layer.store_window(pieces).await?.all);
        }
        let hash = tail_hash(blob, name, self.number, count);
        let (_, parts) = ChunkList::encode(hash, self.chunks, true);
        layer
            .store_parts(parts.into(), layer.unfinished_lease())
            .await
    }
}

fn log_failure(outcome: Result<(), Error>) {
    if let Err(error) = outcome {
        tracing::debug!(%error, "the progress of an upload was not recorded");
    }
}

impl Chunked {
    /// Returns `true` if this gateway records the progress of interrupted uploads of the blob.
    #[must_use]
    pub fn records_progress(&self, blob: Digest) -> bool {
        self.config.above_bytes.is_some() && self.may_have_progress(blob)
    }

    fn may_have_progress(&self, blob: Digest) -> bool {
        blob.size <= MAX_CHUNKED_BYTES && blob.space.kind == BlobKind::Cas
    }

    /// Records the first bytes of an interrupted upload that was not chunked, in the background.
    pub fn record_prefix(&self, blob: Digest, name: &str, prefix: Bytes) {
        if let Some(interruption) = Interruption::new(self, blob, name, prefix) {
            let name = Arc::new(OnceLock::from(name.to_owned()));
            spawn(ProgressRecorder::new(self.clone(), blob, name).interrupt(interruption));
        }
    }

    /// Returns the offset from which any gateway can resume the upload called `name`.
    pub async fn progress(&self, blob: Digest, name: &str) -> Result<u64, Error> {
        Ok(total_bytes(&self.stored_prefix(blob, name).await?))
    }

    /// Reads the first `offset` bytes of an interrupted upload. Returns `None` if fewer were
    /// stored.
    pub async fn read_prefix(
        &self,
        blob: Digest,
        name: &str,
        offset: u64,
    ) -> Result<Option<BlobStream>, Error> {
        let chunks = self.stored_prefix(blob, name).await?;
        let stored = total_bytes(&chunks);
        Ok((offset <= stored).then(|| self.read_range(blob, &chunks, 0..offset, Access::Use)))
    }

    /// Returns the stored chunks of an upload up to the first missing one, and renews their leases.
    async fn stored_prefix(&self, blob: Digest, name: &str) -> Result<Vec<Digest>, Error> {
        if !self.may_have_progress(blob) {
            return Ok(Vec::new());
        }
        let upload = section_hash(blob, name, 0);
        let mut interrupted = self.shared.interrupted.subscribe();
        drop(
            timeout(
                TAIL_TIMEOUT,
                interrupted.wait_for(|all| !all.contains(&upload)),
            )
            .await,
        );

        let numbers = 0..blob.size / section_bytes(blob);
        let mut sections: Vec<_> = numbers
            .map(|number| section_hash(blob, name, number))
            .collect();
        sections.truncate(self.count_stored(&sections).await?);
        let load = |section| self.partial_list(section);
        let mut lists = stream::iter(sections).map(load).buffered(CONCURRENT_LOADS);
        let mut chunks = Vec::new();
        let mut open_section = 0;
        while let Some(Ok(list)) = lists.next().await {
            chunks.extend(list);
            open_section += 1;
        }
        chunks.extend(self.last_tail(blob, name, open_section).await?.1);

        let missing = self
            .inner
            .find_missing(&chunks, self.unfinished_lease())
            .await?;
        let missing = select(&chunks, &missing);
        let gap = chunks.iter().position(|chunk| missing.contains(chunk));
        chunks.truncate(gap.unwrap_or(chunks.len()));
        Ok(chunks)
    }

    /// Returns the number of tails in a section, and the chunks of the last tail if it is readable.
    async fn last_tail(
        &self,
        blob: Digest,
        name: &str,
        section: u64,
    ) -> Result<(u64, Vec<Digest>), Error> {
        let hash = |number| tail_hash(blob, name, section, number);
        let mut count = 0;
        while count < MAX_TAILS {
            let next: Vec<_> = (count..count + TAILS_PER_LOOKUP).map(hash).collect();
            let stored = self.count_stored(&next).await?;
            count += stored as u64;
            if stored < next.len() {
                break;
            }
        }
        Ok(match count.checked_sub(1) {
            Some(last) => (
                count,
                self.partial_list(hash(last)).await.unwrap_or_default(),
            ),
            None => (0, Vec::new()),
        })
    }

    /// Returns how many of `lists` are stored, counting up to the first absent one.
    async fn count_stored(&self, lists: &[BlobHash]) -> Result<usize, Error> {
        let records: Vec<_> = lists.iter().copied().map(ListRecord::key).collect();
        let missing = self
            .inner
            .find_missing(&records, self.unfinished_lease())
            .await?;
        Ok(missing.first().map_or(lists.len(), |at| *at as usize))
    }

    async fn partial_list(&self, hash: BlobHash) -> Result<Vec<Digest>, Error> {
        let record = self.record(hash, Access::Use).await?;
        Ok(self.table(record, Access::Use).await?.chunks().to_vec())
    }
}
