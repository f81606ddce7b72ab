//! Reads of small blobs from segments. Every record is checked against its checksums. A damaged one
//! is quarantined, so that repair fetches the blob again.

use weir_core::{Digest, Error};

use super::{Form, Reader};
use crate::{
    layout::{Body, Encoding, Extent, record},
    quarantine::Defect,
};

/// Maximum number of lookups of a blob that keeps moving. Each move is an eviction or a rewrite of
/// its segment.
pub(super) const LOOKUPS_MAX: u32 = 8;

impl Reader {
    /// Reads a blob if its record is in the page cache and, for a compressed blob, its size fits
    /// the budget. Also returns `None` on any error, which [`Self::read_small`] then diagnoses.
    pub(super) fn read_cached(&self, digest: &Digest, form: &mut Form) -> Option<Body> {
        let extent = self.index.extent(digest)?;
        if let Some(decoded) = self.decoded(digest, extent, *form) {
            return Some(decoded);
        }
        if let (Encoding::Compressed, Form::Plain { budget }) = (extent.encoding(), &mut *form) {
            *budget = budget.checked_sub(digest.size)?;
        }
        let segment = self.segments.get(extent.location.segment)?;
        let read = |bytes: &mut [u8]| segment.read_cached(bytes, extent.location.byte_offset());
        let read = || self.buffers.read(extent.stored_len() as usize, read);
        let stored = self.page_cache.read_if_warm(read)?;
        self.cache_decoded(digest, record::decode(stored, digest).ok()??, *form)
    }

    /// Looks up a compressed blob in the cache of decompressed blobs.
    fn decoded(&self, digest: &Digest, extent: Extent, form: Form) -> Option<Body> {
        match (extent.encoding(), form) {
            (Encoding::Compressed, Form::Plain { .. }) => {
                self.decoded.get((*digest, 0)).map(Body::Plain)
            }
            _ => None,
        }
    }

    /// Decompresses a blob and adds it to the cache, if the cache admits it. Returns `None` if a
    /// frame is damaged.
    pub(super) fn cache_decoded(&self, digest: &Digest, body: Body, form: Form) -> Option<Body> {
        let is_decoded = matches!((&body, form), (Body::Frames(_), Form::Plain { .. }));
        if !is_decoded || !self.decoded.is_wanted((*digest, 0)) {
            return Some(body);
        }
        let bytes = body.into_bytes()?;
        self.decoded.insert((*digest, 0), &bytes);
        Some(Body::Plain(bytes))
    }

    /// Reads a blob from its segment. The blob is treated as damaged if `decode` returns `None`.
    /// Blocks.
    pub(super) fn read_small<T>(
        &self,
        digest: &Digest,
        form: Form,
        decode: impl Fn(Body) -> Option<T>,
    ) -> Result<T, Error> {
        for _ in 0..LOOKUPS_MAX {
            let Some(extent) = self.index.extent(digest) else {
                return Err(Error::NotFound(*digest));
            };
            if let Some(decoded) = self.decoded(digest, extent, form).and_then(&decode) {
                return Ok(decoded);
            }
            let location = extent.location;
            let Some(segment) = self.segments.get(location.segment) else {
                continue;
            };
            let file = self.segments.file(&segment);
            let read = file.and_then(|file| record::read(&*file, digest, extent));
            return match read.map(|body| decode(self.cache_decoded(digest, body?, form)?)) {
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
            "{digest} is in a segment that no longer exists"
        )))
    }
}
