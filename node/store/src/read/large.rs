//! Reads of large blobs: every byte is checked before it leaves.
//!
//! A replica whose checksum does not match, or that the disk cannot read, is
//! quarantined, so that the blob counts as missing here and repair brings it again.

use std::{io, ops::Range, sync::Arc};

use bytes::Bytes;
use futures::{StreamExt, stream};
use tokio::sync::OwnedSemaphorePermit;
use weir_cluster::{
    Digest, Error,
    blob::BlobStream,
    disk::{DiskFile, is_process_limit},
};

use super::Reader;
use crate::{
    files,
    layout::trailer::{self, Trailer},
    quarantine::Defect,
};

/// Parts of a stream that are read from the disk at once, so that it reads ahead of what is sent.
const PARTS_AHEAD: usize = 4;

/// Open file of a large blob.
pub(crate) struct OpenFile {
    reader: Arc<Reader>,
    file: Arc<dyn DiskFile>,
    trailer: Trailer,
    _permit: OwnedSemaphorePermit,
}

impl OpenFile {
    pub(crate) fn open(reader: Arc<Reader>, digest: &Digest) -> Result<Self, Error> {
        if !reader.index.contains(digest) {
            return Err(Error::NotFound(*digest));
        }
        let permit = reader.open_files.acquire()?;
        let file = match reader.volume.disk.open(&files::path(digest)) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                // Evicted just now, or gone without the store's doing: with the
                // whole volume, if it is not there, which is no damage.
                reader.volume.check_root()?;
                return Err(if reader.index.contains(digest) {
                    reader
                        .quarantine
                        .large(digest, None, &Defect::Bytes("its file is gone"))
                } else {
                    Error::NotFound(*digest)
                });
            }
            Err(error) if is_process_limit(&error) => {
                return Err(Error::io(format!("cannot open blob {digest}"), error));
            }
            Err(error) => {
                return Err(reader
                    .quarantine
                    .large(digest, None, &Defect::Unread(error)));
            }
        };
        let defect = match trailer::read(&*file, digest) {
            Ok(Some(trailer)) => {
                return Ok(Self {
                    reader,
                    file,
                    trailer,
                    _permit: permit,
                });
            }
            Ok(None) => Defect::Bytes("trailer is damaged"),
            Err(error) => Defect::Unread(error),
        };
        Err(reader.quarantine.large(digest, Some(&*file), &defect))
    }

    /// Reads a part of the blob. Blocks.
    pub(crate) fn read(&self, part: Range<u64>) -> Result<Bytes, Error> {
        let read = self.trailer.read_part(&*self.file, &part);
        let checked = read.map_err(|error| self.quarantine(&Defect::Unread(error)))?;
        checked.ok_or_else(|| self.quarantine(&Defect::CHECKSUM))
    }

    /// Reads a part if it is in memory, without waiting for the disk. `None` also if it is
    /// damaged: [`Self::read`] does what is to be done then.
    fn read_cached(&self, part: &Range<u64>) -> Option<Bytes> {
        let Range { start, end } = self.trailer.stored_range(part);
        let mut bytes = vec![0; (end - start) as usize];
        let is_cached = self.file.read_cached(&mut bytes, start);
        is_cached.then(|| self.trailer.decode(bytes, part))?
    }

    /// Quarantines the replica, unless another has taken its place.
    pub(crate) fn quarantine(&self, defect: &Defect) -> Error {
        let digest = &self.trailer.digest;
        self.reader
            .quarantine
            .large(digest, Some(&*self.file), defect)
    }

    /// Drops a part from the page cache, so that the next read comes from the disk.
    pub(crate) fn uncache(&self, part: Range<u64>) {
        let Range { start, end } = self.trailer.stored_range(&part);
        self.file.uncache(start, end - start);
    }

    /// The bytes of a range. What is in memory is copied where the stream is polled, so that it
    /// is sent by the CPU that has it; the rest is read on blocking threads.
    pub(crate) fn stream(self, range: Range<u64>) -> BlobStream {
        let open = Arc::new(self);
        let parts = stream::iter(trailer::split_at_blocks(range)).map(move |part| {
            let open = open.clone();
            async move {
                match open.read_cached(&part) {
                    Some(bytes) => Ok(bytes),
                    None => {
                        open.reader
                            .clone()
                            .pool
                            .run(move || open.read(part))
                            .await?
                    }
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
