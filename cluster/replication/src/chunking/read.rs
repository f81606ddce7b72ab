//! Reads a chunked blob as a stream of chunk batches, which are prefetched while memory allows.

use std::{collections::VecDeque, ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryStreamExt, future::BoxFuture, stream};
use tokio::{sync::OwnedSemaphorePermit, time::Instant};
use tracing::Instrument;
use weir_core::{
    Digest, Error,
    blob::{BlobStream, ClusterBlobs, Frame, FrameStream, Lease, plain_frames_batch},
    task::{AbortOnDrop, spawn},
};

use super::{
    ChunkList, Chunked, MAX_CHUNK_BYTES,
    lists::{Access, task_failed},
    lookup::parts_of,
};

/// Maximum number of batches that one read prefetches. Each has at most 1 MiB.
const BATCHES_AHEAD: usize = 8;

/// How long a presence check of all chunks remains valid, so that a client that reads a blob in
/// many ranges does not repeat it for each.
const RECHECK_SECONDS: u32 = 10;

/// Selects whether chunks are fetched as plain bytes or as their stored frames.
#[derive(Clone, Copy)]
pub(super) enum Fetch {
    Plain(Access),
    Frames,
}

impl Chunked {
    /// Returns the chunk list of a blob that is about to be read, after finding and leasing all its
    /// parts. Otherwise the read could fail halfway, on a chunk that was evicted before or during
    /// it.
    async fn lease_for_read(&self, blob: Digest, offset: u64) -> Result<Arc<ChunkList>, Error> {
        let list = self.list(blob, Access::Use).await?;
        let now = Instant::now();
        let recheck = Duration::from_secs(RECHECK_SECONDS.into());
        let checked = self.shared.lists.checked(blob);
        if offset == 0 || checked.is_none_or(|checked| now >= checked + recheck) {
            let lease = Lease::of(self.lease().seconds.saturating_add(RECHECK_SECONDS));
            let check = self.check_readable(&parts_of([&list]), lease).await;
            let checked = check.is_ok().then_some(now);
            self.shared.lists.insert(Arc::clone(&list), checked);
            check?;
        }
        Ok(list)
    }

    pub(super) async fn get_chunked(
        &self,
        blob: Digest,
        range: Range<u64>,
    ) -> Result<BlobStream, Error> {
        let list = self.lease_for_read(blob, range.start).await?;
        Ok(self.read_range(blob, list.chunks(), range, Access::Use))
    }

    pub(super) async fn get_chunked_frames(&self, blob: Digest) -> Result<FrameStream, Error> {
        let list = self.lease_for_read(blob, 0).await?;
        Ok(self.read_chunks(blob, list.chunks().to_vec(), Fetch::Frames))
    }

    /// Reads a byte range of the concatenation of `chunks`. A missing chunk is reported as `blob`
    /// not being found.
    pub(super) fn read_range(
        &self,
        blob: Digest,
        chunks: &[Digest],
        range: Range<u64>,
        access: Access,
    ) -> BlobStream {
        let mut wanted = Vec::new();
        let mut start = 0;
        let mut skip = 0;
        for chunk in chunks {
            let end = start + chunk.size;
            if start.max(range.start) < end.min(range.end) {
                skip += range.start.saturating_sub(start) as usize;
                wanted.push(*chunk);
            }
            start = end;
        }
        let mut left = range.end - range.start;
        let trim = move |frame: Frame| {
            let mut bytes = frame.encoded().slice(std::mem::take(&mut skip)..);
            bytes.truncate(left.min(MAX_CHUNK_BYTES) as usize);
            left -= bytes.len() as u64;
            bytes
        };
        let chunks = self.read_chunks(blob, wanted, Fetch::Plain(access));
        chunks.map_ok(trim).boxed()
    }

    fn read_chunks(&self, blob: Digest, chunks: Vec<Digest>, fetch: Fetch) -> FrameStream {
        let reader = Reader {
            layer: self.clone(),
            fetch,
            chunks: chunks.into(),
            fetching: VecDeque::new(),
        };
        let batches = stream::try_unfold(reader, |mut reader| async move {
            let frames = reader.next_batch().await?;
            Ok::<_, Error>(frames.map(|frames| (stream::iter(frames).map(Ok), reader)))
        });
        let frames = batches.try_flatten();
        frames.map_err(move |error| for_blob(blob, error)).boxed()
    }
}

/// Converts a missing part into a missing `blob`, because callers are unaware of parts.
pub(super) fn for_blob(blob: Digest, error: Error) -> Error {
    match error {
        Error::NotFound(_) => Error::NotFound(blob),
        error => error,
    }
}

struct Reader {
    layer: Chunked,
    fetch: Fetch,
    /// The chunks that have not been requested yet.
    chunks: VecDeque<Digest>,
    fetching: VecDeque<Fetching>,
}

/// A batch of chunks that is being fetched, or is waiting for the client to read it.
struct Fetching {
    task: AbortOnDrop<Result<Vec<Frame>, Error>>,
    _memory: Option<OwnedSemaphorePermit>,
}

impl Reader {
    async fn next_batch(&mut self) -> Result<Option<Vec<Frame>>, Error> {
        while !self.chunks.is_empty() && self.fetching.len() <= BATCHES_AHEAD {
            let spare = Arc::clone(&self.layer.shared.spare_mib);
            if self.fetching.is_empty() {
                self.request(None)
            } else {
                match spare.try_acquire_owned() {
                    Ok(memory) => self.request(Some(memory)),
                    Err(_) => break,
                }
            }
        }
        match self.fetching.pop_front() {
            Some(mut next) => (&mut next.task.0).await.map_err(task_failed)?.map(Some),
            None => Ok(None),
        }
    }

    fn request(&mut self, memory: Option<OwnedSemaphorePermit>) {
        let mut bytes = 0;
        let fits = self.chunks.iter().take_while(|chunk| {
            bytes += chunk.size;
            bytes <= MAX_CHUNK_BYTES
        });
        let count = fits.count().max(1);
        let batch = self.chunks.drain(..count).collect();
        let task = fetch(Arc::clone(&self.layer.inner), batch, self.fetch);
        self.fetching.push_back(Fetching {
            task: AbortOnDrop(spawn(task.in_current_span())),
            _memory: memory,
        });
    }
}

/// Fetches a batch of chunks. Unless stored frames are requested, each chunk is returned as one
/// uncompressed frame.
fn fetch(
    blobs: Arc<dyn ClusterBlobs>,
    chunks: Vec<Digest>,
    form: Fetch,
) -> BoxFuture<'static, Result<Vec<Frame>, Error>> {
    async move {
        let read = match form {
            Fetch::Frames => blobs.get_frames_batch(&chunks).await,
            Fetch::Plain(Access::Use) => plain_frames_batch(blobs.get_batch(&chunks).await),
            Fetch::Plain(Access::Peek) => plain_frames_batch(peek(&*blobs, &chunks).await),
        };
        let mut all = Vec::with_capacity(chunks.len());
        for (chunk, frames) in chunks.iter().zip(read) {
            let frames = frames?;
            if frames.iter().map(Frame::plain_len).sum::<usize>() as u64 != chunk.size {
                return Err(Error::Corrupt(*chunk));
            }
            all.extend(frames);
        }
        Ok(all)
    }
    .boxed()
}

async fn peek(blobs: &dyn ClusterBlobs, chunks: &[Digest]) -> Vec<Result<Bytes, Error>> {
    let found = blobs.peek_batch(chunks).await;
    let mut read = Vec::with_capacity(chunks.len());
    for chunk in chunks {
        read.push(match found.get(chunk) {
            Some(bytes) => Ok(bytes.clone()),
            None => blobs.peek_whole(*chunk).await,
        });
    }
    read
}
