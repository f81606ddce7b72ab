//! Blocks of a sorted table: entries in ascending order, with prefix compression of keys.
//!
//! ```text
//!   entry   shared:u32 rest:u32 value:u32 │ rest of the key │ value      little-endian lengths
//! ```
//!
//! The first `shared` bytes of a key are the same as in the previous key of the block.

use std::{io, ops::Range};

use super::damaged;

/// Size in bytes at which a block is full. A lookup reads one block on each level of the tree.
const BLOCK_BYTES: usize = 4 << 10;

/// A block that is being filled.
#[derive(Default)]
pub(super) struct BlockBuilder {
    pub(super) bytes: Vec<u8>,
    pub(super) last_key: Vec<u8>,
    entries: usize,
}

impl BlockBuilder {
    pub(super) fn push(&mut self, key: &[u8], value: &[u8]) {
        let pairs = key.iter().zip(&self.last_key);
        let shared = pairs.take_while(|(new, last)| new == last).count();
        let rest = &key[shared..];
        for len in [shared, rest.len(), value.len()] {
            self.bytes.extend_from_slice(&(len as u32).to_le_bytes());
        }
        self.bytes.extend_from_slice(rest);
        self.bytes.extend_from_slice(value);
        self.last_key.truncate(shared);
        self.last_key.extend_from_slice(rest);
        self.entries += 1;
    }

    /// Returns `true` if the block has reached its size and has at least two entries. Without the
    /// second condition, long keys would create an unbounded number of levels.
    pub(super) fn is_full(&self) -> bool {
        self.bytes.len() >= BLOCK_BYTES && self.entries >= 2
    }
}

/// A cursor over the entries of one block.
pub(super) struct Block {
    bytes: Vec<u8>,
    key: Vec<u8>,
    value: Range<usize>,
}

impl Block {
    /// Creates a cursor that is positioned before the first entry.
    pub(super) fn new(bytes: Vec<u8>) -> Self {
        let key = Vec::new();
        let value = 0..0;
        Self { bytes, key, value }
    }

    /// Advances to the next entry whose key is at least `start_key`. Returns `false` if there is
    /// none.
    pub(super) fn advance_to(&mut self, start_key: &[u8]) -> io::Result<bool> {
        while self.value.end < self.bytes.len() {
            self.step()
                .ok_or_else(|| damaged("an entry is truncated"))?;
            if self.key() >= start_key {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub(super) fn key(&self) -> &[u8] {
        &self.key
    }

    pub(super) fn value(&self) -> &[u8] {
        &self.bytes[self.value.clone()]
    }

    fn step(&mut self) -> Option<()> {
        let len = |bytes: &[u8; 4]| u32::from_le_bytes(*bytes) as usize;
        let (shared, left) = self.bytes[self.value.end..].split_first_chunk()?;
        let (rest, left) = left.split_first_chunk()?;
        let (value, left) = left.split_first_chunk()?;
        let (rest, left) = left.split_at_checked(len(rest))?;
        let start = self.bytes.len() - left.len();
        self.value = start..start + left.get(..len(value))?.len();
        self.key.truncate(len(shared));
        self.key.extend_from_slice(rest);
        Some(())
    }
}
