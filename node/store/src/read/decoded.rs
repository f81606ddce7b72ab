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
use parking_lot::Mutex;
use weir_core::{Digest, memory, sized_lru::SizedLru};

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
    entries: Mutex<SizedLru<Key, Entry>>,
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
            entries: Mutex::default(),
        }
    }

    /// The bytes, if they are here and match their checksum.
    pub(super) fn get(&self, key: Key) -> Option<Bytes> {
        let now = self.clock.now();
        let mut entries = self.entries.lock();
        let entry = entries.get(&key)?;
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
        let size = bytes.len() as u64 + ENTRY_BYTES;
        self.entries.lock().insert(key, entry, size);
        self.trim();
    }

    /// Drops the entries that are idle, or no longer fit.
    pub(crate) fn trim(&self) {
        let limit = MAX_BYTES.min(self.headroom.unused_index_bytes() / UNUSED_DIVISOR);
        let now = self.clock.now();
        // The lock is released after each, so that readers never wait for many.
        while self.evict_one(limit, now).is_some() {}
    }

    /// Removes the least recently used entry if it is idle, or if the cache exceeds `limit`.
    fn evict_one(&self, limit: u64, now: u32) -> Option<Entry> {
        let mut entries = self.entries.lock();
        let idle_seconds = now.saturating_sub(entries.peek_lru()?.last_use);
        if entries.size() <= limit && idle_seconds < IDLE_SECONDS {
            return None;
        }
        entries.pop_lru()
    }

    pub(crate) fn clear(&self) {
        let entries = std::mem::take(&mut *self.entries.lock());
        drop(entries);
    }

    #[cfg(test)]
    pub(crate) fn bytes(&self) -> u64 {
        self.entries.lock().size()
    }
}
