//! Snapshot file format: a header, then rows in checksummed frames.
//!
//! ```text
//!   "WEIRSNAP" version:u32
//!   frame(SnapshotHeader)       position, cluster state, recent requests
//!   frame(Vec<(RefKey, Ref)>)   refs, a few hundred per frame, in key order
//!   …
//!   frame("R" Vec<(RecordKey, Record)>)   records in the same way, from cluster version 12
//!   …
//!   frame([])                   end marker: a file without it is incomplete
//!
//!   frame(x) = len:u32 crc32c:u32 x       integers are little-endian
//! ```

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use weir_core::{
    Error,
    disk::{Disk, DiskFile, read_exact_at},
};
use weir_metadata::{
    ClusterState, Ref, RefKey,
    records::{Record, RecordKey, Row, RowKey},
};

use super::TemporarySnapshot;
use crate::{
    codec::{self, Codec},
    ref_store::{Position, RequestBatch, RowSum},
};

const MAGIC: &[u8; 8] = b"WEIRSNAP";
const VERSION: u32 = 1;
/// Length of the magic number and version that precede the first frame.
pub(crate) const PREFIX_BYTES: u64 = 12;

/// Number of refs in one frame. A frame takes less than a millisecond to process, which is an
/// acceptable delay for a request.
pub(super) const REFS_PER_FRAME: usize = 256;

/// Number of records in one frame. A history entry can be a hundred times as large as a ref.
pub(crate) const RECORDS_PER_FRAME: usize = 32;

/// The first byte of a frame of records. A frame of refs begins with [`codec::VERSION`].
const RECORDS: u8 = b'R';

/// Maximum size of a frame. The header for a cluster of a thousand nodes, including all recent
/// requests, is a tenth of this.
const FRAME_LIMIT_BYTES: u32 = 64 << 20;

/// Number of bytes written to a file between syncs. Syncing a large file only at the end would
/// stall the Raft journal, which is on the same disk, for the whole sync.
pub(crate) const SYNC_BYTES: u64 = 512 << 10;

/// Free space that writing a snapshot must leave, which is more than the journal writes ahead. A
/// snapshot that does not fit is retried, but a failed journal write stops Raft on this node.
const JOURNAL_HEADROOM_BYTES: u64 = 6 << 20;

/// The contents of a snapshot other than its rows.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct SnapshotHeader {
    pub(crate) position: Position,
    pub(crate) state: ClusterState,
    pub(crate) recent: Vec<RequestBatch>,
}

/// Writes one snapshot file.
pub(crate) struct Writer {
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) written: TemporarySnapshot,
    pub(super) refs: Vec<(RefKey, Ref)>,
    pub(super) records: Vec<(RecordKey, Record)>,
    /// The sum of the rows that were pushed.
    pub(super) sum: RowSum,
}

/// Reads and verifies one snapshot file, and yields its rows one frame at a time. Damage is
/// reported as [`io::ErrorKind::InvalidData`], and data from another version as
/// [`io::ErrorKind::Unsupported`].
pub(crate) struct Reader {
    file: Arc<dyn DiskFile>,
    path: PathBuf,
    offset: u64,
    ended: bool,
}

impl Writer {
    /// Writes the magic number, the format version and the header.
    pub(super) fn begin(&mut self, header: &SnapshotHeader) -> io::Result<()> {
        self.append(MAGIC)?;
        self.append(&VERSION.to_le_bytes())?;
        self.frame(&codec::encode(header))
    }

    /// Returns the number of bytes written so far.
    pub(crate) fn len(&self) -> u64 {
        self.written.len
    }

    /// Returns a reader of the bytes written so far.
    pub(crate) fn reader(&self) -> io::Result<Reader> {
        Reader::begin(Arc::clone(&self.file), &self.written.path)
    }

    /// Appends a row. Rows must be added in ascending key order.
    pub(crate) fn push(&mut self, row: (RowKey, Row)) -> io::Result<()> {
        self.sum.add(&row.0, &row.1);
        match row {
            (RowKey::Ref(key), Row::Ref(found)) => self.refs.push((key, found)),
            (RowKey::Record(key), Row::Record(record)) => self.records.push((key, record)),
            _ => return Err(damaged("a row does not match its key")),
        }
        if self.refs.len() >= REFS_PER_FRAME || self.records.len() >= RECORDS_PER_FRAME {
            self.flush_rows()?;
        }
        Ok(())
    }

    /// Appends raw bytes, such as part of a snapshot from another node, and syncs at intervals.
    pub(crate) fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        let len = self.written.len;
        let more = bytes.len() as u64;
        let syncs = len / SYNC_BYTES < (len + more) / SYNC_BYTES;
        if syncs {
            self.free_space(more + JOURNAL_HEADROOM_BYTES)?;
        }
        self.file.write_at(bytes, len)?;
        self.written.len += more;
        if syncs {
            self.file.sync()?;
        }
        Ok(())
    }

    /// Ensures that `bytes` bytes are free, releasing the disk's reserve if necessary. Fails
    /// otherwise.
    fn free_space(&self, bytes: u64) -> io::Result<()> {
        let disk = &self.written.disk;
        while disk.free_bytes().is_ok_and(|free| free < bytes) {
            if !disk.release_reserve() {
                return Err(io::ErrorKind::StorageFull.into());
            }
        }
        Ok(())
    }

    /// Completes a locally built snapshot: writes the remaining rows and the end marker, and syncs.
    pub(crate) fn finish(mut self) -> io::Result<TemporarySnapshot> {
        self.flush_rows()?;
        self.frame(&[])?;
        self.close()
    }

    /// Syncs the file without writing anything more.
    pub(crate) fn close(self) -> io::Result<TemporarySnapshot> {
        self.file.sync()?;
        Ok(self.written)
    }

    fn flush_rows(&mut self) -> io::Result<()> {
        let refs = std::mem::take(&mut self.refs);
        let records = std::mem::take(&mut self.records);
        if !refs.is_empty() {
            self.frame(&codec::encode(&refs))?;
        }
        if !records.is_empty() {
            self.frame(&[&[RECORDS][..], &codec::encode(&records)].concat())?;
        }
        Ok(())
    }

    fn frame(&mut self, content: &[u8]) -> io::Result<()> {
        let len = u32::try_from(content.len()).ok();
        let len = len.filter(|len| *len <= FRAME_LIMIT_BYTES);
        let len = len.ok_or_else(|| damaged("frame is too long"))?;
        let mut frame = Vec::with_capacity(content.len() + 8);
        frame.extend_from_slice(&len.to_le_bytes());
        frame.extend_from_slice(&crc32c::crc32c(content).to_le_bytes());
        frame.extend_from_slice(content);
        self.append(&frame)
    }
}

impl Reader {
    pub(super) fn open(disk: &dyn Disk, path: &Path) -> io::Result<(SnapshotHeader, Self)> {
        let mut reader = Self::begin(disk.open(path)?, path)?;
        let head = reader.head()?;
        Ok((head, reader))
    }

    /// Checks the magic number and version, and returns a reader. The file must have at least
    /// [`PREFIX_BYTES`] bytes.
    fn begin(file: Arc<dyn DiskFile>, path: &Path) -> io::Result<Self> {
        let prefix = read_exact_at(&*file, PREFIX_BYTES as usize, 0)?;
        if prefix[..8] != *MAGIC {
            return Err(damaged("not a snapshot"));
        }
        if prefix[8..] != VERSION.to_le_bytes() {
            let what = "a snapshot of another version of weir; start the node with that one";
            return Err(io::Error::new(io::ErrorKind::Unsupported, what));
        }
        Ok(Self {
            file,
            path: path.to_owned(),
            offset: PREFIX_BYTES,
            ended: false,
        })
    }

    /// Reads the snapshot header, which is the first frame.
    pub(crate) fn head(&mut self) -> io::Result<SnapshotHeader> {
        decode(&self.frame()?.ok_or_else(|| damaged("no header"))?)
    }

    /// Returns `true` if the next frame lies entirely within the first `len` bytes of the file.
    pub(crate) fn has_next(&self, len: u64) -> io::Result<bool> {
        Ok(self.offset + 8 <= len && self.offset + 8 + u64::from(self.next_frame()?.0) <= len)
    }

    /// Returns `true` if the end marker has been read and the file has no further bytes, given its
    /// length `len`.
    pub(crate) fn is_whole(&self, len: u64) -> bool {
        self.ended && self.offset == len
    }

    /// Returns the contents of the next frame, or `None` at the end marker. Errors include the path
    /// and offset.
    pub(super) fn frame(&mut self) -> io::Result<Option<Vec<u8>>> {
        self.read_frame().map_err(|error| {
            let path = self.path.display();
            let offset = self.offset;
            io::Error::new(error.kind(), format!("{path} at offset {offset}: {error}"))
        })
    }

    fn read_frame(&mut self) -> io::Result<Option<Vec<u8>>> {
        let (len, crc) = self.next_frame()?;
        let content = read_exact_at(&*self.file, len as usize, self.offset + 8)?;
        if crc32c::crc32c(&content) != crc {
            return Err(damaged("checksum does not match"));
        }
        self.offset += 8 + u64::from(len);
        Ok((len > 0).then_some(content))
    }

    /// Returns the length and checksum of the next frame.
    fn next_frame(&self) -> io::Result<(u32, u32)> {
        let head = read_exact_at(&*self.file, 8, self.offset)?;
        let (len, crc) = head.split_at(4);
        let number = |bytes: &[u8]| bytes.iter().rev().fold(0, |n, b| n << 8 | u32::from(*b));
        match number(len) {
            len if len > FRAME_LIMIT_BYTES => Err(damaged("frame is too long")),
            len => Ok((len, number(crc))),
        }
    }
}

impl Iterator for Reader {
    type Item = io::Result<Vec<(RowKey, Row)>>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.ended {
            return None;
        }
        let frame = self.frame();
        self.ended = !matches!(frame, Ok(Some(_)));
        frame.transpose().map(|frame| decode_rows(&frame?))
    }
}

fn decode_rows(frame: &[u8]) -> io::Result<Vec<(RowKey, Row)>> {
    Ok(match frame {
        [RECORDS, records @ ..] => decode::<Vec<_>>(records)?
            .into_iter()
            .map(Row::of_record)
            .collect(),
        refs => decode::<Vec<_>>(refs)?
            .into_iter()
            .map(Row::of_ref)
            .collect(),
    })
}

fn decode<T: Codec>(bytes: &[u8]) -> io::Result<T> {
    codec::decode(bytes).map_err(|error| {
        let kind = match error {
            Error::Unsupported(_) => io::ErrorKind::Unsupported,
            _ => io::ErrorKind::InvalidData,
        };
        io::Error::new(kind, error)
    })
}

fn damaged(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

#[cfg(test)]
mod tests {
    use weir_core::{disk::is_full, testing::SimDisk};
    use weir_journal::reserve::ReservedDisk;

    use super::*;
    use crate::snapshot::Snapshots;

    #[test]
    fn a_snapshot_that_does_not_fit_leaves_room_for_the_journal() {
        let disk = SimDisk::new();
        disk.set_capacity(12 << 20);
        let disk: Arc<dyn Disk> = Arc::new(ReservedDisk::open(Arc::new(disk), 4 << 20).unwrap());
        let snapshots = Snapshots::open(Arc::clone(&disk)).unwrap();
        let mut writer = snapshots.temporary().unwrap();
        let chunk = vec![7; 1 << 20];
        let rejected = (0..20).find_map(|_| writer.append(&chunk).err());
        assert!(rejected.is_some_and(|error| is_full(&error)));
        let journal = disk.create(Path::new("journal")).unwrap();
        journal.allocate(4 << 20).unwrap();
    }
}
