//! Cache of the decompressed blobs and frames that several clients read.
//!
//! Data is cached when it is decompressed for the second time, so a single pull evicts nothing. The
//! cache borrows memory from the index's share, and returns it as the index grows.
//!
//! The cache does not know which blobs are still stored, so readers query the index first.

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

/// Maximum total size of all entries in bytes.
const MAX_BYTES: u64 = 1 << 30;

/// The cache may use the unused part of the index's share divided by this number. The index may
/// grow at any time, and entries of mixed sizes and ages cost the allocator about twice their size.
const UNUSED_DIVISOR: u64 = 8;

/// Minimum size of a cached blob in bytes. Decompressing a smaller one takes about as long as a
/// lookup.
const MIN_BLOB_BYTES: u64 = 4 << 10;

/// Time after which an entry that nobody reads is evicted.
const IDLE_SECONDS: u32 = 300;

/// Number of slots in the table that remembers first reads, on a large node.
const SLOTS: usize = 1 << 18;

/// Memory overhead of an entry in bytes, not counting its data.
const ENTRY_OVERHEAD_BYTES: u64 = 192;

/// Identifies a small blob (offset 0), or the frame of a large blob that begins at the offset.
pub(super) type Key = (Digest, u64);

/// Cache of decompressed data. See the [module](self).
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

    /// Returns the cached bytes, if there are any and they match their checksum.
    pub(super) fn get(&self, key: Key) -> Option<Bytes> {
        let now = self.clock.now();
        let mut entries = self.entries.lock();
        let entry = entries.get(&key)?;
        entry.last_use = now;
        let bytes = entry.bytes.clone();
        let checksum = entry.checksum;
        drop(entries);
        (crc32c::crc32c(&bytes) == checksum).then_some(bytes)
    }

    /// Records a read that has to decompress. Returns `true` if the same key was recently
    /// decompressed, so that its bytes should be [inserted](Self::insert).
    pub(super) fn is_wanted(&self, key: Key) -> bool {
        let hash = self.hasher.hash_one(key);
        let slot = hash as usize % self.seen.len();
        let fingerprint = (hash >> 48) as u16 | 1;
        key.0.size >= MIN_BLOB_BYTES && self.seen[slot].swap(fingerprint, Relaxed) == fingerprint
    }

    pub(super) fn insert(&self, key: Key, bytes: &Bytes) {
        let entry = Entry {
            bytes: bytes.clone(),
            checksum: crc32c::crc32c(bytes),
            last_use: self.clock.now(),
        };
        let size = bytes.len() as u64 + ENTRY_OVERHEAD_BYTES;
        self.entries.lock().insert(key, entry, size);
        self.trim();
    }

    /// Evicts the entries that are idle, or that exceed the current size limit.
    pub(crate) fn trim(&self) {
        let limit = MAX_BYTES.min(self.headroom.unused_index_bytes() / UNUSED_DIVISOR);
        let now = self.clock.now();
        // The lock is released after each entry, so that readers never wait for many evictions.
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
