//! Uploads that are cut into chunks as they arrive.
//!
//! ```text
//!   write ─► window ─► cut ─► task: hash the blob and its chunks, store the missing ones ─► collector
//! ```
//!
//! Each task passes the blob's hash state on to the next. Windows are stored concurrently, and the
//! collector lists their chunks in order.

use std::{
    mem,
    sync::{Arc, OnceLock, atomic::Ordering},
};

use async_trait::async_trait;
use bytes::Bytes;
use futures::{
    FutureExt,
    future::{BoxFuture, ready},
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot},
    task::JoinHandle,
    time::Instant,
};
use tracing::Instrument;
use weir_core::{
    Digest, Error,
    blob::{
        BlobStore, Lease, Put, SMALL_BLOB_BYTES, Stage, Upload, Verified, copy_stream, put_blob,
    },
    task::spawn,
    types::error::{Mismatch, QuorumError},
};

use super::{
    ChunkList, Chunked, MAX_CHUNK_BYTES,
    cut::chunk_lengths,
    is_chunkable,
    lists::{Access, compute, task_failed},
    lookup::{distinct, select},
    progress::{Interruption, ProgressRecorder},
};

/// Size of a window: the bytes that are chunked and stored together. Its incomplete last chunk is
/// carried over into the next window.
const WINDOW_BYTES: usize = 2 * MAX_CHUNK_BYTES as usize;

/// Memory reserved for each chunked upload: one window is filled while another is stored.
pub(super) const MEMORY_BYTES: u64 = 2 * WINDOW_BYTES as u64;

/// Maximum number of windows queued for the collector. All but one need spare memory.
const WINDOWS_AHEAD: usize = 8;

/// A task that stores a window, and returns its chunks.
type WindowTask = JoinHandle<Result<StoredChunks, Error>>;

#[derive(Default)]
pub(super) struct StoredChunks {
    pub(super) all: Vec<Digest>,
    /// The chunks that the cluster did not have.
    new: Vec<Digest>,
}

impl Chunked {
    /// Like [`BlobStore::put`], but chunks the blob regardless of this gateway's size threshold,
    /// and waits for the memory to do so. A blob that cannot be chunked is stored whole.
    pub async fn put_chunked(&self, blob: Digest) -> Result<Put, Error> {
        if self.is_purged(blob) {
            return Ok(Put::Present);
        }
        if !is_chunkable(blob) || self.is_suspended() {
            return self.inner.put(blob).await;
        }
        if self.split(blob, self.lease()).await?.is_some() {
            return Ok(Put::Present);
        }
        let memory = acquire(&self.shared.uploads).await?;
        Ok(self.begin(blob, memory))
    }

    /// Starts the upload of a blob above the chunking threshold. It is stored whole if chunking is
    /// suspended or out of memory.
    pub(super) async fn put_large(&self, blob: Digest) -> Result<Put, Error> {
        if self.find_missing(&[blob], self.lease()).await?.is_empty() {
            return Ok(Put::Present);
        }
        if self.is_suspended() {
            return self.inner.put(blob).await;
        }
        match Arc::clone(&self.shared.uploads).try_acquire_owned() {
            Ok(memory) => Ok(self.begin(blob, memory)),
            // Waiting would let a few slow clients block all large uploads.
            Err(_) => self.inner.put(blob).await,
        }
    }

    fn begin(&self, blob: Digest, memory: OwnedSemaphorePermit) -> Put {
        let (windows, queue) = mpsc::channel(WINDOWS_AHEAD);
        let name = Arc::<OnceLock<String>>::default();
        let progress = ProgressRecorder::new(self.clone(), blob, Arc::clone(&name));
        let (interrupt, interruption) = oneshot::channel();
        let collector = collect_chunks(self.clone(), queue, progress, interruption, memory);
        let collector = spawn(collector.in_current_span());
        Put::Upload(Box::new(ChunkedUpload {
            layer: self.clone(),
            blob,
            name,
            stage: Some(ready(Ok(Stage::new(blob))).boxed()),
            received: 0,
            window: Vec::new(),
            hashed: 0,
            own_memory: Arc::new(Semaphore::new(1)),
            windows: Some(windows),
            interrupt: Some(interrupt),
            collector: Some(collector),
        }))
    }

    /// Stores the chunks of a window that are not on a write quorum yet, and renews the leases of
    /// the others.
    pub(super) async fn store_window(
        &self,
        mut chunks: Vec<Verified>,
    ) -> Result<StoredChunks, Error> {
        let lease = self.unfinished_lease();
        let digests: Vec<_> = chunks.iter().map(Verified::digest).collect();
        let missing = self.inner.find_missing(&digests, lease).await?;
        let mut missing = select(&digests, &missing);
        chunks.retain(|chunk| missing.remove(&chunk.digest()) && !self.is_purged(chunk.digest()));
        let new: Vec<_> = chunks.iter().map(Verified::digest).collect();
        let new_bytes = new.iter().map(|chunk| chunk.size).sum();
        self.store_parts(chunks, lease).await?;
        let bytes = digests.iter().map(|chunk| chunk.size).sum();
        let counters = &self.shared;
        counters.uploaded_bytes.fetch_add(bytes, Ordering::Relaxed);
        counters.new_bytes.fetch_add(new_bytes, Ordering::Relaxed);
        Ok(StoredChunks { all: digests, new })
    }

    /// Makes a blob present whose chunks are stored. If a purge may have overlooked that the blob
    /// uses them, it is stored whole. [`Error::NotFound`] means that a chunk has disappeared.
    async fn commit_chunks(&self, blob: Digest, chunks: Vec<Digest>) -> Result<(), Error> {
        let Some(purge) = self.last_finished_purge() else {
            return self.store_whole(blob, &chunks).await;
        };
        // The blob's lease starts now, and the leases of its first chunks may already have expired.
        // Purged chunks are skipped: the upload succeeds, but the blob is a miss.
        let renewed = distinct(
            chunks
                .iter()
                .copied()
                .filter(|digest| !self.is_purged(*digest)),
        );
        self.check_readable(&renewed, self.lease()).await?;
        let (list, parts) = compute(move || ChunkList::encode(blob.into(), chunks, false)).await?;
        self.store_parts(parts.into(), Lease::WHOLE).await?;
        if !self.catch_up().await || self.last_finished_purge() != Some(purge) {
            // Failing instead would not help: the client's retry would find the blob present.
            return self.store_whole(blob, list.chunks()).await;
        }
        self.shared.lists.insert(Arc::new(list), None);
        Ok(())
    }

    /// Stores the concatenation of `chunks` as a whole blob.
    async fn store_whole(&self, blob: Digest, chunks: &[Digest]) -> Result<(), Error> {
        if let Put::Upload(upload) = self.inner.put(blob).await? {
            let content = self.read_range(blob, chunks, 0..blob.size, Access::Peek);
            copy_stream(content, upload).await?;
        }
        Ok(())
    }

    /// Stores each of `parts` as a whole blob, regardless of its size.
    pub(super) async fn store_parts(
        &self,
        mut parts: Vec<Verified>,
        lease: Lease,
    ) -> Result<(), Error> {
        let is_large = |part: &mut Verified| part.digest().size > SMALL_BLOB_BYTES;
        for table in parts.extract_if(.., is_large).collect::<Vec<_>>() {
            put_blob(&*self.inner, table).await?;
        }
        if parts.is_empty() {
            Ok(())
        } else {
            self.inner
                .put_leased(parts, lease)
                .await
                .into_iter()
                .collect()
        }
    }
}

async fn acquire(permits: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, Error> {
    let permit = Arc::clone(permits).acquire_owned().await;
    permit.map_err(|closed| Error::Internal(closed.to_string()))
}

/// Collects the chunks of all windows in order, and stops at the first failure. This task outlives
/// a dropped upload, so that the upload can be resumed from what was received.
async fn collect_chunks(
    layer: Chunked,
    mut windows: mpsc::Receiver<WindowTask>,
    mut progress: ProgressRecorder,
    interruption: oneshot::Receiver<Interruption>,
    _memory: OwnedSemaphorePermit,
) -> Result<StoredChunks, Error> {
    let mut chunks = StoredChunks::default();
    let mut renewed = Instant::now();
    while let Some(window) = windows.recv().await {
        let window = window.await.map_err(task_failed)??;
        chunks.new.extend(window.new);
        for chunk in window.all {
            chunks.all.push(chunk);
            progress.add(chunk);
        }
        let lease = layer.unfinished_lease();
        if renewed.elapsed().as_secs() > u64::from(lease.seconds / 3) {
            renewed = Instant::now();
            // Ignore the result, because the commit checks for missing chunks.
            let _ = layer.inner.find_missing(&chunks.all, lease).await;
        }
    }
    if let Ok(interruption) = interruption.await {
        progress.interrupt(interruption).await;
    }
    Ok(chunks)
}

struct ChunkedUpload {
    layer: Chunked,
    blob: Digest,
    /// The name under which the upload's progress is recorded, if it is resumable.
    name: Arc<OnceLock<String>>,
    /// The blob's hash state, which resolves once the previous window's task has passed it on.
    /// `None` after an error.
    stage: Option<BoxFuture<'static, Result<Stage, Error>>>,
    received: u64,
    /// The bytes received since the last chunk boundary.
    window: Vec<u8>,
    /// Number of bytes at the start of `window` that were already hashed with the previous window.
    hashed: usize,
    /// A single permit, for the one window that needs no spare memory.
    own_memory: Arc<Semaphore>,
    /// The channel to the collector. It and `interrupt` are cleared when the commit starts.
    windows: Option<mpsc::Sender<WindowTask>>,
    interrupt: Option<oneshot::Sender<Interruption>>,
    collector: Option<JoinHandle<Result<StoredChunks, Error>>>,
}

impl ChunkedUpload {
    /// Allocates a new window that starts with the bytes carried over from the previous one.
    fn start_window(&mut self, remainder: &[u8]) {
        let coming = (self.blob.size - self.received).min(WINDOW_BYTES as u64) as usize;
        self.window = Vec::with_capacity(WINDOW_BYTES.min(remainder.len() + coming));
        self.window.extend_from_slice(remainder);
        self.hashed = remainder.len();
    }

    /// Splits the window into chunks, and starts a task that stores them.
    async fn flush(&mut self) -> Result<(), Error> {
        let mut window = Bytes::from(mem::take(&mut self.window));
        let to_cut = window.clone();
        let to_hash = window.slice(self.hashed..);
        let is_end = self.received == self.blob.size;
        let stage = self.stage.take().ok_or_else(ended)?;
        let lengths = compute(move || chunk_lengths(&to_cut, is_end)).await?;
        let chunks = lengths
            .into_iter()
            .map(|len| window.split_to(len))
            .collect();
        let memory = self.memory_for_window().await?;
        let layer = self.layer.clone();
        let (pass_on, next) = oneshot::channel();
        let task = async move {
            let _memory = memory;
            let stage = stage.await?;
            // The receiver no longer exists if the upload was dropped.
            let pass_on = |stage| drop(pass_on.send(stage));
            let chunks = compute(move || stage.update_with_chunks(&to_hash, chunks, pass_on));
            layer.store_window(chunks.await?).await
        };
        let task = spawn(task.in_current_span());
        let windows = self.windows.as_ref().ok_or_else(ended)?;
        if windows.send(task).await.is_err() {
            let collector = self.collector.take().ok_or_else(ended)?;
            return collector.await.map_err(task_failed)?.and(Err(ended()));
        }
        self.start_window(&window);
        self.stage = Some(async { next.await.map_err(|_| ended())? }.boxed());
        Ok(())
    }

    async fn memory_for_window(&mut self) -> Result<OwnedSemaphorePermit, Error> {
        let own = &self.own_memory;
        let spare = &self.layer.shared.spare_mib;
        let free = Arc::clone(own).try_acquire_owned();
        match free.or_else(|_| Arc::clone(spare).try_acquire_many_owned(WINDOW_BYTES as u32 >> 20))
        {
            Ok(memory) => Ok(memory),
            Err(_) => acquire(own).await,
        }
    }

    fn mismatch(&self, mismatch: Mismatch) -> Error {
        let digest = self.blob;
        Error::Mismatch { digest, mismatch }
    }
}

impl Drop for ChunkedUpload {
    fn drop(&mut self) {
        let Some((interrupt, name)) = self.interrupt.take().zip(self.name.get()) else {
            return;
        };
        let remainder = mem::take(&mut self.window).into();
        if let Some(interruption) = Interruption::new(&self.layer, self.blob, name, remainder) {
            // Sending only fails if the collector has already failed.
            let _ = interrupt.send(interruption);
        }
    }
}

fn ended() -> Error {
    Error::Internal("the upload has already failed or finished".into())
}

#[async_trait]
impl Upload for ChunkedUpload {
    async fn write(&mut self, mut buffer: Bytes) -> Result<(), Error> {
        if buffer.len() as u64 > self.blob.size - self.received {
            return Err(self.mismatch(Mismatch::TooLong));
        }
        if self.received == 0 {
            self.start_window(&[]);
        }
        while !buffer.is_empty() {
            let piece = buffer.split_to(buffer.len().min(WINDOW_BYTES - self.window.len()));
            self.window.extend_from_slice(&piece);
            self.received += piece.len() as u64;
            if self.window.len() == WINDOW_BYTES || self.received == self.blob.size {
                self.flush().await?;
            }
        }
        Ok(())
    }

    async fn commit(self: Box<Self>) -> Result<(), Error> {
        self.commit_with_new_chunks().await.map(drop)
    }

    async fn commit_with_new_chunks(mut self: Box<Self>) -> Result<Option<Vec<Digest>>, Error> {
        if self.received < self.blob.size {
            return Err(self.mismatch(Mismatch::TooShort { got: self.received }));
        }
        (self.windows, self.interrupt) = (None, None);
        self.stage.take().ok_or_else(ended)?.await?.finish()?;
        let collector = self.collector.take().ok_or_else(ended)?;
        let StoredChunks { all: chunks, new } = collector.await.map_err(task_failed)??;
        match self.layer.commit_chunks(self.blob, chunks).await {
            Err(Error::NotFound(_)) => Err(chunk_vanished()),
            committed => committed.map(|()| Some(new)),
        }
    }

    fn record_progress(&mut self, name: &str) -> bool {
        self.name.set(name.to_owned()).is_ok()
    }
}

/// Returns a retryable error for a chunk that disappeared during its upload.
fn chunk_vanished() -> Error {
    Error::NoQuorum(QuorumError {
        doing: "find a chunk that was stored earlier in this upload",
        needed: 1,
        got: 0,
        causes: Vec::new(),
    })
}
