//! Verification of stored copies, for `weir ref verify --read` and the scrub.
//!
//! An ordinary read proves nothing about the disk: it may be served from the cache of decompressed
//! blobs, from the page cache, or through the descriptor of a file that was deleted. Verification
//! bypasses all three, hashes the bytes, and quarantines a copy that does not match.

use std::sync::Arc;

use futures::{StreamExt, stream};
use weir_core::{
    Digest, Error,
    blob::{SMALL_BLOB_BYTES, STREAM_BUFFER_BYTES, VerifySteps},
    disk::DiskFile,
    types::hasher::Hasher,
};

use super::{Reader, large::OpenFile, pool::Lane, small::LOOKUPS_MAX};
use crate::{
    files,
    layout::{Extent, record},
    quarantine::Defect,
    segments,
};

/// The largest unit of the page cache. The kernel ignores advice to drop a part of a unit, so the
/// range of a record is widened to multiples of this.
const FOLIO_BYTES: u64 = 2 << 20;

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

    /// Verifies a blob in its segment. Blocks.
    fn verify_small(&self, digest: &Digest) -> Result<(), Error> {
        for _ in 0..LOOKUPS_MAX {
            let extent = self.index.extent(digest).ok_or(Error::NotFound(*digest))?;
            let (location, range) = (extent.location, extent.range());
            let file = self.volume.disk.open(&segments::path(location.segment));
            let verified = file.map_err(Defect::Unread).and_then(|file| {
                let start = range.start - range.start % FOLIO_BYTES;
                file.uncache(start, range.end.next_multiple_of(FOLIO_BYTES) - start);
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
