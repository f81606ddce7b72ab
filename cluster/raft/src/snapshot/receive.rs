//! Receives a snapshot from another node, and fills a new database as the blocks arrive.
//!
//! ```text
//!   blocks ─► file ─► rows, by frame ─► new database, not yet current ──┐
//!               └─────────── complete, synced ──────────────────────────┴► Raft ─► both installed
//! ```
//!
//! Filling the database takes time proportional to the number of refs, and a node neither votes nor
//! appends while Raft installs a snapshot. So the database is filled before Raft sees the snapshot.
//! The sender only observes the rate at which blocks are accepted, and therefore needs no timeout
//! for the whole transfer.
//!
//! A snapshot that is never installed is removed when it is dropped. That happens if a block is
//! damaged, the sender disappears, or Raft no longer needs the snapshot.

use std::{io, sync::Arc};

use weir_core::blocking::{BackgroundDrop, Throttle};

use super::{
    SnapshotData, TemporarySnapshot,
    format::{PREFIX_BYTES, Reader, SnapshotHeader, Writer},
};
use crate::{
    ref_store::RowStore,
    state_machine::{AppliedState, StateMachine},
    types::LogId,
};

/// A complete snapshot from another node, and the applied state loaded from it.
pub(crate) struct Received {
    pub(crate) file: TemporarySnapshot,
    pub(crate) applied: AppliedState,
}

/// A snapshot that is being received. All methods block.
pub(crate) struct Receiving {
    writer: Writer,
    /// Reads back what `writer` has written. `None` until the file's prefix has arrived.
    reader: Option<Reader>,
    head: Option<SnapshotHeader>,
    rows: Arc<dyn RowStore>,
}

impl StateMachine {
    /// Starts receiving a snapshot into a temporary file and a spare database.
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
    /// Appends `bytes` to the file, and loads all newly completed frames into the database. Damage
    /// is reported as [`io::ErrorKind::InvalidData`].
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
                throttle.pause();
            } else if !reader.is_whole(written) {
                return Err(damaged("it has trailing data"));
            }
        }
        Ok(())
    }

    /// Completes the transfer: checks that the file is complete and ends at the log entry `last`,
    /// and syncs it.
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
