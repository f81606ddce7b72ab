//! Reads small blobs on blocking threads, with few and overlapping requests to the disk.
//!
//! Records that lie close together form a run, which is read with one call. One thread starts on
//! the runs, and finishes them alone if they are cached. If it has to wait for the disk, the batch
//! takes as many threads as its lane has free.
//!
//! Each thread is returned after about one disk read, and a batch waits for only one thread at a
//! time. So concurrent batches take turns, and an abandoned one starts no further disk read.

use std::{
    collections::VecDeque,
    ops::Range,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::{StreamExt, stream::FuturesUnordered};
use parking_lot::Mutex;
use weir_core::{Digest, Error, disk::DiskFile};

use super::{Form, Reader, pool::Lane};
use crate::layout::{Body, Extent, record};

/// Maximum distance between two records of a run. A cloud volume transfers about this much in the
/// time of one more request.
const MAX_GAP_BYTES: u64 = 32 << 10;

/// Maximum length of a run, unless it is a single record.
const MAX_RUN_BYTES: u64 = 1 << 20;

/// The disk is asked for whole blocks of this size. The directories and small files of an artifact
/// lie together but are requested level by level, so later requests find them cached. A cloud volume
/// transfers a block in the time that any request takes, so reading less would save nothing.
const BLOCK_BYTES: u64 = 32 << 10;

/// Time that a thread waits for the disk before the batch returns it to the pool. It is not zero,
/// because some file systems cannot tell that bytes are cached, and then return them at once.
const DISK_TIME_SLICE: Duration = Duration::from_micros(500);

/// A stored blob that a request wants.
#[derive(Clone)]
pub(super) struct Wanted {
    /// The position of the blob in the request.
    pub(super) position: usize,
    pub(super) digest: Digest,
    pub(super) extent: Extent,
}

/// The results of reads, each with its position in the request.
type Results<T> = Vec<(usize, Result<T, Error>)>;

/// The state that the threads of one batch share.
struct Batch<D> {
    reader: Arc<Reader>,
    lane: Lane,
    form: Form,
    decode: D,
    // A blocking mutex, held only to take a run.
    runs: Mutex<VecDeque<Vec<Wanted>>>,
}

impl Reader {
    /// Reads blobs that are sorted by location. A blob is damaged if `decode` returns `None`.
    pub(super) async fn read_on_pool<T: Send + 'static>(
        self: &Arc<Self>,
        wanted: Vec<Wanted>,
        lane: Lane,
        form: Form,
        decode: impl Fn(Body) -> Option<T> + Send + Sync + 'static,
    ) -> Result<Results<T>, Error> {
        let batch = Arc::new(Batch {
            reader: self.clone(),
            lane,
            form: form.unlimited(),
            decode,
            runs: Mutex::new(runs(wanted)),
        });
        let worker = || {
            let batch = batch.clone();
            move || batch.work()
        };
        let mut results = self.pool.run(lane, worker()).await?;
        let mut workers = FuturesUnordered::new();
        loop {
            let threads = self.pool.free_threads(lane).max(workers.is_empty().into());
            let runs = batch.runs.lock().len();
            workers.extend((0..threads.min(runs)).map(|_| self.pool.run(lane, worker())));
            match workers.next().await {
                Some(read) => results.extend(read?),
                None => return Ok(results),
            }
        }
    }

    /// Reads a range of a file, and adds the time spent waiting for the disk to `waited`. Returns
    /// `None` on an error. Blocks.
    pub(super) fn read_range(
        &self,
        file: &dyn DiskFile,
        range: Range<u64>,
        waited: &mut Duration,
    ) -> Option<Bytes> {
        let started = Instant::now();
        let len = range.end - range.start;
        // This also submits all parts of a long read at once, and not one by one.
        let first_block = range.start - range.start % BLOCK_BYTES;
        file.prefetch(
            first_block,
            range.end.next_multiple_of(BLOCK_BYTES) - first_block,
        );
        self.buffers.read(len as usize, |bytes| {
            if file.read_cached(bytes, range.start) {
                return true;
            }
            self.page_cache.note_miss();
            let read = file.read_at(bytes, range.start);
            *waited += started.elapsed();
            read.is_ok_and(|read| read == bytes.len())
        })
    }
}

impl<T, D: Fn(Body) -> Option<T>> Batch<D> {
    /// Reads runs until none is left or the time slice is used up. Blocks.
    fn work(&self) -> Results<T> {
        let mut results = Vec::new();
        let mut waited = Duration::ZERO;
        while waited < DISK_TIME_SLICE {
            let Some(mut run) = self.runs.lock().pop_front() else {
                break;
            };
            run.retain(|wanted| {
                let cached = self.reader.read_cached(&wanted.digest, &mut { self.form });
                let decoded = cached.and_then(&self.decode);
                decoded
                    .map(|decoded| results.push((wanted.position, Ok(decoded))))
                    .is_none()
            });
            let records = self.read_records(&run, &mut waited);
            let mut records = records.into_iter().flatten();
            for wanted in &run {
                results.push((wanted.position, self.finish(wanted, records.next())));
            }
        }
        if self.lane == Lane::Background {
            self.reader.pool.yield_to_clients(waited);
        }
        results
    }

    /// Reads a run with one call, and splits it into its records. Returns `None` on an error.
    fn read_records(&self, run: &[Wanted], waited: &mut Duration) -> Option<Vec<Bytes>> {
        let first = run.first()?.extent;
        let last = run.last()?.extent;
        let segments = &self.reader.segments;
        let file = segments.file(&segments.get(first.location.segment)?).ok()?;
        let start = first.range().start;
        let bytes = self
            .reader
            .read_range(&*file, start..last.range().end, waited)?;
        if run.len() == 1 {
            return Some(vec![bytes]);
        }
        // A slice would keep the whole run and its gaps in memory, which no budget accounts for.
        let copy = |Wanted { extent, .. }: &Wanted| {
            let record = &bytes[(extent.range().start - start) as usize..];
            Bytes::copy_from_slice(&record[..extent.stored_len() as usize])
        };
        Some(run.iter().map(copy).collect())
    }

    /// Checks and decodes a record. If that fails or the blob has moved, it is read again on its
    /// own, so that a bad block costs only the blobs in it.
    fn finish(&self, wanted: &Wanted, record: Option<Bytes>) -> Result<T, Error> {
        let reader = &self.reader;
        let digest = &wanted.digest;
        record
            .filter(|_| reader.index.locate(digest) == Some(wanted.extent.location))
            .and_then(|record| record::decode(record, digest).ok()?)
            .and_then(|body| reader.cache_decoded(digest, body, self.form))
            .and_then(&self.decode)
            .map_or_else(|| reader.read_small(digest, self.form, &self.decode), Ok)
    }
}

/// Groups blobs that are sorted by location into runs.
pub(super) fn runs(sorted: Vec<Wanted>) -> VecDeque<Vec<Wanted>> {
    let mut runs: VecDeque<Vec<Wanted>> = VecDeque::new();
    for wanted in sorted {
        let next = wanted.extent;
        let continues = |run: &&mut Vec<Wanted>| {
            let first = run[0].extent;
            let last = run[run.len() - 1].extent;
            next.location.segment == first.location.segment
                && next.range().start <= last.range().end + MAX_GAP_BYTES
                && next.range().end <= first.range().start + MAX_RUN_BYTES
        };
        match runs.back_mut().filter(continues) {
            Some(run) => run.push(wanted),
            None => runs.push_back(vec![wanted]),
        }
    }
    runs
}
