//! Searches a store for action results by writer and time.
//!
//! There is no index on these fields, so the records are scanned sequentially, one page per
//! request.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use weir_core::{
    Digest, Error, Slot,
    blob::{Held, Inventory},
    types::{
        ids::SLOTS,
        key::{ActionKey, BlobKind, RECORD_HEAD_BYTES},
    },
};
use weir_proto::cluster::{ActionRecord, Value};

use super::{FoundResult, ResultPage, version_of, written};
use crate::ResultFilter;

/// Number of records that one request scans.
const RECORDS_PER_PAGE: usize = 8_192;
/// Number of records read in one batch. At the maximum record size this is 32 MiB.
const READ_BATCH_SIZE: usize = 32;

/// Returns the next page of results that match `filter`, starting after the key `after`. The scan
/// does not count as a use of the records.
pub async fn find(
    store: &dyn Inventory,
    filter: &ResultFilter,
    after: Option<ActionKey>,
) -> Result<ResultPage, Error> {
    let mut page = ResultPage::default();
    let mut scanned = 0;
    for byte in after.map_or(0, |key| key.0[0])..=u8::MAX {
        let mut records = records_in(store, byte).await?;
        records.retain(|key, _| Some(*key) > after);
        let records: Vec<_> = records.into_iter().collect();
        for records in records.chunks(READ_BATCH_SIZE) {
            for (key, found) in read(store, records).await {
                if written(&found.record).is_some_and(|written| filter.fits(written)) {
                    page.found.insert(key, found);
                }
            }
            scanned += records.len();
            if scanned >= RECORDS_PER_PAGE {
                page.next = records.last().map(|(key, _)| *key);
                return Ok(page);
            }
        }
    }
    Ok(page)
}

/// Returns the newest record of each action whose key starts with `byte`. These keys fall into
/// adjacent slots.
async fn records_in(store: &dyn Inventory, byte: u8) -> Result<BTreeMap<ActionKey, Digest>, Error> {
    let begin = usize::from(byte) * (SLOTS / 256);
    let slots = (begin..begin + SLOTS / 256).filter_map(Slot::from_index);
    let slots: Vec<_> = slots.collect();
    let mut newest: BTreeMap<ActionKey, Digest> = BTreeMap::new();
    for Held { digest, .. } in store.list(&slots).await? {
        if digest.space.kind == BlobKind::ActionResult {
            let last = newest
                .entry(ActionKey::of_record(&digest))
                .or_insert(digest);
            if last.hash < digest.hash {
                *last = digest;
            }
        }
    }
    Ok(newest)
}

/// Reads and decodes records, skipping any that have been evicted or are damaged.
async fn read(
    store: &dyn Inventory,
    records: &[(ActionKey, Digest)],
) -> Vec<(ActionKey, FoundResult)> {
    let digests: Vec<_> = records.iter().map(|(_, digest)| *digest).collect();
    let read = store.read_batch(&digests).await.into_iter();
    let found = records
        .iter()
        .zip(read)
        .filter_map(|((key, digest), bytes)| {
            let bytes = bytes
                .ok()
                .filter(|bytes| bytes.len() >= RECORD_HEAD_BYTES)?;
            let record = ActionRecord::decode(bytes.slice(RECORD_HEAD_BYTES..)).ok()?;
            let record = without_contents(record);
            let version = version_of(digest);
            Some((*key, FoundResult { version, record }))
        });
    found.collect()
}

/// Strips the client-supplied content from a record, for display to operators. The remaining fields
/// are copied, because slices would keep that content in memory.
fn without_contents(record: ActionRecord) -> ActionRecord {
    let value = record.value.map(|value| Value {
        content: Bytes::new(),
        pieces: Bytes::new(),
        headers: Vec::new(),
        ..value
    });
    ActionRecord {
        action: Bytes::copy_from_slice(&record.action),
        result: Bytes::new(),
        result_blob: Bytes::copy_from_slice(&record.result_blob),
        manifest: Bytes::copy_from_slice(&record.manifest),
        value,
        ..record
    }
}
