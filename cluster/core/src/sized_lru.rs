//! An LRU cache for entries of different sizes.

use std::hash::{Hash, RandomState};

use lru::LruCache;

/// An LRU cache that tracks the total size of its entries, in a unit that the caller chooses.
///
/// Inserting never evicts. The caller does that with `shrink_to` or `pop_lru`, so its limit may
/// change over time.
pub struct SizedLru<K, V> {
    /// Each value with its size.
    entries: LruCache<K, (V, u64), RandomState>,
    size: u64,
}

impl<K: Hash + Eq, V> Default for SizedLru<K, V> {
    fn default() -> Self {
        Self {
            entries: LruCache::unbounded_with_hasher(RandomState::new()),
            size: 0,
        }
    }
}

impl<K: Hash + Eq, V> SizedLru<K, V> {
    /// Returns the total size of all entries.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns a value, and makes it the most recently used one.
    pub fn get(&mut self, key: &K) -> Option<&mut V> {
        self.entries.get_mut(key).map(|(value, _)| value)
    }

    /// Returns a value without changing the eviction order.
    pub fn peek(&self, key: &K) -> Option<&V> {
        self.entries.peek(key).map(|(value, _)| value)
    }

    /// Returns the least recently used value without changing the eviction order.
    #[must_use]
    pub fn peek_lru(&self) -> Option<&V> {
        self.entries.peek_lru().map(|(_, (value, _))| value)
    }

    /// Inserts or replaces a value, and makes it the most recently used one.
    pub fn insert(&mut self, key: K, value: V, size: u64) {
        self.size += size;
        if let Some((_, replaced_size)) = self.entries.put(key, (value, size)) {
            self.size -= replaced_size;
        }
    }

    /// Removes and returns the least recently used value.
    pub fn pop_lru(&mut self) -> Option<V> {
        let (_, (value, size)) = self.entries.pop_lru()?;
        self.size -= size;
        Some(value)
    }

    /// Evicts the least recently used entries until the total size is at most `limit`. The most
    /// recently used entry always stays, even if it exceeds the limit by itself.
    pub fn shrink_to(&mut self, limit: u64) {
        while self.size > limit && self.entries.len() > 1 {
            self.pop_lru();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three_entries() -> SizedLru<u8, char> {
        let mut cache = SizedLru::default();
        for (key, value) in [(1, 'a'), (2, 'b'), (3, 'c')] {
            cache.insert(key, value, 10);
        }
        cache
    }

    #[test]
    fn the_size_follows_replacements_and_removals() {
        let mut cache = three_entries();
        cache.insert(1, 'd', 5);
        assert_eq!(cache.size(), 25);
        assert_eq!((cache.pop_lru(), cache.size()), (Some('b'), 15));
    }

    #[test]
    fn getting_protects_an_entry_from_eviction_and_peeking_does_not() {
        let mut cache = three_entries();
        assert_eq!(cache.get(&1), Some(&mut 'a'));
        assert_eq!(cache.peek(&2), Some(&'b'));
        cache.shrink_to(20);
        assert_eq!((cache.peek(&2), cache.peek_lru()), (None, Some(&'c')));
    }

    #[test]
    fn the_newest_entry_stays_even_if_it_exceeds_the_limit() {
        let mut cache = three_entries();
        cache.insert(4, 'd', 100);
        cache.shrink_to(20);
        assert_eq!((cache.size(), cache.peek_lru()), (100, Some(&'d')));
    }
}
