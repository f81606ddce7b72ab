//! Checksums of sets of rows. They are sums of hashes, so they do not depend on the order of the
//! rows, and a change updates them without reading other rows.

use weir_metadata::records::{Row, RowKey};

use super::key_codec::{RECORDS, encode_key, encode_record_key};
use crate::codec;

/// The checksum of some rows, and the size of the refs among them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct RowSum {
    pub(crate) checksum: u64,
    pub(crate) ref_bytes: u64,
}

impl RowSum {
    pub(crate) fn add(&mut self, key: &RowKey, row: &Row) {
        let (key, row) = encode_row(key, row);
        self.add_encoded(&key, &row);
    }

    pub(crate) fn remove(&mut self, key: &RowKey, row: &Row) {
        let (key, row) = encode_row(key, row);
        self.checksum = self.checksum.wrapping_sub(hash(&key, &row));
        self.ref_bytes = self.ref_bytes.saturating_sub(ref_bytes(&key, &row));
    }

    pub(super) fn add_encoded(&mut self, key: &[u8], row: &[u8]) {
        self.checksum = self.checksum.wrapping_add(hash(key, row));
        self.ref_bytes += ref_bytes(key, row);
    }

    pub(super) fn to_bytes(self) -> Vec<u8> {
        [self.checksum, self.ref_bytes]
            .map(u64::to_be_bytes)
            .concat()
    }

    /// Decodes a sum at the start of `bytes`, and returns it with the rest.
    pub(super) fn split_off(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (checksum, rest) = bytes.split_first_chunk()?;
        let (ref_bytes, rest) = rest.split_first_chunk()?;
        let sum = Self {
            checksum: u64::from_be_bytes(*checksum),
            ref_bytes: u64::from_be_bytes(*ref_bytes),
        };
        Some((sum, rest))
    }
}

/// Returns the key and the row as they are stored.
pub(super) fn encode_row(key: &RowKey, row: &Row) -> (Vec<u8>, Vec<u8>) {
    let key = match key {
        RowKey::Ref(key) => encode_key(key),
        RowKey::Record(key) => encode_record_key(key),
    };
    let row = match row {
        Row::Ref(found) => codec::encode(found),
        Row::Record(record) => codec::encode(record),
    };
    (key, row)
}

/// Returns what one key and its value add to a checksum.
pub(super) fn hash(key: &[u8], value: &[u8]) -> u64 {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&(key.len() as u64).to_le_bytes());
    let mut hash = [0; 8];
    hasher
        .update(key)
        .update(value)
        .finalize_xof()
        .fill(&mut hash);
    u64::from_le_bytes(hash)
}

fn ref_bytes(key: &[u8], row: &[u8]) -> u64 {
    match key.first() {
        Some(&RECORDS) => 0,
        _ => (key.len() + row.len()) as u64,
    }
}
