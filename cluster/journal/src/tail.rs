//! Tail of the journal: writes at the end of the newest segment, and new segments.

use std::{
    collections::BTreeMap,
    io::{self, IoSlice},
    num::NonZeroU8,
    path::Path,
};

use weir_core::disk::{Disk, DiskFile, write_zeros};

use super::{JournalConfig, Record, record, segment::Header};

/// Number of zero bytes written ahead of the records. A sync has to update the file's length only
/// once per this many bytes. A larger value would make that sync slow.
const ZEROS_AHEAD_BYTES: u64 = 4 << 20;

/// The latest mark of each kind.
pub(super) type Marks = BTreeMap<u8, Vec<u8>>;

/// Write position in the newest segment.
pub(super) struct Tail {
    pub(super) sequence: u64,
    /// Offset of the next record.
    pub(super) end: u64,
    /// Offset up to which the file has been filled with zeros after `end`.
    pub(super) zeroed: u64,
    /// Offset at which the segment's header and initial marks end.
    pub(super) head_end: u64,
    pub(super) segment_bytes: u64,
}

impl Tail {
    /// Returns `true` if nothing has been appended to the segment since it was created.
    pub(super) fn is_fresh(&self) -> bool {
        self.end == self.head_end
    }

    /// Writes `parts` at `end` without advancing it, and extends the zero padding if it is used up.
    pub(super) fn write(
        &mut self,
        file: &dyn DiskFile,
        parts: &[IoSlice<'_>],
        len: u64,
    ) -> io::Result<()> {
        file.write_parts_at(parts, self.end)?;
        let end = self.end + len;
        if end > self.zeroed {
            let ahead = self.segment_bytes.saturating_sub(end);
            let ahead = ahead.min(ZEROS_AHEAD_BYTES);
            write_zeros(file, end, ahead)?;
            self.zeroed = end + ahead;
        }
        Ok(())
    }
}

/// Initializes a new segment file with its header and the current marks, and makes it durable.
pub(super) fn begin_segment(
    disk: &dyn Disk,
    file: &dyn DiskFile,
    config: &JournalConfig,
    sequence: u64,
    previous_end: u64,
    marks: &Marks,
) -> io::Result<Tail> {
    let header = Header {
        sequence,
        previous_end,
    };
    let mut head = header.encode().to_vec();
    // The head is a batch that begins at 0.
    head.extend(encode_marks(sequence, head.len() as u64, 0, marks));
    let mut tail = Tail {
        sequence,
        end: 0,
        zeroed: 0,
        head_end: head.len() as u64,
        segment_bytes: config.segment_bytes,
    };
    tail.write(file, &[IoSlice::new(&head)], head.len() as u64)?;
    tail.end = tail.head_end;
    file.sync()?;
    disk.sync_dir(&config.dir)?;
    Ok(tail)
}

/// Encodes the marks as records that begin at `offset`, in a batch that began at
/// `batch`.
pub(super) fn encode_marks(sequence: u64, offset: u64, batch: u64, marks: &Marks) -> Vec<u8> {
    let mut out = Vec::new();
    for (kind, payload) in marks {
        // Every mark was a record, so its kind is not 0.
        let Some(kind) = NonZeroU8::new(*kind) else {
            continue;
        };
        let at = offset + out.len() as u64;
        let record = Record {
            kind,
            payload: payload.clone(),
        };
        let header = record::header(sequence, at as u32, batch as u32, &record);
        let end = out.len() + record::stored_len(payload.len());
        out.extend(header);
        out.extend(payload);
        out.resize(end, 0);
    }
    out
}

/// Creates a directory and its parents, and makes them durable.
pub(super) fn create_dir(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    disk.create_dir(dir)?;
    for above in dir.ancestors().skip(1) {
        disk.sync_dir(above)?;
    }
    Ok(())
}
