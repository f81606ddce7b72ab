//! Rows: the applied state in a database, as a cache that can be rebuilt.
//!
//! sled's flush does not reach the disk (docs/adr/0002), so nothing here may be
//! the only copy: whatever is lost comes back from the last snapshot file and
//! the journal. What matters is that the rows are *consistent*: one batch of
//! applied entries is one transaction, with last-applied in it.
//!
//! Refs as of the last snapshot are in an immutable sorted file ([`base`]); sled has only what
//! changed since. So neither a start nor memory grows with the number of refs (docs/adr/0013).
//!
//! A snapshot is filled into a database of its own beside the current one
//! ([`directory`]), and then takes its place in one step; the old one is removed as
//! files. The tempting alternatives: to clear the rows and fill them again lets a
//! reader meanwhile miss a ref that was there all along, and a second tree in the
//! same database is emptied by sled row by row.

mod base;
mod clean_marker;
mod directory;
mod key_codec;
#[cfg(all(test, tokio_unstable))]
pub(crate) mod memory;
mod sled_store;
mod table;
#[cfg(test)]
pub(crate) mod tests;

use std::{collections::BTreeMap, io, sync::Arc};

use weir_state::{
    ClusterState, Ref, RefKey, RefRows, RequestId,
    records::{Record, RecordKey, Row, RowKey},
};

use crate::raft::{
    codec::{self, Codec},
    snapshot::{RECORDS_PER_FRAME, Reader, SnapshotHeader},
    types::{LogId, StoredMembership},
};

pub(crate) use base::DamagedBase;
pub(crate) use directory::RefStoreDirectory;
#[cfg(any(test, feature = "testing"))]
pub(crate) use key_codec::{decode_key, encode_key};

/// Last applied entry, and Raft's membership as of there.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Position {
    pub(crate) last: Option<LogId>,
    pub(crate) membership: StoredMembership,
    /// Running checksum of the log up to there; none before the cluster version has one.
    pub(crate) checksum: Option<u64>,
}

impl Position {
    pub(crate) fn index(&self) -> u64 {
        self.last.map_or(0, |last| last.index)
    }
}

/// Changes of the rows by one batch of entries.
#[derive(Default)]
pub(crate) struct Batch {
    pub(crate) refs: BTreeMap<RefKey, Option<Ref>>,
    pub(crate) records: BTreeMap<RecordKey, Option<Record>>,
    /// Ids of the requests in the batch, with their log indices.
    pub(crate) requests: Vec<(u64, RequestId)>,
    /// Earlier batches whose request ids are removed, by the last index of each.
    pub(crate) forget: Vec<u64>,
    /// The cluster state, if it changed.
    pub(crate) state: Option<ClusterState>,
}

/// Request ids of one batch with their log indices, under the last of these.
pub(crate) type RequestBatch = (u64, Vec<(u64, RequestId)>);

/// One database of rows.
pub(crate) trait RowStore: RefRows + Send + Sync {
    fn position(&self) -> io::Result<Position>;

    fn state(&self) -> io::Result<ClusterState>;

    /// Request ids by batch, in log order.
    fn recent(&self) -> io::Result<Vec<RequestBatch>>;

    /// Writes a batch and its position, all or nothing.
    fn write(&self, batch: &Batch, position: &Position) -> io::Result<()>;

    /// Adds rows to a new database, in the order of their keys, before anything else is written.
    fn fill(&self, rows: Vec<(RowKey, Row)>) -> io::Result<()>;

    /// Ends the filling of new rows with the rest of a snapshot. Without it the rows
    /// are those of a node that has applied nothing.
    fn finish(&self, head: &SnapshotHeader) -> io::Result<()>;

    /// Makes these the current rows, also after a restart, in place of those that
    /// were. Takes the same time however many refs there are.
    fn make_current(&self) -> io::Result<()>;

    /// A page of at most `most` refs from behind the key `after`, in the order of their keys.
    fn refs_after(&self, after: Option<&RefKey>, most: usize) -> io::Result<Vec<(RefKey, Ref)>>;

    /// The same for records.
    fn records_after(
        &self,
        after: Option<&RecordKey>,
        most: usize,
    ) -> io::Result<Vec<(RecordKey, Record)>>;

    /// The same for all rows: the refs, and then the records. Only an empty page is the last.
    fn rows_after(&self, after: Option<&RowKey>, most: usize) -> io::Result<Vec<(RowKey, Row)>> {
        let (refs, after) = match after {
            None => (self.refs_after(None, most)?, None),
            Some(RowKey::Ref(key)) => (self.refs_after(Some(key), most)?, None),
            Some(RowKey::Record(key)) => (Vec::new(), Some(key)),
        };
        if !refs.is_empty() {
            return Ok(refs.into_iter().map(Row::of_ref).collect());
        }
        let records = self.records_after(after, most.min(RECORDS_PER_FRAME))?;
        Ok(records.into_iter().map(Row::of_record).collect())
    }

    /// Reads what opening has left unread, to find damage.
    fn verify(&self) -> io::Result<()>;

    /// `true` if a read has met damage that [`Self::compact`] mends.
    fn is_damaged(&self) -> bool;

    /// `true` if a snapshot as of this position can be used for [`Self::compact`], and is worth it.
    fn gains_by(&self, snapshot: &Position) -> io::Result<bool>;

    /// Replaces the changes up to a snapshot by its refs. Readers and the writer go on
    /// meanwhile and see no difference. One compaction at a time.
    fn compact(&self, head: &SnapshotHeader, refs: Reader) -> io::Result<()>;

    /// Makes the rows durable and marks them so. Nothing may be written after it.
    fn close(&self) -> io::Result<()>;
}

/// The current rows of a node, and others that are filled beside them.
pub(crate) trait RowStores: Send + Sync {
    /// Opens the current rows. If they cannot be read and trusted: rows as of an earlier
    /// position, or empty ones.
    fn open(&self) -> io::Result<Arc<dyn RowStore>>;

    /// Replaces the current rows by empty ones. The old ones are removed first: on a
    /// full volume that makes the room. Their readers go on in files that have no
    /// name any more.
    fn recreate(&self) -> io::Result<Arc<dyn RowStore>>;

    /// Creates empty rows beside the current ones. Dropped before they are made
    /// current, they leave nothing.
    fn create_spare(&self) -> io::Result<Arc<dyn RowStore>>;
}

fn decode<T: Codec>(bytes: &[u8]) -> io::Result<T> {
    codec::decode(bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}
