//! In-memory index from blobs to the archive's packs that may contain them.
//!
//! The index takes 8 bytes per blob: a 40-bit fingerprint and the number of the pack. So a lookup
//! can return false positives, but never false negatives. The pack's table is authoritative.

use std::ops::Range;

use weir_core::Digest;

use super::pack::{PackFile, Table};

/// Bits for the pack number in an index row. This allows 16 million packs, or 1 PiB.
const PACK_BITS: u32 = 24;
const PACK_MASK: u64 = (1 << PACK_BITS) - 1;

/// Sorted table of blob fingerprints and pack numbers. See the [module](self).
#[derive(Clone, Default)]
pub(super) struct Index {
    packs: Vec<PackFile>,
    keys: Vec<u64>,
}

/// Builder that adds packs to an index and then sorts it.
pub(super) struct IndexBuilder(Index);

fn fingerprint(blob: Digest) -> u64 {
    let hash = u64::from_be_bytes(std::array::from_fn(|at| blob.hash[at]));
    // Copies in different namespaces are different blobs.
    let namespace = u64::from(blob.space.namespace).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (hash ^ namespace) & !PACK_MASK
}

impl Index {
    pub(super) fn packs(&self) -> &[PackFile] {
        &self.packs
    }

    /// Returns the number of rows. There is one for each entry and each list of each pack.
    pub(super) fn rows(&self) -> usize {
        self.keys.len()
    }

    /// Returns the range of rows whose fingerprint matches this blob.
    pub(super) fn rows_of(&self, blob: Digest) -> Range<usize> {
        let wanted = fingerprint(blob);
        let start = self.keys.partition_point(|key| *key < wanted);
        let rest = self.keys[start..].iter();
        start..start + rest.take_while(|key| *key & !PACK_MASK == wanted).count()
    }

    /// Returns the packs that may contain this blob.
    pub(super) fn packs_of(&self, blob: Digest) -> impl Iterator<Item = &PackFile> {
        let keys = self.keys[self.rows_of(blob)].iter();
        keys.map(|key| &self.packs[(key & PACK_MASK) as usize])
    }

    /// Starts building a new index from the packs for which `stays` returns `true`.
    pub(super) fn retaining(&self, stays: impl Fn(&PackFile) -> bool) -> IndexBuilder {
        let mut packs = Vec::new();
        let mut renumber = |pack: &PackFile| {
            packs.push(*pack);
            packs.len() as u64 - 1
        };
        let numbers = self.packs.iter();
        let numbers: Vec<_> = numbers
            .map(|file| stays(file).then(|| renumber(file)))
            .collect();
        let mut keys = Vec::with_capacity(self.keys.len());
        keys.extend(self.keys.iter().filter_map(|key| {
            let number = numbers[(key & PACK_MASK) as usize]?;
            Some(key & !PACK_MASK | number)
        }));
        IndexBuilder(Self { packs, keys })
    }
}

impl IndexBuilder {
    pub(super) fn add(&mut self, file: PackFile, table: &Table) {
        let Index { packs, keys } = &mut self.0;
        let number = packs.len() as u64;
        packs.push(file);
        keys.extend(table.blobs().map(|blob| fingerprint(blob) | number));
    }

    pub(super) fn finish(mut self) -> Index {
        // This sort merges runs, so adding one pack takes linear time.
        self.0.keys.sort();
        self.0.keys.shrink_to_fit();
        self.0
    }
}
