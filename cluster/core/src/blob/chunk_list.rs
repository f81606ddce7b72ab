//! Chunk lists, and the two small blobs that store one.
//!
//! ```text
//! record   blob hash [32], version u8, partial u8, zeros [6], blob size u64,
//!          table hash [32], table size u64, checksum [16]
//! table    version u8, then for each chunk: hash [32], size u32
//! ```
//!
//! Numbers are big-endian. The record has a fixed size and the same hash as its blob, so its key
//! can be derived from the blob's digest, and one lookup finds a blob whether or not it is chunked.
//! The table is an ordinary blob.

use super::{SMALL_BLOB_BYTES, Verified};
use crate::{
    BlobHash, Digest, Error,
    types::key::{BlobKind, CHUNK_LIST_BODY_BYTES, CHUNK_LIST_BYTES, chunk_list_checksum},
};

const VERSION: u8 = 1;
const ENTRY_BYTES: usize = 36;

/// The list of chunks that make up a chunked blob.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChunkList {
    record: ListRecord,
    chunks: Vec<Digest>,
}

/// The fixed-size record that links a chunked blob to its chunk table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ListRecord {
    pub blob: Digest,
    pub table: Digest,
    /// `true` if the record describes a section of an unfinished upload. In that case `blob` is not
    /// a content digest.
    pub is_partial: bool,
}

impl ListRecord {
    /// Returns the key under which the chunk list record of `blob` is stored.
    #[must_use]
    pub fn key(blob: impl Into<BlobHash>) -> Digest {
        let blob = blob.into();
        let record = blob.within(blob.space.chunk_lists());
        record.with_size(CHUNK_LIST_BYTES as u64)
    }

    /// Decodes the record that is stored under `key`.
    pub fn decode(key: Digest, bytes: &[u8]) -> Result<Self, Error> {
        if key.space.kind != BlobKind::ChunkList
            || bytes.len() != CHUNK_LIST_BYTES
            || !key.is_of(bytes)
        {
            return Err(Error::Corrupt(key));
        }
        check_version(bytes[32])?;
        let mut space = key.space;
        space.kind = BlobKind::Cas;
        let size = u64::from_be_bytes(std::array::from_fn(|index| bytes[40 + index]));
        Ok(Self {
            blob: BlobHash::from(key).within(space).with_size(size),
            table: Digest::unpack_name(bytes, 48, space),
            is_partial: bytes[33] != 0,
        })
    }

    fn encode(&self) -> Verified {
        let mut bytes = Vec::with_capacity(CHUNK_LIST_BYTES);
        bytes.extend_from_slice(&self.blob.hash);
        bytes.extend_from_slice(&[VERSION, self.is_partial.into(), 0, 0, 0, 0, 0, 0]);
        bytes.extend_from_slice(&self.blob.size.to_be_bytes());
        self.table.pack_name_into(&mut bytes);
        debug_assert_eq!(bytes.len(), CHUNK_LIST_BODY_BYTES);
        bytes.extend_from_slice(&chunk_list_checksum(&bytes));
        Verified::of_within(bytes.into(), self.blob.space.chunk_lists())
    }
}

impl ChunkList {
    /// Creates the list of the blob that consists of `chunks`. Also returns its table and its
    /// record, to be stored.
    pub fn encode(blob: BlobHash, chunks: Vec<Digest>, is_partial: bool) -> (Self, [Verified; 2]) {
        let mut table = Vec::with_capacity(1 + chunks.len() * ENTRY_BYTES);
        table.push(VERSION);
        for chunk in &chunks {
            table.extend_from_slice(&chunk.hash);
            table.extend_from_slice(&(chunk.size as u32).to_be_bytes());
        }
        let table = Verified::of_within(table.into(), blob.space);
        let record = ListRecord {
            blob: blob.with_size(chunks.iter().map(|chunk| chunk.size).sum()),
            table: table.digest(),
            is_partial,
        };
        (Self { record, chunks }, [table, record.encode()])
    }

    /// Decodes the chunk table that `record` refers to. The table's hash is verified again, because
    /// the table determines the content of the whole blob.
    pub fn decode(record: ListRecord, table: &[u8]) -> Result<Self, Error> {
        let damaged = || Error::Corrupt(record.table);
        let intact = table.split_first().filter(|_| record.table.is_of(table));
        let (version, entries) = intact.ok_or_else(damaged)?;
        check_version(*version)?;
        let (entries, rest) = entries.as_chunks::<ENTRY_BYTES>();
        let chunk = |entry: &[u8; ENTRY_BYTES]| Digest {
            hash: std::array::from_fn(|index| entry[index]),
            size: u32::from_be_bytes(std::array::from_fn(|index| entry[32 + index])).into(),
            space: record.blob.space,
        };
        let chunks: Vec<_> = entries.iter().map(chunk).collect();
        let sizes = || chunks.iter().map(|chunk| chunk.size);
        let is_valid = rest.is_empty()
            && sizes().all(|size| (1..=SMALL_BLOB_BYTES).contains(&size))
            && sizes().sum::<u64>() == record.blob.size;
        is_valid
            .then_some(Self { record, chunks })
            .ok_or_else(damaged)
    }

    /// Returns the chunks in order. The same chunk may occur more than once.
    #[must_use]
    pub fn chunks(&self) -> &[Digest] {
        &self.chunks
    }

    /// Returns the digest of the chunk table.
    #[must_use]
    pub fn table(&self) -> Digest {
        self.record.table
    }

    /// Returns the digest of the whole blob.
    #[must_use]
    pub fn blob(&self) -> Digest {
        self.record.blob
    }

    /// Returns the digests of everything that is stored for the blob: record, table and chunks.
    pub fn parts(&self) -> impl Iterator<Item = Digest> {
        let own = [ListRecord::key(self.record.blob), self.record.table];
        own.into_iter().chain(self.chunks.iter().copied())
    }
}

fn check_version(version: u8) -> Result<(), Error> {
    match version {
        VERSION => Ok(()),
        _ => Err(Error::Unsupported(format!(
            "a chunk list has version {version}, and this node reads {VERSION}"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::digest::hex;

    fn example() -> (ChunkList, [Verified; 2]) {
        let chunks = vec![Digest::of(b"we"), Digest::of(b"ir!")];
        ChunkList::encode(Digest::of(b"weir!").into(), chunks, false)
    }

    #[test]
    fn the_format_is_stable() {
        let (list, [table, record]) = example();
        let [we, ir, whole] =
            [&b"we"[..], b"ir!", b"weir!"].map(|bytes| Digest::of(bytes).hash_hex());
        assert_eq!(hex(table.bytes()), format!("01{we}00000002{ir}00000003"));
        let table_hash = table.digest().hash_hex();
        let body = format!("{whole}01000000000000000000000000000005{table_hash}0000000000000049");
        let checksum = &Digest::of(&record.bytes()[..88]).hash_hex()[..32];
        assert_eq!(hex(record.bytes()), format!("{body}{checksum}"));

        assert_eq!(record.digest(), ListRecord::key(list.blob()));
        let decoded = ListRecord::decode(record.digest(), record.bytes()).unwrap();
        assert_eq!(ChunkList::decode(decoded, table.bytes()).unwrap(), list);
    }

    #[test]
    fn every_damaged_byte_is_detected() {
        let (list, [table, record]) = example();
        let flip = |blob: &Verified, at: usize| {
            let mut bytes = blob.bytes().to_vec();
            bytes[at] ^= 1;
            bytes
        };
        for at in 0..record.bytes().len() {
            let damaged = flip(&record, at);
            assert!(ListRecord::decode(record.digest(), &damaged).is_err());
            assert!(Verified::check(record.digest(), damaged.into()).is_err());
        }
        for at in 0..table.bytes().len() {
            assert!(ChunkList::decode(list.record, &flip(&table, at)).is_err());
        }
    }
}
