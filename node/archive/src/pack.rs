//! Encodes and parses packs (docs/formats.md). Performs no I/O.
//!
//! ```text
//! name    packs/ID-TABLEBYTES-TABLEHASH.pack
//! table   "weirpack", version u8, id u64, number of entries u32
//!         entry: digest [46], stored length u32
//!         list:  digest [46], number of pieces u32, and for each: hash [32], size u64
//! body    the entries in order; one that is shorter than its blob is zstd frames
//! ```
//!
//! The name contains the hash of the table, and the table the hash of every entry, so no other
//! checksums are needed.

use std::ops::Range;

use anyhow::{Context, ensure};
use bytes::Bytes;
use weir_core::{
    Digest,
    blob::{Frame, SMALL_BLOB_BYTES, Verified},
    types::digest::{NAME_BYTES, PACKED_BYTES},
};
use weir_metadata::archive::PackId;

use super::bucket::Object;

pub(super) const DIRECTORY: &str = "packs";

const MAGIC: &[u8] = b"weirpack\x01";
const HEADER_BYTES: usize = MAGIC.len() + 8 + 4;
const ROW_BYTES: usize = PACKED_BYTES + 4;

/// Table size at which a pack is considered full. This is about 84,000 entries.
const FULL_TABLE_BYTES: usize = 4 << 20;

/// Maximum size of a table that is read. This is enough for the list of a 1 TiB blob.
const MAX_TABLE_BYTES: u64 = 256 << 20;

const ZSTD_LEVEL: i32 = 3;

/// A pack as the listing of the bucket shows it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct PackFile {
    pub(super) id: PackId,
    pub(super) table: Digest,
    pub(super) size: u64,
}

/// A blob of at most 1 MiB in a pack.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Entry {
    pub(super) blob: Digest,
    pub(super) offset: u64,
    pub(super) len: u32,
    /// Index of the entry in the pack's table.
    pub(super) number: u32,
}

/// A blob above 1 MiB, stored as the list of its pieces. The pieces are entries in any pack.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct List {
    pub(super) blob: Digest,
    pub(super) pieces: Vec<Digest>,
}

/// The table of contents of a pack.
#[derive(Default, Debug)]
pub(super) struct Table {
    /// The pack's entries, sorted by offset.
    pub(super) entries: Vec<Entry>,
    /// The blobs of the entries that a truncated pack has lost, in whole or in part.
    pub(super) cut_off: Vec<Digest>,
    /// The pack's lists of large blobs, sorted by digest.
    pub(super) lists: Vec<List>,
    /// Indices of `entries`, sorted by digest.
    by_digest: Vec<u32>,
}

/// A pack that is being filled.
#[derive(Default)]
pub(super) struct PackBuilder {
    entries: Vec<u8>,
    lists: Vec<u8>,
    body: Vec<Bytes>,
    body_bytes: u64,
}

impl PackFile {
    /// Parses an object of a listing. Returns `None` if it is not a pack.
    pub(super) fn of(object: &Object) -> Option<Self> {
        let name = object.name.strip_prefix(DIRECTORY)?.strip_prefix('/')?;
        let (id, rest) = name.strip_suffix(".pack")?.split_once('-')?;
        let (bytes, hash) = rest.split_once('-')?;
        let file = Self {
            id: PackId(u64::from_str_radix(id, 16).ok()?),
            table: Digest::parse(hash, bytes.parse().ok()?).ok()?,
            size: object.size,
        };
        let is_plausible = (HEADER_BYTES as u64..=MAX_TABLE_BYTES).contains(&file.table.size);
        (is_plausible && file.name() == object.name).then_some(file)
    }

    pub(super) fn name(&self) -> String {
        let id = self.id.0;
        let bytes = self.table.size;
        let hash = self.table.hash_hex();
        format!("{DIRECTORY}/{id:016x}-{bytes}-{hash}.pack")
    }
}

impl Entry {
    pub(super) fn range(&self) -> Range<u64> {
        self.offset..self.offset + u64::from(self.len)
    }

    /// Returns the bytes that this entry takes in its pack, including its table row.
    pub(super) fn weight(&self) -> u64 {
        ROW_BYTES as u64 + u64::from(self.len)
    }

    /// Decompresses and verifies the stored bytes. Returns `None` if they are damaged.
    pub(super) fn decode(&self, stored: Bytes) -> Option<Bytes> {
        let size = self.blob.size as usize;
        let bytes = if stored.len() == size {
            stored
        } else {
            zstd::bulk::decompress(&stored, size).ok()?.into()
        };
        self.blob.is_of(&bytes).then_some(bytes)
    }
}

impl List {
    /// Returns the bytes that this list takes in its pack.
    pub(super) fn weight(&self) -> u64 {
        (ROW_BYTES + self.pieces.len() * NAME_BYTES) as u64
    }
}

/// Compresses blobs for a pack, reusing the frames that the nodes have already compressed. A blob
/// that does not shrink is stored uncompressed.
pub(super) fn encode(blobs: Vec<Verified>) -> std::io::Result<Vec<(Digest, Bytes)>> {
    let mut compressor = zstd::bulk::Compressor::new(ZSTD_LEVEL)?;
    let mut encoded = Vec::with_capacity(blobs.len());
    for blob in blobs {
        let mut compressed = Vec::new();
        for frame in blob.frames() {
            match frame {
                Frame::Zstd { bytes, .. } => compressed.extend_from_slice(bytes),
                Frame::Plain(bytes) => compressed.extend(compressor.compress(bytes)?),
            }
        }
        if compressed.is_empty() {
            compressed = compressor.compress(blob.bytes())?;
        }
        let stored = if compressed.len() < blob.bytes().len() {
            &compressed[..]
        } else {
            blob.bytes()
        };
        // Copy the bytes, since they may be part of a larger buffer that the pack must not keep
        // alive.
        encoded.push((blob.digest(), Bytes::copy_from_slice(stored)));
    }
    Ok(encoded)
}

impl PackBuilder {
    pub(super) fn add(&mut self, blob: Digest, stored: Bytes) {
        blob.pack_into(&mut self.entries);
        self.entries.extend((stored.len() as u32).to_be_bytes());
        self.body_bytes += stored.len() as u64;
        self.body.push(stored);
    }

    pub(super) fn add_list(&mut self, list: &List) {
        list.blob.pack_into(&mut self.lists);
        self.lists.extend((list.pieces.len() as u32).to_be_bytes());
        for piece in &list.pieces {
            piece.pack_name_into(&mut self.lists);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.lists.is_empty()
    }

    pub(super) fn is_full(&self, pack_bytes: u64) -> bool {
        self.body_bytes >= pack_bytes || self.entries.len() + self.lists.len() >= FULL_TABLE_BYTES
    }

    /// Finishes the pack, and returns its descriptor, its table and its body.
    pub(super) fn finish(self, id: PackId) -> (PackFile, Verified, Vec<Bytes>) {
        let count = (self.body.len() as u32).to_be_bytes();
        let table = [
            MAGIC,
            &id.0.to_be_bytes(),
            &count,
            &self.entries,
            &self.lists,
        ];
        let table = Verified::of(table.concat().into());
        let file = PackFile {
            id,
            table: table.digest(),
            size: table.digest().size + self.body_bytes,
        };
        (file, table, self.body)
    }
}

impl Table {
    /// Parses and verifies the table of a pack. An error describes the damage.
    pub(super) fn parse(file: &PackFile, bytes: &[u8]) -> anyhow::Result<Self> {
        ensure!(file.table.is_of(bytes), "its table does not match its name");
        let mut rest = bytes.strip_prefix(MAGIC).context("its format is unknown")?;
        ensure!(
            take(&mut rest, 8)? == file.id.0.to_be_bytes(),
            "it was renamed"
        );
        let mut table = Self::default();
        let mut offset = file.table.size;
        for place in 0..number(&mut rest)? {
            let blob = digest(&mut rest)?;
            let len = number(&mut rest)?;
            let is_valid = u64::from(len) <= blob.size && blob.size <= SMALL_BLOB_BYTES;
            ensure!(is_valid, "an entry is too long");
            let entry = Entry {
                blob,
                offset,
                len,
                number: place,
            };
            offset = entry.range().end;
            if offset <= file.size {
                table.entries.push(entry)
            } else {
                table.cut_off.push(blob)
            }
        }
        while !rest.is_empty() {
            let blob = digest(&mut rest)?;
            let count = number(&mut rest)?;
            let names = take(&mut rest, count as usize * NAME_BYTES)?.chunks(NAME_BYTES);
            let pieces = names.map(|name| Digest::unpack_name(name, 0, blob.space));
            let pieces: Vec<_> = pieces.collect();
            let is_valid = pieces.iter().all(|piece| piece.size <= SMALL_BLOB_BYTES)
                && pieces.iter().map(|piece| piece.size).sum::<u64>() == blob.size;
            ensure!(is_valid, "a list does not add up to its blob");
            table.lists.push(List { blob, pieces });
        }
        table.lists.sort_unstable_by_key(|list| list.blob);
        table.by_digest = (0..table.entries.len() as u32).collect();
        let entries = &table.entries;
        table
            .by_digest
            .sort_unstable_by_key(|at| entries[*at as usize].blob);
        Ok(table)
    }

    pub(super) fn entry(&self, blob: Digest) -> Option<Entry> {
        let entry = |at: &u32| self.entries[*at as usize];
        let place = self
            .by_digest
            .binary_search_by_key(&blob, |at| entry(at).blob);
        Some(entry(&self.by_digest[place.ok()?]))
    }

    pub(super) fn list(&self, blob: Digest) -> Option<&List> {
        let place = self.lists.binary_search_by_key(&blob, |list| list.blob);
        Some(&self.lists[place.ok()?])
    }

    /// Returns the digests of all entries and lists.
    pub(super) fn blobs(&self) -> impl Iterator<Item = Digest> {
        let lists = self.lists.iter().map(|list| list.blob);
        self.entries.iter().map(|entry| entry.blob).chain(lists)
    }
}

fn take<'a>(rest: &mut &'a [u8], len: usize) -> anyhow::Result<&'a [u8]> {
    rest.split_off(..len).context("its table is truncated")
}

fn number(rest: &mut &[u8]) -> anyhow::Result<u32> {
    Ok(u32::from_be_bytes(take(rest, 4)?.try_into()?))
}

fn digest(rest: &mut &[u8]) -> anyhow::Result<Digest> {
    Ok(Digest::unpack_at(take(rest, PACKED_BYTES)?, 0)?)
}

#[cfg(test)]
mod tests {
    use weir_core::{blob::FRAME_BYTES, testing::sample};

    use super::*;

    fn small_pack() -> (PackFile, Verified) {
        let blob = Digest {
            hash: [0xab; 32],
            size: 5,
            ..Digest::EMPTY
        };
        let mut builder = PackBuilder::default();
        builder.add(blob, Bytes::from_static(b"hello"));
        builder.add_list(&List {
            blob: Digest { size: 10, ..blob },
            pieces: vec![blob, blob],
        });
        let (file, table, _) = builder.finish(PackId(7));
        (file, table)
    }

    /// Packs of every release must stay readable.
    #[test]
    fn the_format_stays_as_it_is() {
        let (file, table) = small_pack();
        let name = |size: u8| [&[0xab; 32][..], &[0, 0, 0, 0, 0, 0, 0, size]].concat();
        let shared = [1, 1, 0, 0, 0, 0];
        let expected = [
            &b"weirpack\x01\0\0\0\0\0\0\0\x07\0\0\0\x01"[..],
            &shared,
            &name(5),
            &[0, 0, 0, 5],
            &shared,
            &name(10),
            &[0, 0, 0, 2],
            &name(5),
            &name(5),
        ];
        assert_eq!(table.bytes()[..], expected.concat());
        let hash = table.digest().hash_hex();
        assert_eq!(
            file.name(),
            format!("packs/0000000000000007-201-{hash}.pack")
        );
        let parsed = Table::parse(&file, table.bytes()).unwrap();
        assert_eq!(parsed.entries[0].range(), 201..206);
        assert_eq!(parsed.lists[0].pieces.len(), 2);
    }

    #[test]
    fn damaged_tables_are_rejected_even_under_a_matching_name() {
        let (file, table) = small_pack();
        let truncated = Table::parse(&PackFile { size: 205, ..file }, table.bytes()).unwrap();
        assert_eq!((truncated.entries.len(), truncated.cut_off.len()), (0, 1));
        // At 71 bytes, the table ends after its entries.
        for len in (0..table.bytes().len()).filter(|len| *len != 71) {
            let bytes = &table.bytes()[..len];
            assert!(Table::parse(&file, bytes).is_err());
            let renamed = PackFile {
                table: Digest::of(bytes),
                size: len as u64 + 5,
                ..file
            };
            assert!(Table::parse(&renamed, bytes).is_err(), "cut at {len}");
        }
    }

    #[test]
    fn the_frames_of_the_nodes_are_stored_as_they_are() {
        let text = "weir ".repeat(FRAME_BYTES / 5 + 1);
        let bytes = Bytes::from([&text.as_bytes()[..FRAME_BYTES], &sample(1, 1_000)].concat());
        let frames = Frame::compress_all(&bytes, -5);
        let read = Verified::check_all_frames(&[Ok((Digest::of(&bytes), frames.clone()))]);
        let (blob, stored) = encode(read.into_iter().flatten().collect())
            .unwrap()
            .remove(0);
        assert!(stored.starts_with(frames[0].encoded()) && !frames[1].is_compressed());
        let entry = Entry {
            blob,
            offset: 0,
            len: stored.len() as u32,
            number: 0,
        };
        assert_eq!(entry.decode(stored), Some(bytes));
    }

    #[test]
    fn other_objects_are_not_taken_for_packs() {
        let (file, _) = small_pack();
        let size = 206;
        let tag = Default::default();
        let of = |name: String| PackFile::of(&Object { name, size, tag });
        assert_eq!(of(file.name()), Some(file));
        assert_eq!(of(file.name() + ".bak"), None);
        assert_eq!(of(file.name().replace("/0000", "/")), None);
        assert_eq!(of("packs/readme.txt".into()), None);
    }
}
