//! Index in memory: digest → place on disk, last use and lease.
//!
//! Only durable blobs are in it. Its leases and last accesses are atomics, so
//! that finding blobs and renewing their leases takes shared locks only; an
//! entry is removed for eviction under the exclusive lock with its lease
//! checked there, so a lease that was granted is never overlooked.

use std::sync::atomic::{AtomicBool, AtomicU32};

use hashbrown::HashTable;
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use weir_cluster::{
    Digest, DigestFunction, Keyspace,
    blob::{Lease, SMALL_BLOB_BYTES},
    words::key::BlobKind,
};

use self::{
    counts::Counts,
    retention::{AtomicRetention, Retention},
    table::Table,
};
use super::segments::record;

pub(super) mod checkpoint;
pub(super) mod clock;
mod counts;
mod lookup;
pub(super) mod retention;
mod table;
mod touch;

pub(super) use lookup::{Prefix, prefix_of};
pub(super) use touch::{Renewal, Touch};

/// Enough that two threads seldom want the same one. Each has the blobs of 256
/// slots that follow one another.
pub(super) const SHARDS: usize = 64;

/// Place of a small blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Location {
    pub(super) segment: u32,
    /// Offset in the file, in units of 8 bytes.
    pub(super) offset: u32,
}

/// A blob in a segment. 60 bytes, of which a million are in memory.
pub(super) struct SmallEntry {
    pub(super) hash: [u8; 32],
    /// The size in three bytes, and above it kind and digest function: 0 for the SHA-256 blobs
    /// of the CAS.
    size_and_kind: u32,
    pub(super) namespace: u32,
    pub(super) location: Location,
    pub(super) retention: AtomicRetention,
}

/// A blob in a file of its own; its digest is its name.
pub(super) struct LargeEntry {
    pub(super) digest: Digest,
    pub(super) retention: AtomicRetention,
}

#[derive(Default)]
pub(super) struct Shard {
    pub(super) small: Table,
    pub(super) large: HashTable<LargeEntry>,
}

/// Map from digest to place, last use and lease.
pub(super) struct Index {
    shards: Box<[RwLock<Shard>]>,
    /// Keeps clients from choosing digests that collide in the tables.
    salt: [u64; 2],
    /// Every blob counts as leased until this store time: after a crash older
    /// leases may be unknown.
    lease_floor: AtomicU32,
    /// Store time of the crash before this start; 0 if there was none.
    crashed: AtomicU32,
    /// Seconds of the lease that uploads and reads grant.
    lease_seconds: AtomicU32,
    /// Last retention pass that has reached this node whole.
    pass: AtomicU32,
    /// `true` if a retention pass has ever kept a blob here.
    has_marks: AtomicBool,
    /// `true` if the cluster is known to run retention passes.
    expects_passes: AtomicBool,
    /// Pass that renews the marks that a crash has lost; 0 if none are.
    marks_lost_until: AtomicU32,
    counts: Counts,
}

/// Bits of a size in [`SmallEntry`].
const SIZE_BITS: u32 = 24;
const _: () = assert!(SMALL_BLOB_BYTES < 1 << SIZE_BITS);

impl SmallEntry {
    pub(super) fn new(digest: &Digest, location: Location, retention: Retention) -> Self {
        Self {
            hash: digest.hash,
            size_and_kind: size_and_kind(digest),
            namespace: digest.space.namespace,
            location,
            retention: AtomicRetention::new(retention),
        }
    }

    pub(super) fn size(&self) -> u32 {
        self.size_and_kind & ((1 << SIZE_BITS) - 1)
    }

    pub(super) fn digest(&self) -> Digest {
        Digest {
            hash: self.hash,
            size: u64::from(self.size()),
            space: space_of(self.size_and_kind >> SIZE_BITS, self.namespace),
        }
    }

    pub(super) fn is(&self, digest: &Digest) -> bool {
        self.hash == digest.hash
            && self.size_and_kind == size_and_kind(digest)
            && self.namespace == digest.space.namespace
    }
}

fn size_and_kind(digest: &Digest) -> u32 {
    digest.size as u32 | number_of(digest.space) << SIZE_BITS
}

/// Bit of action results in the number of a keyspace without its namespace.
const RESULTS: u32 = 1;
/// Bit of BLAKE3 there.
const BLAKE3: u32 = 2;

/// Number of a keyspace without its namespace, in one byte.
fn number_of(space: Keyspace) -> u32 {
    let kind = match space.kind {
        BlobKind::Cas => 0,
        BlobKind::ActionResult => RESULTS,
    };
    let function = match space.function {
        DigestFunction::Sha256 => 0,
        DigestFunction::Blake3 => BLAKE3,
    };
    kind | function
}

/// The keyspace with a number of [`number_of`].
fn space_of(number: u32, namespace: u32) -> Keyspace {
    let mut space = Keyspace::of_namespace(namespace);
    if number & BLAKE3 > 0 {
        space = space.hashed_by(DigestFunction::Blake3);
    }
    match number & RESULTS {
        0 => space,
        _ => space.results(),
    }
}

impl Index {
    pub(super) fn new() -> Self {
        Self {
            shards: (0..SHARDS).map(|_| RwLock::default()).collect(),
            salt: rand::random(),
            lease_floor: AtomicU32::new(0),
            crashed: AtomicU32::new(0),
            lease_seconds: AtomicU32::new(Lease::SHORT.seconds),
            pass: AtomicU32::new(0),
            has_marks: AtomicBool::new(false),
            expects_passes: AtomicBool::new(false),
            marks_lost_until: AtomicU32::new(0),
            counts: Counts::new(),
        }
    }

    /// Counters of the blobs.
    pub(super) fn counts(&self) -> &Counts {
        &self.counts
    }

    /// `true` if the blob is stored. Counts as no use.
    pub(super) fn contains(&self, digest: &Digest) -> bool {
        let shard = self.read(shard_of(&digest.hash));
        self.find_retention(&shard, digest).is_some()
    }

    /// Place of a small blob. Counts as no use.
    pub(super) fn locate(&self, digest: &Digest) -> Option<Location> {
        let shard = self.read(shard_of(&digest.hash));
        self.find_small(&shard, digest).map(|entry| entry.location)
    }

    /// Adds a small blob, or moves it to where it is now.
    pub(super) fn put_small(&self, digest: Digest, location: Location, retention: Retention) {
        self.note_mark(retention.pass);
        let mut shard = self.write(shard_of(&digest.hash));
        match shard.small.find_mut(self.key(&digest.hash), &digest) {
            Some(held) => {
                let judged = self.moment(0).judge(retention);
                self.counts
                    .moved(held.location.segment, location.segment, judged);
                held.location = location;
                held.retention.merge(retention);
            }
            None => {
                let entry = SmallEntry::new(&digest, location, retention);
                shard.small.insert(entry, |entry| self.key(&entry.hash));
                self.counts.added(&digest);
                self.counts.added_to(location.segment, retention);
            }
        }
    }

    /// Records the new place of a small blob, unless it was removed or moved
    /// otherwise meanwhile. Ends its second chance.
    pub(super) fn move_small(&self, digest: &Digest, from: Location, to: Location) {
        let mut shard = self.write(shard_of(&digest.hash));
        let found = shard.small.find_mut(self.key(&digest.hash), digest);
        if let Some(entry) = found
            && entry.location == from
        {
            entry.location = to;
            entry.retention.clear_second_chance();
            let retention = self.moment(0).judge(entry.retention.load());
            self.counts.moved(from.segment, to.segment, retention);
        }
    }

    /// Adds a large blob; does nothing if it is there.
    pub(super) fn put_large(&self, digest: Digest, retention: Retention) {
        self.note_mark(retention.pass);
        let mut shard = self.write(shard_of(&digest.hash));
        let entry = shard.large.entry(
            self.key(&digest.hash),
            |entry| entry.digest == digest,
            |entry| self.key(&entry.digest.hash),
        );
        if let hashbrown::hash_table::Entry::Vacant(free) = entry {
            free.insert(LargeEntry {
                digest,
                retention: AtomicRetention::new(retention),
            });
            self.counts.added(&digest);
        }
    }

    /// Removes a small blob if it is at `location` and `condition` holds for it.
    pub(super) fn remove_small_if(
        &self,
        digest: &Digest,
        location: Location,
        condition: impl FnOnce(&AtomicRetention) -> bool,
    ) -> bool {
        let mut shard = self.write(shard_of(&digest.hash));
        let key = self.key(&digest.hash);
        let found = shard.small.find(key, |entry| entry.is(digest));
        let goes =
            found.is_some_and(|entry| entry.location == location && condition(&entry.retention));
        if goes {
            shard
                .small
                .remove(key, digest, |entry| self.key(&entry.hash));
            self.counts.removed(digest);
            self.counts.removed_from(location.segment);
        }
        goes
    }

    /// Removes a large blob if `condition` holds for it.
    pub(super) fn remove_large_if(
        &self,
        digest: &Digest,
        condition: impl FnOnce(&AtomicRetention) -> bool,
    ) -> bool {
        let mut shard = self.write(shard_of(&digest.hash));
        let found = shard
            .large
            .find_entry(self.key(&digest.hash), |entry| entry.digest == *digest);
        match found {
            Ok(entry) if condition(&entry.get().retention) => {
                entry.remove();
                self.counts.removed(digest);
                true
            }
            _ => false,
        }
    }

    /// Ends the second chance of blobs.
    pub(super) fn clear_second_chance(&self, digests: &[Digest]) {
        for digest in digests {
            let shard = self.read(shard_of(&digest.hash));
            if let Some(retention) = self.find_retention(&shard, digest) {
                retention.clear_second_chance();
            }
        }
    }

    /// Visits the shards one after another, each locked against removal while
    /// it is visited.
    pub(super) fn each_shard(&self, visit: impl FnMut(&Shard)) {
        self.visit_shards(u64::MAX, visit);
    }

    /// Visits the shards whose bit is set.
    pub(super) fn visit_shards(&self, shards: u64, mut visit: impl FnMut(&Shard)) {
        for shard in (0..SHARDS).filter(|shard| shards & (1 << shard) != 0) {
            visit(&self.read(shard));
        }
    }

    /// Fills one shard with up to `most` small blobs it does not hold yet: what
    /// a checkpoint restores.
    pub(super) fn fill(
        &self,
        shard: usize,
        most: usize,
        entries: impl Iterator<Item = SmallEntry>,
    ) {
        let mut held = self.write(shard);
        held.small.reserve(most, |entry| self.key(&entry.hash));
        for entry in entries {
            let (segment, retention) = (entry.location.segment, entry.retention.load());
            self.note_mark(retention.pass);
            self.counts.added(&entry.digest());
            self.counts.added_to(segment, retention);
            held.small.insert(entry, |entry| self.key(&entry.hash));
        }
    }

    /// `true` if no shard is locked.
    #[cfg(test)]
    pub(super) fn is_free(&self) -> bool {
        self.shards.iter().all(|shard| shard.try_write().is_some())
    }

    fn find_retention<'a>(&self, shard: &'a Shard, digest: &Digest) -> Option<&'a AtomicRetention> {
        if digest.size <= SMALL_BLOB_BYTES {
            self.find_small(shard, digest).map(|entry| &entry.retention)
        } else {
            shard
                .large
                .find(self.key(&digest.hash), |entry| entry.digest == *digest)
                .map(|entry| &entry.retention)
        }
    }

    fn find_small<'a>(&self, shard: &'a Shard, digest: &Digest) -> Option<&'a SmallEntry> {
        let key = self.key(&digest.hash);
        shard.small.find(key, |entry| entry.is(digest))
    }

    fn key(&self, hash: &[u8; 32]) -> u64 {
        let left = record::u64_at(hash, 0) ^ self.salt[0];
        let right = record::u64_at(hash, 8) ^ self.salt[1];
        let product = u128::from(left) * u128::from(right);
        (product as u64) ^ ((product >> 64) as u64)
    }

    // Blocking locks: held for table operations only, never across an await.
    fn read(&self, shard: usize) -> RwLockReadGuard<'_, Shard> {
        self.shards[shard].read()
    }

    fn write(&self, shard: usize) -> RwLockWriteGuard<'_, Shard> {
        self.shards[shard].write()
    }
}

/// The shard a hash belongs to, the same in every process.
pub(super) fn shard_of(hash: &[u8; 32]) -> usize {
    usize::from(hash[0]) * SHARDS / 256
}

#[cfg(test)]
mod tests {
    use super::retention::{EvictionClass, LeaseGrant, Unsaved};
    use super::*;

    #[test]
    fn an_entry_stays_small() {
        assert!(size_of::<SmallEntry>() <= 60, "{}", size_of::<SmallEntry>());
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
        let retention = Retention {
            access: 5,
            lease_end: 10,
            pass: 0,
        };
        index.put_small(digest, here, retention);
        let eviction_class = |now| {
            let mut claims = Vec::new();
            index.each_shard(|shard| {
                claims.extend(
                    shard
                        .small
                        .iter()
                        .map(|entry| entry.retention.eviction_class(index.moment(now))),
                );
            });
            claims
        };
        assert_eq!(eviction_class(9), [EvictionClass::Leased]);
        assert_eq!(eviction_class(10), [EvictionClass::Cold]);
        let renewal = Renewal {
            digest,
            unsaved: Unsaved {
                lease_end: 14,
                pass: 0,
            },
        };
        assert_eq!(index.touch(&digest, 12, until(14)), Touch::Renewed(renewal));
        assert_eq!(eviction_class(13), [EvictionClass::Leased]);
        assert_eq!(eviction_class(14), [EvictionClass::Touched]);
        index.leases_saved(&[renewal]);
        // A shorter lease takes nothing away.
        assert_eq!(index.touch(&digest, 12, until(13)), Touch::Present);
        assert_eq!(eviction_class(13), [EvictionClass::Leased]);
        let there = Location {
            segment: 2,
            offset: 2,
        };
        index.move_small(&digest, there, here);
        assert_eq!(index.locate(&digest), Some(here));
        index.move_small(&digest, here, there);
        assert_eq!(index.locate(&digest), Some(there));
        assert_eq!(eviction_class(14), [EvictionClass::Cold]);
        assert!(!index.remove_small_if(&digest, here, |_| true));
        assert!(!index.remove_small_if(&digest, there, |_| false));
        assert_eq!(index.counts().totals(), (1, 4));
        assert!(index.remove_small_if(&digest, there, |_| true));
        assert_eq!(index.counts().totals(), (0, 0));
    }
}
