//! Reads of large blobs. Every byte is verified before it is returned.
//!
//! A replica whose checksum does not match, or that the disk cannot read, is quarantined, so that
//! the blob counts as missing on this node and repair fetches it again.

use std::{io, ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use tokio::sync::OwnedSemaphorePermit;
use weir_core::{
    Digest, Error,
    blob::{BlobStream, FRAME_BYTES, FrameStream},
    disk::{DiskFile, is_process_limit, read_exact_at},
};

use super::{Reader, pool::Lane};
use crate::{
    files,
    layout::trailer::{self, Trailer},
    quarantine::Defect,
};

/// The number of parts of a stream that are read concurrently, so that reading stays ahead of
/// sending.
const PARTS_AHEAD: usize = 4;

/// A function that verifies and decodes the stored bytes of a part of a blob. It returns `None` if
/// they are damaged.
type Decode<T> = fn(&Trailer, Bytes, &Range<u64>) -> Option<T>;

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
                // The file was either just evicted or removed externally. If the whole volume is
                // gone, that does not count as damage to this blob.
                reader.volume.check_root()?;
                return Err(if reader.index.contains(digest) {
                    reader
                        .quarantine
                        .large(digest, None, &Defect::Bytes("its file is missing"))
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
        self.read_as(&part, Trailer::decode)
    }

    /// Returns the identity of the file. See [`DiskFile::id`].
    pub(crate) fn id(&self) -> io::Result<(u64, u64)> {
        self.file.id()
    }

    fn read_as<T>(&self, part: &Range<u64>, decode: Decode<T>) -> Result<T, Error> {
        let Range { start, end } = self.trailer.stored_range(part);
        let stored = read_exact_at(&*self.file, (end - start) as usize, start);
        let stored = stored.map_err(|error| self.quarantine(&Defect::Unread(error)))?;
        decode(&self.trailer, stored.into(), part).ok_or_else(|| self.quarantine(&Defect::CHECKSUM))
    }

    /// Reads a block of a stream, and records whether it was in the page cache. Blocks.
    fn read_block<T>(&self, block: &Range<u64>, decode: Decode<T>) -> Result<T, Error> {
        let range = self.trailer.stored_range(block);
        let stored = self
            .reader
            .read_range(&*self.file, range, &mut Duration::default());
        let decoded = stored.and_then(|stored| decode(&self.trailer, stored, block));
        decoded.map_or_else(|| self.read_as(block, decode), Ok)
    }

    /// Reads a part from the page cache without waiting for the disk. Returns `None` if it is not
    /// cached or is damaged. [`Self::read_as`] then handles the damage.
    fn read_cached<T>(&self, part: &Range<u64>, decode: Decode<T>) -> Option<T> {
        let Range { start, end } = self.trailer.stored_range(part);
        let read = |bytes: &mut [u8]| self.file.read_cached(bytes, start);
        let read = || self.reader.buffers.read((end - start) as usize, read);
        let stored = self.reader.page_cache.read_if_warm(read)?;
        decode(&self.trailer, stored, part)
    }

    /// Quarantines the replica, unless another file has replaced it.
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

    /// Streams a byte range of the uncompressed blob.
    pub(crate) fn stream(self, range: Range<u64>) -> BlobStream {
        self.blocks(range, Self::plain_in_memory, Self::read_and_cache)
    }

    /// Streams all frames of the blob as they are stored.
    pub(crate) fn frames(self) -> FrameStream {
        let size = self.trailer.digest.size;
        self.blocks(
            0..size,
            |this, block| this.read_cached(block, Trailer::frame),
            |this, block| this.read_block(block, Trailer::frame),
        )
    }

    /// Returns a part of one block, if it is available without disk I/O or decompression.
    fn plain_in_memory(&self, part: &Range<u64>) -> Option<Bytes> {
        if !self.trailer.is_compressed(part) {
            return self.read_cached(part, Trailer::decode);
        }
        let (block, within) = self.block_around(part);
        let decoded = self
            .reader
            .decoded
            .get((self.trailer.digest, block.start))?;
        Some(decoded.slice(within))
    }

    /// Reads a part of one block, and adds the decompressed block to the cache if the cache admits
    /// it. Blocks.
    fn read_and_cache(&self, part: &Range<u64>) -> Result<Bytes, Error> {
        let (block, within) = self.block_around(part);
        let cache = &self.reader.decoded;
        let key = (self.trailer.digest, block.start);
        let bytes = self.read_block(&block, Trailer::decode)?;
        if self.trailer.is_compressed(part) && cache.is_wanted(key) {
            cache.insert(key, &bytes);
        }
        Ok(bytes.slice(within))
    }

    /// Returns the range of the block that contains `part`, and the range of `part` within that
    /// block.
    fn block_around(&self, part: &Range<u64>) -> (Range<u64>, Range<usize>) {
        let start = part.start - part.start % FRAME_BYTES as u64;
        let end = self.trailer.digest.size.min(start + FRAME_BYTES as u64);
        (
            start..end,
            (part.start - start) as usize..(part.end - start) as usize,
        )
    }

    /// Streams a range block by block. Data that is in memory is copied on the thread that polls
    /// the stream, so that it is sent from the same CPU's cache. Other blocks, and those that are
    /// slow to decode, are read on blocking threads.
    fn blocks<T: Send + 'static>(
        self,
        range: Range<u64>,
        in_memory: fn(&Self, &Range<u64>) -> Option<T>,
        read: fn(&Self, &Range<u64>) -> Result<T, Error>,
    ) -> BoxStream<'static, Result<T, Error>> {
        let open = Arc::new(self);
        let parts = stream::iter(trailer::split_at_blocks(range)).map(move |part| {
            let open = open.clone();
            async move {
                if let Some(decoded) = in_memory(&open, &part) {
                    return Ok(decoded);
                }
                let reader = open.reader.clone();
                reader
                    .pool
                    .run(Lane::Bulk, move || read(&open, &part))
                    .await?
            }
        });
        let read = parts.buffered(PARTS_AHEAD);
        // End the stream after the first error.
        Box::pin(read.scan(false, |failed, outcome| {
            let item = (!*failed).then_some(outcome);
            *failed = matches!(item, Some(Err(_)));
            futures::future::ready(item)
        }))
    }
}
