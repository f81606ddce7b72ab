//! Verification of stored copies, for `weir ref verify --read` and the scrub.
//!
//! An ordinary read proves nothing about the disk: it may be served from the cache of decompressed
//! blobs, from the page cache, or through the descriptor of a file that was deleted. Verification
//! bypasses all three, hashes the bytes, and quarantines a copy that does not match.

use std::{ops::Range, sync::Arc, time::Duration};

use futures::{StreamExt, TryStreamExt, stream};
use weir_core::{
    Digest, Error,
    blob::{SMALL_BLOB_BYTES, STREAM_BUFFER_BYTES, VerifySteps},
    disk::DiskFile,
    types::hasher::Hasher,
};

use super::{
    Reader,
    batch::{Wanted, runs},
    large::OpenFile,
    pool::Lane,
    small::LOOKUPS_MAX,
};
use crate::{
    files,
    layout::{Extent, record},
    quarantine::Defect,
    segments,
};

/// The largest unit of the page cache. The kernel ignores advice to drop a part of a unit, so the
/// range of a record is widened to multiples of this.
const FOLIO_BYTES: u64 = 2 << 20;

/// Maximum number of runs of a batch that are read concurrently. Clients share their threads.
const MAX_CONCURRENT_RUNS: usize = 4;

/// The defect of a record that was readable but is not intact.
pub(crate) const MISMATCH: Defect = Defect::Bytes("bytes do not match");

impl Reader {
    /// Verifies the stored copy of a blob. That does not count as a use.
    pub(crate) async fn verify(self: &Arc<Self>, digest: Digest) -> Result<VerifySteps, Error> {
        let reader = Arc::clone(self);
        if digest.size <= SMALL_BLOB_BYTES {
            if !digest.is_empty_blob() {
                self.pool
                    .run(Lane::Bulk, move || reader.verify_small(&digest))
                    .await??;
            }
            return Ok(stream::empty().boxed());
        }
        let opened = self
            .pool
            .run(Lane::Bulk, move || FileCheck::open(reader, digest));
        let start = (Arc::clone(self), opened.await??);
        let steps = stream::try_unfold(start, |(reader, check)| async move {
            let rest = reader.pool.run(Lane::Bulk, move || check.step()).await??;
            Ok(rest.map(|check| ((), (reader, check))))
        });
        Ok(steps.boxed())
    }

    /// Verifies many blobs, with one read for each run of records that lie close together.
    pub(crate) async fn verify_batch(
        self: &Arc<Self>,
        digests: &[Digest],
    ) -> Vec<Result<(), Error>> {
        let small = digests.iter().enumerate();
        let small = small.filter(|(_, digest)| digest.size <= SMALL_BLOB_BYTES);
        let mut wanted =
            Vec::from_iter(small.filter_map(|(at, digest)| self.locate(at, *digest).ok()));
        wanted.sort_unstable_by_key(|blob| blob.extent.location);
        let mut is_intact = vec![false; digests.len()];
        let segments =
            wanted.chunk_by(|a, b| a.extent.location.segment == b.extent.location.segment);
        for segment in Vec::from_iter(segments) {
            // A failure of the pool recurs below.
            for position in self.intact_in(segment).await.unwrap_or_default() {
                is_intact[position] = true;
            }
        }
        // Any other blob is verified on its own, which finds out whether it is absent, has moved or
        // is damaged.
        let mut results = vec![Ok(()); digests.len()];
        for (position, digest) in digests.iter().enumerate() {
            if !is_intact[position] {
                results[position] = async { self.verify(*digest).await?.try_collect().await }.await;
            }
        }
        results
    }

    /// Returns the positions of the intact blobs among those of one segment, which must be sorted.
    async fn intact_in(self: &Arc<Self>, wanted: &[Wanted]) -> Result<Vec<usize>, Error> {
        let disk = self.volume.disk.clone();
        let segment = wanted[0].extent.location.segment;
        let runs = runs(wanted.to_vec());
        let spans = Vec::from_iter(runs.iter().map(|run| span(run)));
        // All runs are uncached first. Otherwise each would drop what the kernel has read ahead.
        let opened = self.pool.run(Lane::Bulk, move || {
            let file = disk.open(&segments::path(segment)).ok()?;
            spans.into_iter().for_each(|span| uncache(&*file, span));
            Some(file)
        });
        let Some(file) = opened.await? else {
            return Ok(Vec::new());
        };
        let reads = runs.into_iter().map(|run| {
            let reader = Arc::clone(self);
            let file = Arc::clone(&file);
            async move {
                let read = move || reader.intact_in_run(&*file, &run);
                self.pool.run(Lane::Bulk, read).await
            }
        });
        let reads = stream::iter(Vec::from_iter(reads)).buffer_unordered(MAX_CONCURRENT_RUNS);
        reads.try_concat().await
    }

    /// Reads and hashes a run, and returns the positions of its intact blobs. Blocks.
    fn intact_in_run(&self, file: &dyn DiskFile, run: &[Wanted]) -> Vec<usize> {
        let Range { start, end } = span(run);
        let Some(bytes) = self.read_range(file, start..end, &mut { Duration::ZERO }) else {
            return Vec::new();
        };
        let is_intact = |Wanted { digest, extent, .. }: &&Wanted| {
            let range = extent.range();
            let record = bytes.slice((range.start - start) as usize..(range.end - start) as usize);
            matches!(record::decode(record, digest), Ok(Some(body)) if body.is_of(digest))
        };
        run.iter()
            .filter(is_intact)
            .map(|wanted| wanted.position)
            .collect()
    }

    /// Verifies a blob in its segment. Blocks.
    fn verify_small(&self, digest: &Digest) -> Result<(), Error> {
        for _ in 0..LOOKUPS_MAX {
            let extent = self.index.extent(digest).ok_or(Error::NotFound(*digest))?;
            let location = extent.location;
            let range = extent.range();
            let file = self.volume.disk.open(&segments::path(location.segment));
            let verified = file.map_err(Defect::Unread).and_then(|file| {
                uncache(&*file, range);
                verify_record(&*file, digest, extent)
            });
            match verified {
                Ok(()) => return Ok(()),
                // The segment was evicted or rewritten meanwhile.
                Err(_) if self.index.locate(digest) != Some(location) => {}
                Err(defect) => return Err(self.quarantine.small(digest, location, &defect)),
            }
        }
        Err(Error::Internal(format!(
            "{digest} keeps moving between segments"
        )))
    }
}

/// Returns the range of a segment that a run covers.
fn span(run: &[Wanted]) -> Range<u64> {
    run[0].extent.range().start..run[run.len() - 1].extent.range().end
}

/// Drops a range of a segment from the page cache.
fn uncache(file: &dyn DiskFile, range: Range<u64>) {
    let start = range.start - range.start % FOLIO_BYTES;
    file.uncache(start, range.end.next_multiple_of(FOLIO_BYTES) - start);
}

/// Reads and hashes one record of a segment. Blocks.
pub(crate) fn verify_record(
    file: &dyn DiskFile,
    digest: &Digest,
    extent: Extent,
) -> Result<(), Defect> {
    match record::read(file, digest, extent) {
        Ok(Some(body)) if body.is_of(digest) => Ok(()),
        Ok(_) => Err(MISMATCH),
        Err(error) => Err(Defect::Unread(error)),
    }
}

/// The verification of a large blob's file, which proceeds in steps of bounded size.
pub(crate) struct FileCheck {
    pub(crate) digest: Digest,
    file: OpenFile,
    hasher: Hasher,
    offset: u64,
}

impl FileCheck {
    /// Drops the whole file from the page cache, with its trailer, and opens it. Blocks.
    pub(crate) fn open(reader: Arc<Reader>, digest: Digest) -> Result<Self, Error> {
        // `OpenFile` finds out why a file cannot be opened.
        if let Ok(file) = reader.volume.disk.open(&files::path(&digest)) {
            // A length of zero stands for the rest of the file.
            file.uncache(0, 0);
        }
        Ok(Self {
            digest,
            file: OpenFile::open(reader, &digest)?,
            hasher: Hasher::new(digest.space.function),
            offset: 0,
        })
    }

    /// Returns the number of bytes that the next step hashes.
    pub(crate) fn step_bytes(&self) -> u64 {
        (self.digest.size - self.offset).min(STREAM_BUFFER_BYTES as u64)
    }

    /// Hashes the next part. Returns `None` once the whole file has proved intact. Blocks.
    pub(crate) fn step(mut self) -> Result<Option<Self>, Error> {
        let part = self.offset..self.offset + self.step_bytes();
        self.hasher.update(&self.file.read(part.clone())?);
        self.offset = part.end;
        // Verified bytes should not displace those that clients read.
        self.file.uncache(part);
        if self.offset < self.digest.size {
            Ok(Some(self))
        } else if self.hasher.finish() == self.digest.hash {
            Ok(None)
        } else {
            Err(self.file.quarantine(&Defect::HASH))
        }
    }
}
