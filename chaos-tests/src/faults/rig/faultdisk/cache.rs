//! The write cache of a disk, which holds writes that are not durable yet. It does no I/O: it
//! returns the writes that become durable, and the caller stores them.

use rand::{RngExt, rngs::SmallRng};
use serde::{Deserialize, Serialize};

/// The unit in which writes are torn. File systems assume that a block is written atomically.
pub const BLOCK_BYTES: usize = 4096;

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

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    /// A disk of a few bytes under a cache.
    #[derive(Default)]
    struct SmallDisk {
        durable: [u8; 12],
        cache: Cache,
    }

    impl SmallDisk {
        fn take(&mut self, writes: Vec<Write>) {
            for write in writes {
                let from = write.offset as usize;
                self.durable[from..from + write.bytes.len()].copy_from_slice(&write.bytes);
            }
        }

        fn sync(&mut self) {
            let durable = self.cache.sync();
            self.take(durable);
        }

        fn view(&self) -> [u8; 12] {
            let mut bytes = self.durable;
            self.cache.overlay(0, &mut bytes);
            bytes
        }
    }

    #[test]
    fn reads_see_the_latest_write_and_only_synced_writes_are_durable() {
        let mut disk = SmallDisk::default();
        disk.cache.write(2, &[1; 4]);
        disk.sync();
        disk.cache.write(4, &[2; 4]);
        disk.cache.write(5, &[3; 1]);
        assert_eq!(disk.view(), [0, 0, 1, 1, 2, 3, 2, 2, 0, 0, 0, 0]);
        let mut part = [9; 3];
        part.copy_from_slice(&disk.durable[3..6]);
        disk.cache.overlay(3, &mut part);
        assert_eq!(part, [1, 2, 3]);
        assert_eq!(disk.durable, [0, 0, 1, 1, 1, 1, 0, 0, 0, 0, 0, 0]);
        let left = disk
            .cache
            .cut(Keep::Nothing, &mut SmallRng::seed_from_u64(1));
        assert!(left.is_empty() && disk.cache.bytes() == 0);
        assert_eq!(disk.view(), disk.durable);
    }

    /// If a failed sync kept its writes for the next one, a program that retries the sync would
    /// lose nothing, unlike on a real disk.
    #[test]
    fn writes_lost_by_a_failed_sync_are_readable_but_never_durable() {
        let mut disk = SmallDisk::default();
        disk.cache.write(0, &[1; 8]);
        disk.cache.lose();
        disk.cache.write(3, &[2; 2]);
        disk.sync();
        assert_eq!(disk.view(), [1, 1, 1, 2, 2, 1, 1, 1, 0, 0, 0, 0]);
        assert_eq!(disk.durable, [0, 0, 0, 2, 2, 0, 0, 0, 0, 0, 0, 0]);
        // A later synced write hides the lost data.
        disk.cache.write(4, &[3; 1]);
        disk.sync();
        assert_eq!(disk.view()[3..6], [2, 3, 1]);
        let mut rng = SmallRng::seed_from_u64(3);
        assert!(disk.cache.cut(Keep::Some, &mut rng).is_empty());
        assert_eq!(disk.view(), [0, 0, 0, 2, 3, 0, 0, 0, 0, 0, 0, 0]);
    }

    #[test]
    fn a_power_cut_keeps_a_seeded_subset_of_writes_or_blocks() {
        let block = BLOCK_BYTES as u64;
        let cut = |keep, seed| {
            let mut cache = Cache::default();
            for number in 0..40_u64 {
                // Half a block, two blocks, half a block.
                let bytes = vec![number as u8; 3 * BLOCK_BYTES];
                cache.write(number * 4 * block + block / 2, &bytes);
            }
            cache.cut(keep, &mut SmallRng::seed_from_u64(seed))
        };
        let some = cut(Keep::Some, 7);
        assert!((8..=32).contains(&some.len()), "{}", some.len());
        assert!(some.iter().all(|one| one.bytes.len() == 3 * BLOCK_BYTES));
        let torn = cut(Keep::Torn, 7);
        assert!((50..=110).contains(&torn.len()), "{}", torn.len());
        for part in &torn {
            let blocks = (part.offset / block, (part.end() - 1) / block);
            assert_eq!(blocks.0, blocks.1, "a part lies in one block");
        }
        let of_first = torn.iter().filter(|part| part.bytes[0] == 0).count();
        assert!(torn.len() > some.len() && of_first <= 4);
        assert_eq!(torn, cut(Keep::Torn, 7));
        assert_ne!(torn, cut(Keep::Torn, 8));
        assert!(cut(Keep::Nothing, 7).is_empty());
    }

    /// After any sequence of writes, syncs and failed syncs, reads match a plain array.
    #[test]
    fn reads_match_a_plain_array() {
        for seed in 0..200 {
            let mut rng = SmallRng::seed_from_u64(seed);
            let (mut disk, mut plain) = (SmallDisk::default(), [0; 12]);
            for value in 1..60_u8 {
                let from = rng.random_range(0..12);
                let to = from + rng.random_range(1..=12 - from);
                plain[from..to].fill(value);
                disk.cache.write(from as u64, &vec![value; to - from]);
                match rng.random_range(0..6) {
                    0 => disk.sync(),
                    1 => disk.cache.lose(),
                    _ => {}
                }
                assert_eq!(disk.view(), plain, "seed {seed}, write {value}");
            }
        }
    }
}
