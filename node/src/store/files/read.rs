//! Reads of large blobs: every byte is checked before it leaves.
//!
//! A replica whose checksum does not match, or that the disk cannot read, is
//! quarantined, so that the blob counts as missing here and repair brings it again.

use std::{io, ops::Range, sync::Arc};

use bytes::Bytes;
use futures::{StreamExt, stream};
use weir_cluster::{
    Digest, Error,
    blob::BlobStream,
    journal::disk::{DiskFile, is_process_limit, read_exact_at},
};

use super::trailer::{self, Trailer};
use crate::store::{core::Core, quarantine::Defect};

/// Parts of a stream that are read from the disk at once, so that it reads ahead of what is sent.
const PARTS_AHEAD: usize = 4;

/// Open file of a large blob.
pub(crate) struct OpenFile {
    core: Arc<Core>,
    file: Arc<dyn DiskFile>,
    trailer: Trailer,
}

impl OpenFile {
    pub(crate) fn open(core: Arc<Core>, digest: &Digest) -> Result<Self, Error> {
        if !core.index.contains(digest) {
            return Err(Error::NotFound(*digest));
        }
        let file = match core.volume.disk.open(&super::path(digest)) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                // Evicted just now, or gone without the store's doing: with the
                // whole volume, if it is not there, which is no damage.
                core.volume.check_root()?;
                return Err(if core.index.contains(digest) {
                    core.quarantine_large(digest, None, &Defect::Bytes("its file is gone"))
                } else {
                    Error::NotFound(*digest)
                });
            }
            Err(error) if is_process_limit(&error) => {
                return Err(Error::io(format!("cannot open blob {digest}"), error));
            }
            Err(error) => {
                return Err(core.quarantine_large(digest, None, &Defect::Unread(error)));
            }
        };
        let defect = match trailer::read(&*file, digest) {
            Ok(Some(trailer)) => {
                return Ok(Self {
                    core,
                    file,
                    trailer,
                });
            }
            Ok(None) => Defect::Bytes("trailer is damaged"),
            Err(error) => Defect::Unread(error),
        };
        Err(core.quarantine_large(digest, Some(&*file), &defect))
    }

    /// Reads a part of the blob. Blocks.
    pub(crate) fn read(&self, part: Range<u64>) -> Result<Bytes, Error> {
        let Range { start, end } = self.chunks_of(&part);
        let bytes = read_exact_at(&*self.file, (end - start) as usize, start)
            .map_err(|error| self.quarantine(&Defect::Unread(error)))?;
        let checked = self.checked(bytes, start, &part);
        checked.ok_or_else(|| self.quarantine(&Defect::CHECKSUM))
    }

    /// Reads a part if it is in memory, without waiting for the disk. `None` also if it is
    /// damaged: [`Self::read`] does what is to be done then.
    fn read_cached(&self, part: &Range<u64>) -> Option<Bytes> {
        let Range { start, end } = self.chunks_of(part);
        let mut bytes = vec![0; (end - start) as usize];
        let is_cached = self.file.read_cached(&mut bytes, start);
        is_cached.then(|| self.checked(bytes, start, part))?
    }

    /// The whole chunks in which a part lies, as checksums are of these.
    fn chunks_of(&self, part: &Range<u64>) -> Range<u64> {
        let end = part.end.next_multiple_of(trailer::CHUNK);
        part.start / trailer::CHUNK * trailer::CHUNK..end.min(self.trailer.digest.size)
    }

    /// The part, out of chunks that begin at `start`; `None` if their checksums do not match.
    fn checked(&self, bytes: Vec<u8>, start: u64, part: &Range<u64>) -> Option<Bytes> {
        let first = (start / trailer::CHUNK) as usize;
        let wanted = (part.start - start) as usize..(part.end - start) as usize;
        let is_intact = self.trailer.matches(first, &bytes);
        is_intact.then(|| Bytes::from(bytes).slice(wanted))
    }

    /// Quarantines the replica, unless another has taken its place.
    pub(crate) fn quarantine(&self, defect: &Defect) -> Error {
        let digest = &self.trailer.digest;
        self.core
            .quarantine_large(digest, Some(&*self.file), defect)
    }

    /// Drops a part from the page cache, so that the next read comes from the disk.
    pub(crate) fn uncache(&self, part: Range<u64>) {
        self.file.uncache(part.start, part.end - part.start);
    }

    /// The bytes of a range. What is in memory is copied where the stream is polled, so that it
    /// is sent by the core that has it; the rest is read on blocking threads.
    pub(crate) fn stream(self, range: Range<u64>) -> BlobStream {
        let open = Arc::new(self);
        let parts = stream::iter(parts_of(range)).map(move |part| {
            let open = open.clone();
            async move {
                match open.read_cached(&part) {
                    Some(bytes) => Ok(bytes),
                    None => open.core.clone().read(move || open.read(part)).await?,
                }
            }
        });
        let read = parts.buffered(PARTS_AHEAD);
        // Nothing comes after an error.
        Box::pin(read.scan(false, |failed, outcome| {
            let item = (!*failed).then_some(outcome);
            *failed = matches!(item, Some(Err(_)));
            futures::future::ready(item)
        }))
    }
}

/// Cuts a range at the ends of chunks.
fn parts_of(range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let mut at = range.start;
    std::iter::from_fn(move || {
        let chunk = trailer::CHUNK;
        let end = (at / chunk + 1).saturating_mul(chunk).min(range.end);
        let part = at..end;
        at = end;
        (!part.is_empty()).then_some(part)
    })
}
