//! Reads of packs from the bucket: tables, single entries, and checks of whole packs.

use std::ops::Range;

use bytes::{Buf, Bytes, BytesMut};
use futures::{StreamExt, TryStreamExt};
use weir_core::{Digest, task::spawn_blocking};

use super::{
    bucket::{Bucket, BucketError, ObjectStream},
    pack::{Entry, PackFile, Table},
};

/// Maximum gap between two entries that is read and discarded to avoid a separate request.
const MAX_GAP_BYTES: u64 = 256 << 10;

/// Total decompressed size after which a run of entries ends.
const RUN_BYTES: u64 = 4 << 20;

/// Total decompressed size of the entries that a check verifies in one batch.
const CHECK_BYTES: u64 = 1 << 20;

/// Reads consecutive parts of a range of an object.
struct Cursor {
    stream: ObjectStream,
    buffer: Bytes,
    offset: u64,
}

/// The result of reading a pack back.
pub(super) enum PackState {
    /// The table is intact, and so are all entries except `damaged`.
    Read { damaged: Vec<Digest> },
    /// Nothing can be read from the pack, for the given reason.
    Unreadable(String),
}

impl PackState {
    pub(super) fn is_intact(&self) -> bool {
        matches!(self, Self::Read { damaged } if damaged.is_empty())
    }
}

impl Cursor {
    async fn open(
        bucket: &Bucket,
        file: &PackFile,
        range: Range<u64>,
    ) -> Result<Self, BucketError> {
        Ok(Self {
            offset: range.start,
            stream: bucket.get(&file.name(), Some(range)).await?.fuse().boxed(),
            buffer: Bytes::new(),
        })
    }

    /// Reads a range that begins at or after the end of the previous one. The range is cut off at
    /// the end of the object, but an interrupted response is an error.
    async fn read(&mut self, range: Range<u64>) -> Result<Bytes, BucketError> {
        let mut bytes = BytesMut::with_capacity((range.end - range.start) as usize);
        while self.offset < range.end {
            if self.buffer.is_empty() {
                match self.stream.try_next().await? {
                    Some(buffer) => self.buffer = buffer,
                    None => break,
                }
            }
            let is_gap = self.offset < range.start;
            let wanted = if is_gap { range.start } else { range.end } - self.offset;
            let len = wanted.min(self.buffer.len() as u64) as usize;
            if !is_gap {
                bytes.extend_from_slice(&self.buffer[..len]);
            }
            self.buffer.advance(len);
            self.offset += len as u64;
        }
        Ok(bytes.freeze())
    }
}

/// Reads the table of a pack. If the pack is truncated, returns the part that exists.
pub(super) async fn read_table(bucket: &Bucket, file: &PackFile) -> Result<Bytes, BucketError> {
    let range = 0..file.table.size.min(file.size);
    if range.is_empty() {
        return Ok(Bytes::new());
    }
    let mut cursor = Cursor::open(bucket, file, range.clone()).await?;
    cursor.read(range).await
}

/// Splits entries, which must be sorted by offset, into runs that can each be read with one
/// request.
pub(super) fn runs(entries: &[Entry]) -> impl Iterator<Item = &[Entry]> {
    let mut bytes = 0;
    entries.chunk_by(move |last, next| {
        bytes += last.blob.size;
        let goes_on = next.offset - last.range().end <= MAX_GAP_BYTES && bytes < RUN_BYTES;
        if !goes_on {
            bytes = 0;
        }
        goes_on
    })
}

/// Reads a run of entries with one request. Omits the entries that are damaged or truncated.
pub(super) async fn read_run(
    bucket: &Bucket,
    file: &PackFile,
    run: &[Entry],
) -> Result<Vec<(Entry, Bytes)>, BucketError> {
    let (Some(first), Some(last)) = (run.first(), run.last()) else {
        return Ok(Vec::new());
    };
    let mut cursor = match Cursor::open(bucket, file, first.offset..last.range().end).await {
        Err(BucketError::NotFound(_) | BucketError::Rejected { status: 416, .. }) => {
            return Ok(Vec::new());
        }
        cursor => cursor?,
    };
    let mut stored = Vec::with_capacity(run.len());
    for entry in run {
        stored.push((*entry, cursor.read(entry.range()).await?));
    }
    let decode = |(entry, bytes): (Entry, Bytes)| Some((entry, entry.decode(bytes)?));
    blocking(move || stored.into_iter().filter_map(decode).collect()).await
}

/// Reads a pack with one request, and verifies its table and, if `is_thorough`, every entry.
pub(super) async fn check(
    bucket: &Bucket,
    file: &PackFile,
    is_thorough: bool,
) -> Result<PackState, BucketError> {
    if file.size < file.table.size {
        return Ok(PackState::Unreadable("it is truncated".into()));
    }
    let end = if is_thorough {
        file.size
    } else {
        file.table.size
    };
    let mut cursor = Cursor::open(bucket, file, 0..end).await?;
    let bytes = cursor.read(0..file.table.size).await?;
    let file = *file;
    let table = match blocking(move || Table::parse(&file, &bytes)).await? {
        Ok(table) => table,
        Err(damage) => return Ok(PackState::Unreadable(damage.to_string())),
    };
    let mut damaged = table.cut_off;
    let mut entries = table.entries.into_iter().filter(|_| is_thorough).peekable();
    while entries.peek().is_some() {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while let Some(entry) = entries.next_if(|_| bytes < CHECK_BYTES) {
            bytes += entry.blob.size;
            batch.push((entry, cursor.read(entry.range()).await?));
        }
        let if_damaged =
            |(entry, stored): (Entry, Bytes)| entry.decode(stored).is_none().then_some(entry.blob);
        let found: Vec<_> =
            blocking(move || batch.into_iter().filter_map(if_damaged).collect()).await?;
        damaged.extend(found);
    }
    Ok(PackState::Read { damaged })
}

/// Runs work that takes too long for an async thread.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, BucketError> {
    let done = spawn_blocking(work).await;
    done.map_err(|error| BucketError::Failed(error.to_string()))
}
