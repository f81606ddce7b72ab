//! The in-memory index: digest → extent on disk, last use and lease.
//!
//! The index contains only durable blobs. Leases and access times are atomics, so finding blobs and
//! renewing their leases takes only shared locks. Eviction checks the lease and removes the entry
//! under the exclusive lock, so a granted lease is never overlooked.

mod counts;
mod lookup;
mod retained;
mod rewrite;
mod table;
mod touch;
mod versions;

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, AtomicU32, AtomicU64},
};

use hashbrown::HashTable;
use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use weir_core::{
    Digest,
    blob::{Lease, SMALL_BLOB_BYTES},
};

use self::{counts::Counts, table::Table};
pub(crate) use self::{counts::SegmentUse, touch::Touch};
use crate::{
    layout::{
        Extent, FileExtent, Footprint, Location, SmallKey,
        checkpoint::{self, SHARDS},
        u64_at,
    },
    lease_state::{AtomicLeaseState, LeaseState},
};

/// The index entry of a blob in a segment. It takes 64 bytes, which matters because there are
/// millions.
pub(crate) struct SmallEntry {
    pub(crate) key: SmallKey,
    pub(crate) extent: Extent,
    pub(crate) lease_state: AtomicLeaseState,
}

/// The index entry of a blob in its own file. The digest determines the file's name.
pub(crate) struct LargeEntry {
    pub(crate) digest: Digest,
    pub(crate) extent: FileExtent,
    pub(crate) lease_state: AtomicLeaseState,
}

#[derive(Default)]
pub(crate) struct Shard {
    pub(crate) small: Table,
    pub(crate) large: HashTable<LargeEntry>,
}

/// A sharded map from digest to extent, last use and lease.
pub(crate) struct Index {
    shards: Box<[RwLock<Shard>]>,
    /// A random salt that prevents clients from choosing digests that collide in the hash tables.
    salt: [u64; 2],
    /// The store time until which every blob counts as leased, because earlier leases may be
    /// unknown after a crash.
    lease_floor: AtomicU32,
    /// The store time of the crash that preceded this start, or 0 if there was none.
    crashed: AtomicU32,
    /// The duration in seconds of the lease that uploads and reads grant.
    lease_seconds: AtomicU32,
    /// The latest retention pass whose marks have all reached this node.
    pass: AtomicU32,
    /// `true` if a retention pass has ever marked a blob in this store.
    has_marks: AtomicBool,
    /// `true` if the compressor has ever examined a blob in this store.
    has_encodings: AtomicBool,
    /// The retention pass that will restore the marks lost in a crash, or 0 if none were lost.
    marks_lost_until: AtomicU32,
    counts: Counts,
    retained: retained::Retained,
    /// The segments from which superseded records were dropped. The blocking mutex is held only to
    /// add or take entries.
    superseded: Mutex<BTreeSet<u32>>,
    /// The number of damaged records that were removed, but that the last checkpoint may still
    /// list. A restart would report their blobs as present again.
    pub(crate) unsaved_damage: AtomicU64,
}

impl SmallEntry {
    pub(crate) fn new(key: SmallKey, extent: Extent, lease_state: LeaseState) -> Self {
        Self {
            key,
            extent,
            lease_state: AtomicLeaseState::new(lease_state),
        }
    }

    pub(crate) fn digest(&self) -> Digest {
        self.key.digest()
    }

    pub(crate) fn footprint(&self) -> Footprint {
        self.extent.footprint(self.key.size())
    }

    fn is(&self, digest: &Digest) -> bool {
        self.key.is(digest)
    }
}

impl Index {
    pub(crate) fn new() -> Self {
        Self {
            shards: (0..SHARDS).map(|_| RwLock::default()).collect(),
            salt: rand::random(),
            lease_floor: AtomicU32::new(0),
            crashed: AtomicU32::new(0),
            lease_seconds: AtomicU32::new(Lease::SHORT.seconds),
            pass: AtomicU32::new(0),
            has_marks: AtomicBool::new(false),
            has_encodings: AtomicBool::new(false),

            marks_lost_until: AtomicU32::new(0),
            retained: retained::Retained::default(),
            counts: Counts::new(),
            superseded: Mutex::default(),
            unsaved_damage: AtomicU64::new(0),
        }
    }

    /// Returns the blob counters.
    pub(crate) fn counts(&self) -> &Counts {
        &self.counts
    }

    /// Returns `true` if the blob is stored. Does not count as a use.
    pub(crate) fn contains(&self, digest: &Digest) -> bool {
        let shard = self.read(shard_of(&digest.hash));
        self.find_lease_state(&shard, digest).is_some()
    }

    /// Returns an upper bound on the size of a checkpoint of the current blobs.
    pub(crate) fn checkpoint_len(&self) -> u64 {
        checkpoint::max_len(self.counts.totals().0)
    }

    /// Returns the location of a small blob. Does not count as a use.
    pub(crate) fn locate(&self, digest: &Digest) -> Option<Location> {
        self.extent(digest).map(|extent| extent.location)
    }

    /// Returns the extent of a small blob. Does not count as a use.
    pub(crate) fn extent(&self, digest: &Digest) -> Option<Extent> {
        let shard = self.read(shard_of(&digest.hash));
        self.find_small(&shard, digest).map(|entry| entry.extent)
    }

    /// Adds a small blob, or updates its extent if it is already in the index.
    pub(crate) fn put_small(&self, digest: Digest, extent: Extent, lease_state: LeaseState) {
        self.note_mark(lease_state.pass);
        self.note_encoding(extent.encoding());
        let mut shard = self.write(shard_of(&digest.hash));
        match shard.small.find_mut(self.key(&digest.hash), &digest) {
            Some(held) => {
                self.set_extent(held, extent, lease_state);
                held.lease_state.merge(lease_state);
            }
            None => {
                let entry = SmallEntry::new(SmallKey::of(&digest), extent, lease_state);
                let segment = extent.location.segment;
                let footprint = entry.footprint();
                shard.small.insert(entry, |entry| self.key(&entry.key.hash));
                self.counts.added(&digest, footprint);
                self.counts.added_to(segment, lease_state, footprint);
                self.drop_superseded(&mut shard, &digest);
            }
        }
    }

    /// Adds a large blob, unless it is already in the index.
    pub(crate) fn put_large(&self, digest: Digest, extent: FileExtent, lease_state: LeaseState) {
        self.note_mark(lease_state.pass);
        self.note_encoding(extent.encoding());
        let mut shard = self.write(shard_of(&digest.hash));
        let entry = shard.large.entry(
            self.key(&digest.hash),
            |entry| entry.digest == digest,
            |entry| self.key(&entry.digest.hash),
        );
        if let hashbrown::hash_table::Entry::Vacant(free) = entry {
            free.insert(LargeEntry {
                digest,
                extent,
                lease_state: AtomicLeaseState::new(lease_state),
            });
            self.counts.added(&digest, extent.footprint(digest.size));
        }
    }

    /// Removes a small blob if it is at `location` and satisfies `condition`. Returns `true` if it
    /// was removed.
    pub(crate) fn remove_small_if(
        &self,
        digest: &Digest,
        location: Location,
        condition: impl FnOnce(&AtomicLeaseState) -> bool,
    ) -> bool {
        let mut shard = self.write(shard_of(&digest.hash));
        let key = self.key(&digest.hash);
        let found = shard.small.find(key, |entry| entry.is(digest));
        let removed = found
            .filter(|entry| entry.extent.location == location && condition(&entry.lease_state))
            .map(SmallEntry::footprint);
        if let Some(footprint) = removed {
            shard
                .small
                .remove(key, digest, |entry| self.key(&entry.key.hash));
            self.counts.removed(digest, footprint);
            self.counts.removed_from(location.segment, footprint);
        }
        removed.is_some()
    }

    /// Removes a large blob if it satisfies `condition`, and returns its extent.
    pub(crate) fn remove_large_if(
        &self,
        digest: &Digest,
        condition: impl FnOnce(&AtomicLeaseState) -> bool,
    ) -> Option<FileExtent> {
        let mut shard = self.write(shard_of(&digest.hash));
        let found = shard
            .large
            .find_entry(self.key(&digest.hash), |entry| entry.digest == *digest);
        match found {
            Ok(entry) if condition(&entry.get().lease_state) => {
                let (entry, _) = entry.remove();
                self.counts
                    .removed(digest, entry.extent.footprint(digest.size));
                Some(entry.extent)
            }
            _ => None,
        }
    }

    /// Calls `visit` for the lease state of each blob.
    pub(crate) fn each_lease_state(&self, mut visit: impl FnMut(&AtomicLeaseState)) {
        self.each_shard(|shard| {
            shard
                .small
                .iter()
                .for_each(|entry| visit(&entry.lease_state));
            shard
                .large
                .iter()
                .for_each(|entry| visit(&entry.lease_state));
        });
    }

    /// Calls `visit` for each shard in turn, holding that shard's read lock.
    pub(crate) fn each_shard(&self, visit: impl FnMut(&Shard)) {
        self.visit_shards(u64::MAX, visit);
    }

    /// Calls `visit` for each shard whose bit is set in the mask `shards`.
    pub(crate) fn visit_shards(&self, shards: u64, mut visit: impl FnMut(&Shard)) {
        for shard in (0..SHARDS).filter(|shard| shards & (1 << shard) != 0) {
            visit(&self.read(shard));
        }
    }

    /// Inserts small blobs from a checkpoint into one shard, after reserving capacity for
    /// `max_count` of them. The blobs must not be in the shard yet.
    pub(crate) fn fill(
        &self,
        shard: usize,
        max_count: usize,
        entries: impl Iterator<Item = SmallEntry>,
    ) {
        let mut held = self.write(shard);
        held.small
            .reserve(max_count, |entry| self.key(&entry.key.hash));
        for entry in entries {
            let segment = entry.extent.location.segment;
            let lease_state = entry.lease_state.load();
            self.note_mark(lease_state.pass);
            self.note_encoding(entry.extent.encoding());
            self.counts.added(&entry.digest(), entry.footprint());
            self.counts
                .added_to(segment, lease_state, entry.footprint());
            held.small.insert(entry, |entry| self.key(&entry.key.hash));
        }
    }

    /// Returns `true` if no shard is locked.
    #[cfg(test)]
    pub(crate) fn is_free(&self) -> bool {
        self.shards.iter().all(|shard| shard.try_write().is_some())
    }

    fn find_lease_state<'a>(
        &self,
        shard: &'a Shard,
        digest: &Digest,
    ) -> Option<&'a AtomicLeaseState> {
        if digest.size <= SMALL_BLOB_BYTES {
            self.find_small(shard, digest)
                .map(|entry| &entry.lease_state)
        } else {
            shard
                .large
                .find(self.key(&digest.hash), |entry| entry.digest == *digest)
                .map(|entry| &entry.lease_state)
        }
    }

    fn find_small<'a>(&self, shard: &'a Shard, digest: &Digest) -> Option<&'a SmallEntry> {
        let key = self.key(&digest.hash);
        shard.small.find(key, |entry| entry.is(digest))
    }

    fn key(&self, hash: &[u8; 32]) -> u64 {
        let left = u64_at(hash, 0) ^ self.salt[0];
        let right = u64_at(hash, 8) ^ self.salt[1];
        let product = u128::from(left) * u128::from(right);
        (product as u64) ^ ((product >> 64) as u64)
    }

    // These are blocking locks, held only for table operations and never across an await.
    fn read(&self, shard: usize) -> RwLockReadGuard<'_, Shard> {
        self.shards[shard].read()
    }

    fn write(&self, shard: usize) -> RwLockWriteGuard<'_, Shard> {
        self.shards[shard].write()
    }
}

/// Returns the shard that a hash belongs to. The mapping is the same in every process.
pub(crate) fn shard_of(hash: &[u8; 32]) -> usize {
    usize::from(hash[0]) * SHARDS / 256
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lease_state::{LeaseGrant, Renewal, Unsaved};

    #[test]
    fn an_entry_stays_small() {
        assert_eq!(size_of::<SmallEntry>(), 64);
        assert_eq!(size_of::<LargeEntry>(), 72);
    }

    #[test]
    fn a_lease_and_a_touch_each_hold_an_entry() {
        let index = Index::new();
        let digest = Digest::of(b"weir");
        let here = Location {
            segment: 1,
            offset: 2,
        };
        let until = |lease_end| LeaseGrant::until(lease_end);
        assert_eq!(index.touch(&digest, 5, until(10)), Touch::Absent);
        let lease_state = LeaseState {
            access: 5,
            lease_end: 10,
            pass: 0,
        };
        index.put_small(digest, Extent::example(here), lease_state);
        let is_protected = |now| {
            let mut claims = Vec::new();
            index.each_shard(|shard| {
                claims.extend(
                    shard
                        .small
                        .iter()
                        .map(|entry| entry.lease_state.load().is_protected(index.moment(now))),
                );
            });
            claims
        };
        assert_eq!(is_protected(9), [true]);
        assert_eq!(is_protected(10), [false]);
        let renewal = Renewal {
            digest,
            unsaved: Unsaved {
                lease_end: 14,
                pass: 0,
            },
        };
        assert_eq!(index.touch(&digest, 12, until(14)), Touch::Renewed(renewal));
        assert_eq!(is_protected(13), [true]);
        assert_eq!(is_protected(14), [false]);
        index.leases_saved(&[renewal]);
        // A shorter lease does not shorten the existing one.
        assert_eq!(index.touch(&digest, 12, until(13)), Touch::Present);
        assert_eq!(is_protected(13), [true]);
        let there = Location {
            segment: 2,
            offset: 2,
        };
        index.move_small(&digest, there, Extent::example(here));
        assert_eq!(index.locate(&digest), Some(here));
        index.move_small(&digest, here, Extent::example(there));
        assert_eq!(index.locate(&digest), Some(there));
        assert_eq!(is_protected(14), [false]);
        assert!(!index.remove_small_if(&digest, here, |_| true));
        assert!(!index.remove_small_if(&digest, there, |_| false));
        assert_eq!(index.counts().totals(), (1, 4));
        assert!(index.remove_small_if(&digest, there, |_| true));
        assert_eq!(index.counts().totals(), (0, 0));
    }
}
