//! Stored records of the action cache, on one node: their fields, a scan of the local store,
//! and recent events that explain a miss.
//!
//! Nothing here contacts another node, so the store and `weir_replication::peer` can use it. The replicated
//! cache that reads and writes these records is `weir_replication::action_cache`, above them.

pub mod codec;
mod events;
mod inlined;
mod scan;

use std::collections::BTreeMap;

use weir_proto::cluster::ActionRecord;

pub use self::{
    events::{ResultEvent, ResultEvents},
    inlined::{inlines_purged, stored_inlines_purged},
    scan::find,
};
use weir_core::{
    Digest,
    types::{
        blob_hash::BLOB_HASH_BYTES,
        key::{ActionKey, KEYSPACE_BYTES, RECORD_HEAD_BYTES},
    },
};

use crate::purges::{ActionHash, WrittenResult};

/// The newest record of an action on one node, without the result's content.
#[derive(Clone, PartialEq, Debug)]
pub struct FoundResult {
    pub version: u32,
    pub record: ActionRecord,
}

/// One page of the results that match a filter.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct ResultPage {
    pub found: BTreeMap<ActionKey, FoundResult>,
    /// The key after which the next page starts, or `None` on the last page.
    pub next: Option<ActionKey>,
}

/// Extracts the fields of a record that a purge filter compares. Returns `None` if the record is
/// malformed.
#[must_use]
pub fn written(record: &ActionRecord) -> Option<WrittenResult<'_>> {
    let action: &[u8; BLOB_HASH_BYTES] = (&*record.action).try_into().ok()?;
    let mut hash = [0; 32];
    hash.copy_from_slice(&action[KEYSPACE_BYTES..]);
    Some(WrittenResult {
        instance: &record.instance,
        action: ActionHash(hash),
        written_at: record.written_at,
        written_by: &record.written_by,
    })
}

/// Returns the version number of an action result record, which is encoded in its digest.
pub fn version_of(record: &Digest) -> u32 {
    let mut version = [0; 4];
    version.copy_from_slice(&record.hash[RECORD_HEAD_BYTES - 4..RECORD_HEAD_BYTES]);
    u32::from_be_bytes(version)
}
