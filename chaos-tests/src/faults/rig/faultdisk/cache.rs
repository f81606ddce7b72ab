//! The write cache of a disk, which holds writes that are not durable yet. It does no I/O: it
//! returns the writes that become durable, and the caller stores them.

use rand::{RngExt, rngs::SmallRng};
use serde::{Deserialize, Serialize};

/// The unit in which writes are torn. File systems assume that a block is written atomically.
pub(crate) const BLOCK_BYTES: usize = 4096;

/// A write: bytes at an offset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Write {
    pub(super) offset: u64,
    pub(super) bytes: Vec<u8>,
}

/// Which unsynced writes survive a power cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Keep {
    /// No write survives.
    Nothing,
    /// Each write survives as a whole with a probability of 50%.
    Some,
    /// Each block of each write survives with a probability of 50%.
    Torn,
}

/// Unsynced writes, oldest first.
///
/// Reads see the latest write. A power cut may lose any of the writes, and a successful sync loses
/// none.
#[derive(Debug, Default)]
pub(super) struct Cache {
    cached: Vec<CachedWrite>,
}

#[derive(Debug)]
struct CachedWrite {
    write: Write,
    /// Whether a sync has failed since the write. A lost write stays readable but never becomes
    /// durable, as in a kernel or disk that drops data that it failed to write.
    is_lost: bool,
}

impl Cache {
    /// Adds a write.
    pub(super) fn write(&mut self, offset: u64, bytes: &[u8]) {
        let write = Write {
            offset,
            bytes: bytes.to_vec(),
        };
        self.cached.push(CachedWrite {
            write,
            is_lost: false,
        });
    }

    /// Returns the number of cached bytes.
    pub(super) fn bytes(&self) -> usize {
        self.cached
            .iter()
            .map(|cached| cached.write.bytes.len())
            .sum()
    }

    /// Applies the unsynced writes to `bytes`, which holds the durable data at `offset`.
    pub(super) fn overlay(&self, offset: u64, bytes: &mut [u8]) {
        for cached in &self.cached {
            let (from, to) = intersection(&cached.write, offset, bytes.len());
            if from < to {
                let target = (from - offset) as usize..(to - offset) as usize;
                bytes[target].copy_from_slice(cached.write.part(from, to));
            }
        }
    }

    /// Syncs the cache, and returns the writes that become durable.
    pub(super) fn sync(&mut self) -> Vec<Write> {
        let mut durable = Vec::new();
        let mut lost: Vec<CachedWrite> = Vec::new();
        for cached in self.cached.drain(..) {
            if cached.is_lost {
                lost.push(cached);
                continue;
            }
            // This write replaces any lost data in its range.
            let rest = lost.drain(..);
            lost = rest.flat_map(|old| old.without(&cached.write)).collect();
            durable.push(cached.write);
        }
        self.cached = lost;
        durable
    }

    /// Simulates a failed sync. The cached writes stay readable, but never become durable.
    pub(super) fn lose(&mut self) {
        for cached in &mut self.cached {
            cached.is_lost = true;
        }
    }

    /// Simulates a power cut, which empties the cache. Returns the writes that survive.
    pub(super) fn cut(&mut self, keep: Keep, rng: &mut SmallRng) -> Vec<Write> {
        let mut coin = || rng.random_bool(0.5);
        let cached = self.cached.drain(..).filter(|cached| !cached.is_lost);
        let writes = cached.map(|cached| cached.write);
        match keep {
            Keep::Nothing => Vec::new(),
            Keep::Some => writes.filter(|_| coin()).collect(),
            Keep::Torn => writes.flat_map(blocks).filter(|_| coin()).collect(),
        }
    }
}

impl Write {
    fn end(&self) -> u64 {
        self.offset + self.bytes.len() as u64
    }

    fn part(&self, from: u64, to: u64) -> &[u8] {
        &self.bytes[(from - self.offset) as usize..(to - self.offset) as usize]
    }
}

impl CachedWrite {
    /// Returns the parts of this write that `other` does not cover.
    fn without(self, other: &Write) -> Vec<CachedWrite> {
        let write = &self.write;
        let (from, to) = intersection(write, other.offset, other.bytes.len());
        if from >= to {
            return vec![self];
        }
        let sides = [(write.offset, from), (to, write.end())];
        let sides = sides.into_iter().filter(|(from, to)| from < to);
        sides
            .map(|(from, to)| CachedWrite {
                write: Write {
                    offset: from,
                    bytes: write.part(from, to).to_vec(),
                },
                is_lost: self.is_lost,
            })
            .collect()
    }
}

/// Returns the intersection of a write and a range as `(from, to)`. It is empty if `from >= to`.
fn intersection(write: &Write, offset: u64, length: usize) -> (u64, u64) {
    let from = write.offset.max(offset);
    (from, write.end().min(offset + length as u64))
}

/// Splits a write at block boundaries.
fn blocks(write: Write) -> Vec<Write> {
    let mut parts = Vec::new();
    let mut from = write.offset;
    while from < write.end() {
        let next = (from / BLOCK_BYTES as u64 + 1) * BLOCK_BYTES as u64;
        let to = next.min(write.end());
        parts.push(Write {
            offset: from,
            bytes: write.part(from, to).to_vec(),
        });
        from = to;
    }
    parts
}
