//! Content that is inlined in records: small values, and the output files and streams of an action
//! result.
//!
//! Inlined content is not stored as a blob, so a purge has to search the records for it.

use bytes::Bytes;
use prost::Message;
use weir_core::{
    Keyspace,
    types::key::{KEYSPACE_BYTES, RECORD_HEAD_BYTES},
};
use weir_proto::{cluster::ActionRecord, reapi::ActionResult};

/// Returns `true` if the record contains purged content inline. The content is hashed with the
/// digest function of the record's action.
#[must_use]
pub fn inlines_purged(record: &ActionRecord, is_purged: impl Fn(&[u8; 32]) -> bool) -> bool {
    let space = record
        .action
        .first_chunk()
        .map(|packed: &[u8; KEYSPACE_BYTES]| Keyspace::unpack_at(packed, 0));
    let Some(Ok(Keyspace { function, .. })) = space else {
        return false;
    };
    let result = ActionResult::decode(record.result.clone()).unwrap_or_default();
    let files = result.output_files.iter().map(|file| &file.contents);
    let value = record.value.iter().map(|value| &value.content);
    files
        .chain([&result.stdout_raw, &result.stderr_raw])
        .chain(value)
        .any(|content| !content.is_empty() && is_purged(&function.hash(content)))
}

/// Like [`inlines_purged`], for a record in its stored encoding.
#[must_use]
pub fn stored_inlines_purged(stored: &Bytes, is_purged: impl Fn(&[u8; 32]) -> bool) -> bool {
    let record = stored.slice(RECORD_HEAD_BYTES.min(stored.len())..);
    ActionRecord::decode(record).is_ok_and(|record| inlines_purged(&record, is_purged))
}
