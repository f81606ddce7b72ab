//! Reads of small blobs from segments. Every record is checked against its
//! checksums; a damaged one is quarantined, so that repair brings the blob again.

use weir_core::{Digest, Error};

use super::Reader;
use crate::{
    layout::{Body, Encoding, Location, record},
    quarantine::Defect,
};

/// Most lookups of a blob that keeps moving. Each move is an eviction or a rewrite of its segment.
const LOOKUPS_MAX: u32 = 8;

impl Reader {
    /// Reads a blob if its record is in the page cache and, if it is compressed, its size can be
    /// taken from `budget`. Also `None` if anything is wrong with it: [`Self::read_small`] finds
    /// out what.
    pub(super) fn read_cached(&self, digest: &Digest, budget: &mut u64) -> Option<Body> {
        let extent = self.index.extent(digest)?;
        if extent.encoding() == Encoding::Compressed {
            *budget = budget.checked_sub(digest.size)?;
        }
        let segment = self.segments.get(extent.location.segment)?;
        let read = |bytes: &mut [u8]| segment.read_cached(bytes, extent.location.byte_offset());
        let stored = self.buffers.read(extent.stored_len() as usize, read)?;
        record::decode(stored, digest).ok()?
    }

    /// Reads a blob from its segment. It is damaged if `decode` returns `None`. Blocks.
    pub(super) fn read_small<T>(
        &self,
        digest: &Digest,
        decode: impl Fn(Body) -> Option<T>,
    ) -> Result<T, Error> {
        for _ in 0..LOOKUPS_MAX {
            let Some(extent) = self.index.extent(digest) else {
                return Err(Error::NotFound(*digest));
            };
            let location = extent.location;
            let Some(segment) = self.segments.get(location.segment) else {
                continue;
            };
            let file = self.segments.file(&segment);
            let read = file.and_then(|file| record::read(&*file, digest, extent));
            return match read.map(|body| body.and_then(&decode)) {
                // Its segment was evicted before the file was opened.
                Err(_) if self.index.locate(digest) != Some(location) => continue,
                Ok(Some(decoded)) => Ok(decoded),
                Ok(None) => Err(self.quarantine.small(digest, location, &Defect::CHECKSUM)),
                Err(error) => Err(self
                    .quarantine
                    .small(digest, location, &Defect::Unread(error))),
            };
        }
        Err(Error::Internal(format!(
            "{digest} is in a segment that is gone"
        )))
    }

    /// Indices of `digests` in the order of the blobs on disk.
    pub(super) fn in_disk_order(&self, digests: &[Digest]) -> Vec<usize> {
        let mut order: Vec<(Option<Location>, usize)> = digests
            .iter()
            .map(|digest| self.index.locate(digest))
            .zip(0..)
            .collect();
        order.sort_unstable();
        order.into_iter().map(|(_, index)| index).collect()
    }
}
