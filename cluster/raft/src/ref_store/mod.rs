//! The ref store: a database of the applied state, treated as a cache that can be rebuilt. Its refs
//! and records are called rows.
//!
//! sled's flush does not reach the disk (docs/design/storage.md#the-raft-journal), so the store
//! never holds the only copy of anything: lost data is restored from the last snapshot file and the
//! journal. The store only has to be *consistent*. Each batch of applied entries is one
//! transaction, which includes the last applied log position.
//!
//! The refs as of the last snapshot are in an immutable sorted file ([`base`]), and sled only holds
//! the changes since then. So neither startup time nor memory use grows with the number of refs
//! (docs/design/storage.md#the-ref-store). After each snapshot, a new database replaces the old one
//! ([`sled_store`]), so neither grows with the history either
//! (docs/design/storage.md#compaction-of-the-ref-store).
//!
//! A received snapshot is loaded into a separate database next to the current one ([`directory`]),
//! which it then replaces atomically. The old database is removed by deleting its files. There are
//! two tempting alternatives. Clearing and refilling the store would let a concurrent reader miss a
//! ref that existed all along. A second tree in the same database would have to be emptied by sled
//! row by row.

mod base;
mod clean_marker;
mod database;
mod directory;
mod key_codec;
#[cfg(all(test, tokio_unstable))]
pub(crate) mod memory;
mod row_sum;
mod sled_handle;
mod sled_store;
mod table;
#[cfg(test)]
pub(crate) mod tests;

use std::{collections::BTreeMap, io, sync::Arc};

use weir_metadata::{
    ClusterState, Ref, RefKey, RefRows, RequestId,
    records::{Record, RecordKey, Row, RowKey},
};

use crate::{
    codec::{self, Codec},
    snapshot::{RECORDS_PER_FRAME, Reader, SnapshotHeader},
    types::{LogId, StoredMembership},
};

pub(crate) use base::DamagedBase;
pub(crate) use directory::RefStoreDirectory;
#[cfg(any(test, feature = "testing"))]
pub(crate) use key_codec::{decode_key, decode_record_key, encode_key, encode_record_key};
pub(crate) use row_sum::RowSum;

/// The last applied log entry, and the Raft membership as of that entry.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Position {
    pub(crate) last: Option<LogId>,
    pub(crate) membership: StoredMembership,
    /// Running checksum of the log up to the entry, or `None` if the cluster version predates
    /// checksums.
    pub(crate) checksum: Option<u64>,
}

impl Position {
    pub(crate) fn index(&self) -> u64 {
        self.last.map_or(0, |last| last.index)
    }
}

/// The changes that one batch of log entries makes to the ref store.
#[derive(Default)]
pub(crate) struct Batch {
    pub(crate) refs: BTreeMap<RefKey, Option<Ref>>,
    pub(crate) records: BTreeMap<RecordKey, Option<Record>>,
    /// Ids of the requests in the batch, with their log indices.
    pub(crate) requests: Vec<(u64, RequestId)>,
    /// The cluster state, if it changed.
    pub(crate) state: Option<ClusterState>,
    /// The sum of all rows after the batch.
    pub(crate) sum: RowSum,
}

/// The last log index of a batch, and its request ids with their log indices.
pub(crate) type RequestBatch = (u64, Vec<(u64, RequestId)>);

/// One database of applied state.
pub(crate) trait RowStore: RefRows + Send + Sync {
    fn position(&self) -> io::Result<Position>;

    fn state(&self) -> io::Result<ClusterState>;

    /// Returns the sum of all rows, without reading them.
    fn sum(&self) -> RowSum;

    /// Returns the ids of recently applied requests, grouped by batch and in log order. Expired
    /// ones are included until the next compaction.
    fn recent(&self) -> io::Result<Vec<RequestBatch>>;

    /// Atomically writes a batch and the log position after it.
    fn write(&self, batch: &Batch, position: &Position) -> io::Result<()>;

    /// Bulk-loads rows into a new database. The rows must be in key order, and precede all other
    /// writes.
    fn fill(&self, rows: Vec<(RowKey, Row)>) -> io::Result<()>;

    /// Completes the bulk load with the data in the snapshot header. Until then, the database looks
    /// like that of a node that has applied nothing.
    fn finish(&self, head: &SnapshotHeader) -> io::Result<()>;

    /// Durably makes this database the current one. Takes constant time, regardless of the number
    /// of refs.
    fn make_current(&self) -> io::Result<()>;

    /// Returns up to `limit` refs whose keys follow `after`, in key order.
    fn refs_after(&self, after: Option<&RefKey>, limit: usize) -> io::Result<Vec<(RefKey, Ref)>>;

    /// Returns up to `limit` records whose keys follow `after`, in key order.
    fn records_after(
        &self,
        after: Option<&RecordKey>,
        limit: usize,
    ) -> io::Result<Vec<(RecordKey, Record)>>;

    /// Returns up to `limit` rows whose keys follow `after`: first the refs, then the records. Only
    /// an empty page marks the end.
    fn rows_after(&self, after: Option<&RowKey>, limit: usize) -> io::Result<Vec<(RowKey, Row)>> {
        let (refs, after) = match after {
            None => (self.refs_after(None, limit)?, None),
            Some(RowKey::Ref(key)) => (self.refs_after(Some(key), limit)?, None),
            Some(RowKey::Record(key)) => (Vec::new(), Some(key)),
        };
        if !refs.is_empty() {
            return Ok(refs.into_iter().map(Row::of_ref).collect());
        }
        let records = self.records_after(after, limit.min(RECORDS_PER_FRAME))?;
        Ok(records.into_iter().map(Row::of_record).collect())
    }

    /// Reads the data that opening the database did not read, in order to detect damage.
    fn verify(&self) -> io::Result<()>;

    /// Returns `true` if a read has found damage that [`Self::compact`] can repair.
    fn is_damaged(&self) -> bool;

    /// Returns `true` if the store takes too much space until its next compaction. Does not block.
    fn is_bloated(&self) -> bool;

    /// Returns `true` if the store takes too much space, and only a snapshot after the one at log
    /// index `newest` would let [`Self::compact`] free it. Does not block.
    fn needs_snapshot(&self, newest: u64) -> bool;

    /// Returns `true` if a snapshot at this position is usable for [`Self::compact`], and
    /// compacting would be useful.
    fn should_compact(&self, snapshot: &Position) -> io::Result<bool>;

    /// Replaces the changes up to a snapshot with that snapshot's refs. Concurrent reads and writes
    /// continue and see no difference. Only one compaction may run at a time.
    fn compact(&self, head: &SnapshotHeader, refs: Reader) -> io::Result<()>;

    /// Syncs the database and marks it as cleanly closed. Nothing may be written afterwards.
    fn close(&self) -> io::Result<()>;
}

/// Manages a node's current database, and the spare ones that are filled to replace it.
pub(crate) trait RowStores: Send + Sync {
    /// Opens the current database. If that is unreadable or untrusted, returns one at an earlier
    /// log position, or an empty one.
    fn open(&self) -> io::Result<Arc<dyn RowStore>>;

    /// Replaces the current database with an empty one. The old one is removed first, to free space
    /// on a full volume. Its readers continue to use the unlinked files.
    fn recreate(&self) -> io::Result<Arc<dyn RowStore>>;

    /// Creates an empty database next to the current one. It is removed if it is dropped before
    /// being made current.
    fn create_spare(&self) -> io::Result<Arc<dyn RowStore>>;
}

fn decode<T: Codec>(bytes: &[u8]) -> io::Result<T> {
    codec::decode(bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}
