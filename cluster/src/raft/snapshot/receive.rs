//! Receiver of a snapshot from another node: fills new rows while blocks arrive.
//!
//! ```text
//!   blocks ─► file ─► lots of refs ─► new rows beside the current ones ─┐
//!               └──────────── whole, synced ────────────────────────────┴► Raft ─► both installed
//! ```
//!
//! Filling rows takes as long as there are refs, and Raft neither votes nor
//! appends on a node while it installs a snapshot. So all of it happens before
//! Raft sees the snapshot. The sender sees it as the pace at which blocks are
//! taken, and so it needs no limit on how long the whole may last.
//!
//! A snapshot that is not installed, because a block was damaged, the sender
//! vanished or Raft has no use for it any more, is removed when it is dropped.

use std::{io, sync::Arc};

use weir_core::blocking::{BackgroundDrop, Throttle};

use super::{
    SnapshotData, TemporarySnapshot,
    format::{PREFIX_BYTES, Reader, SnapshotHeader, Writer},
};
use crate::raft::{
    ref_store::RowStore,
    state_machine::{AppliedState, StateMachine},
    types::LogId,
};

/// A whole snapshot from another node, and the applied state that follows from it.
pub(crate) struct Received {
    pub(crate) file: TemporarySnapshot,
    pub(crate) applied: AppliedState,
}

/// A snapshot that is being received. Every call blocks.
pub(crate) struct Receiving {
    writer: Writer,
    /// Reads behind the writer; none before the first bytes are there.
    reader: Option<Reader>,
    head: Option<SnapshotHeader>,
    rows: Arc<dyn RowStore>,
}

impl StateMachine {
    /// Begins to receive a snapshot.
    pub(crate) fn receive(&self) -> io::Result<BackgroundDrop<Receiving>> {
        Ok(BackgroundDrop::new(Receiving {
            writer: self.snapshots().temporary()?,
            reader: None,
            head: None,
            rows: self.spare_rows()?,
        }))
    }
}

impl Receiving {
    /// Writes the next bytes of the file, and fills the rows from the frames that
    /// are whole by now. An error of kind [`io::ErrorKind::InvalidData`] is damage.
    pub(crate) fn take(&mut self, bytes: &[u8]) -> io::Result<()> {
        let mut throttle = Throttle::start();
        self.writer.append(bytes)?;
        let written = self.writer.len();
        if self.reader.is_none() && written >= PREFIX_BYTES {
            self.reader = Some(self.writer.reader()?);
        }
        let Some(reader) = &mut self.reader else {
            return Ok(());
        };
        while !reader.is_whole(written) && reader.has_next(written)? {
            if self.head.is_none() {
                self.head = Some(reader.head()?);
            } else if let Some(refs) = reader.next() {
                self.rows.fill(refs?)?;
                throttle.rest();
            } else if !reader.is_whole(written) {
                return Err(damaged("it has trailing data"));
            }
        }
        Ok(())
    }

    /// Ends the transfer: checks that the file is whole and as of `last`, and syncs
    /// it.
    pub(crate) fn finish(self, last: Option<LogId>) -> io::Result<SnapshotData> {
        let written = self.writer.len();
        let is_whole = self.reader.is_some_and(|reader| reader.is_whole(written));
        let head = self.head.ok_or_else(|| damaged("it has no header"))?;
        if !is_whole {
            return Err(damaged("its end is missing"));
        }
        if head.position.last != last {
            return Err(damaged("it is not the one that was announced"));
        }
        self.rows.finish(&head)?;
        let received = Received {
            file: self.writer.close()?,
            applied: AppliedState::of(self.rows)?,
        };
        Ok(SnapshotData::Received(Box::new(BackgroundDrop::new(
            received,
        ))))
    }
}

fn damaged(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}
