//! Cache of decompressed blobs and frames, for those that several clients read.
//!
//! Bytes enter it when they are decompressed for the second time, so a single pull displaces
//! nothing. It borrows memory from the share of the index, and gives it back as that grows.
//!
//! It does not know which blobs are stored: readers ask the index first.

use std::{
    hash::{BuildHasher, RandomState},
    sync::{
        Arc,
        atomic::{AtomicU16, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use lru::LruCache;
use parking_lot::Mutex;
use weir_core::{Digest, memory};

use crate::{clock::Clock, headroom::Headroom};

/// Most bytes of all entries.
const MAX_BYTES: u64 = 1 << 30;

/// The cache takes the unused share of the index divided by this. The index may grow at any time,
/// and entries of all sizes and ages cost the allocator about twice their bytes.
const UNUSED_DIVISOR: u64 = 8;

/// Smaller blobs are decompressed in about the time of a lookup here.
const MIN_BLOB_BYTES: u64 = 4 << 10;

/// An entry that nobody reads for so long is dropped.
const IDLE_SECONDS: u32 = 300;

/// Slots that remember first reads, on a large node.
const SLOTS: usize = 1 << 18;

/// Memory of an entry beside its bytes.
const ENTRY_BYTES: u64 = 192;

/// A small blob with offset 0, or the frame of a large one that begins at this offset.
pub(super) type Key = (Digest, u64);

/// See the [module](self).
pub(crate) struct DecodedCache {
    clock: Arc<Clock>,
    headroom: Arc<Headroom>,
    hasher: RandomState,
    /// A fingerprint of the key that was last decompressed in each slot.
    seen: Box<[AtomicU16]>,
    // A blocking mutex: held for map operations.
    entries: Mutex<Entries>,
}

struct Entries {
    by_use: LruCache<Key, Entry, RandomState>,
    bytes: u64,
}

struct Entry {
    bytes: Bytes,
    checksum: u32,
    last_use: u32,
}

impl DecodedCache {
    pub(crate) fn new(clock: Arc<Clock>, headroom: Arc<Headroom>) -> Self {
        let slots = 0..memory::scaled(SLOTS).max(1);
        Self {
            clock,
            headroom,
            hasher: RandomState::new(),
            seen: slots.map(|_| AtomicU16::new(0)).collect(),
            entries: Mutex::new(Entries::new()),
        }
    }

    /// The bytes, if they are here and match their checksum.
    pub(super) fn get(&self, key: Key) -> Option<Bytes> {
        let now = self.clock.now();
        let mut entries = self.entries.lock();
        let entry = entries.by_use.get_mut(&key)?;
        entry.last_use = now;
        let (bytes, checksum) = (entry.bytes.clone(), entry.checksum);
        drop(entries);
        (crc32c::crc32c(&bytes) == checksum).then_some(bytes)
    }

    /// Notes a read that has to decompress. `true` if its bytes should be [inserted](Self::insert).
    pub(super) fn is_wanted(&self, key: Key) -> bool {
        let hash = self.hasher.hash_one(key);
        let (slot, fingerprint) = (hash as usize % self.seen.len(), (hash >> 48) as u16 | 1);
        key.0.size >= MIN_BLOB_BYTES && self.seen[slot].swap(fingerprint, Relaxed) == fingerprint
    }

    pub(super) fn insert(&self, key: Key, bytes: &Bytes) {
        let entry = Entry {
            bytes: bytes.clone(),
            checksum: crc32c::crc32c(bytes),
            last_use: self.clock.now(),
        };
        let mut entries = self.entries.lock();
        entries.bytes += entry.cost();
        if let Some(replaced) = entries.by_use.put(key, entry) {
            entries.bytes -= replaced.cost();
        }
        drop(entries);
        self.trim();
    }

    /// Drops the entries that are idle, or no longer fit.
    pub(crate) fn trim(&self) {
        let limit = MAX_BYTES.min(self.headroom.unused_index_bytes() / UNUSED_DIVISOR);
        let now = self.clock.now();
        // The lock is released after each, so that readers never wait for many.
        while self.entries.lock().pop_oldest_unless(limit, now).is_some() {}
    }

    pub(crate) fn clear(&self) {
        let entries = std::mem::replace(&mut *self.entries.lock(), Entries::new());
        drop(entries);
    }

    #[cfg(test)]
    pub(crate) fn bytes(&self) -> u64 {
        self.entries.lock().bytes
    }
}

impl Entries {
    fn new() -> Self {
        let by_use = LruCache::unbounded_with_hasher(RandomState::new());
        Self { by_use, bytes: 0 }
    }

    /// Removes the least recently used entry, unless all fit and it is not idle.
    fn pop_oldest_unless(&mut self, limit: u64, now: u32) -> Option<Entry> {
        let (_, oldest) = self.by_use.peek_lru()?;
        if self.bytes <= limit && now.saturating_sub(oldest.last_use) < IDLE_SECONDS {
            return None;
        }
        let (_, oldest) = self.by_use.pop_lru()?;
        self.bytes -= oldest.cost();
        Some(oldest)
    }
}

impl Entry {
    fn cost(&self) -> u64 {
        self.bytes.len() as u64 + ENTRY_BYTES
    }
}
