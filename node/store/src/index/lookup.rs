//! Index lookups by location in a segment and by hash prefix.

use weir_core::{BlobHash, Digest, Keyspace, types::key::ActionKey};

use super::{Index, LargeEntry, SmallEntry, shard_of};
use crate::{
    layout::{FileExtent, Location, Prefix, contents::ContentsEntry},
    lease_state::{AtomicLeaseState, LeaseState},
};

impl SmallEntry {
    /// Returns a snapshot of the entry.
    fn copy(&self) -> Self {
        Self {
            lease_state: AtomicLeaseState::new(self.lease_state.load()),
            ..*self
        }
    }
}

impl LargeEntry {
    /// Returns a snapshot of the entry.
    fn copy(&self) -> Self {
        Self {
            lease_state: AtomicLeaseState::new(self.lease_state.load()),
            ..*self
        }
    }
}

impl Index {
    /// Returns the index entry for a record in a segment's table of contents, if the index still
    /// points to that record.
    pub(crate) fn small_at(&self, segment: u32, listed: &ContentsEntry) -> Option<SmallEntry> {
        let location = Location {
            segment,
            offset: listed.offset,
        };
        let hash = start_of(&listed.prefix);
        let shard = self.read(shard_of(&hash));
        let is_it = |entry: &SmallEntry| {
            entry.extent.location == location && entry.key.size() == listed.size
        };
        shard
            .small
            .find(self.key(&hash), is_it)
            .map(SmallEntry::copy)
    }

    /// Returns the newest record of an action's result, which is the one with the highest hash.
    pub(crate) fn newest_result(&self, space: Keyspace, action: ActionKey) -> Option<Digest> {
        let hash = start_of(&action.0);
        let shard = self.read(shard_of(&hash));
        let records = shard.small.iter_key(self.key(&hash));
        let records = records.map(SmallEntry::digest);
        let is_of = |digest: &Digest| digest.space == space && digest.hash.starts_with(&action.0);
        records.filter(is_of).max_by_key(|digest| digest.hash)
    }

    /// Returns the size of the blob with this hash. Does not count as a use.
    pub(crate) fn size_of(&self, blob: &BlobHash) -> Option<u64> {
        let is_it = |digest: Digest| BlobHash::from(digest) == *blob;
        let key = self.key(&blob.hash);
        let shard = self.read(shard_of(&blob.hash));
        let small = shard.small.find(key, |entry| is_it(entry.digest()));
        let large = || shard.large.find(key, |entry| is_it(entry.digest));
        match small {
            Some(entry) => Some(entry.key.size().into()),
            None => large().map(|entry| entry.digest.size),
        }
    }

    /// Returns the blobs with this hash in all keyspaces.
    pub(crate) fn with_hash(&self, hash: &[u8; 32]) -> Vec<Digest> {
        let key = self.key(hash);
        let shard = self.read(shard_of(hash));
        let small = shard.small.iter_key(key).map(SmallEntry::digest);
        let large = shard.large.iter_hash(key).map(|entry| entry.digest);
        small
            .chain(large)
            .filter(|digest| digest.hash == *hash)
            .collect()
    }

    /// Returns all blobs in a segment by scanning the whole index.
    pub(crate) fn search_segment(&self, segment: u32) -> Vec<SmallEntry> {
        let mut found = Vec::new();
        self.each_shard(|shard| {
            let held = shard.small.iter();
            let held = held.filter(|entry| entry.extent.location.segment == segment);
            found.extend(held.map(SmallEntry::copy));
        });
        found
    }

    /// Looks up a large blob by its hash prefix and namespace.
    pub(crate) fn file(&self, prefix: &Prefix, namespace: u32) -> Option<LargeEntry> {
        let hash = start_of(prefix);
        let shard = self.read(shard_of(&hash));
        let is_it = |LargeEntry { digest, .. }: &LargeEntry| {
            digest.hash.starts_with(prefix) && digest.space.namespace == namespace
        };
        let found = shard.large.find(self.key(&hash), is_it);
        found.map(LargeEntry::copy)
    }

    /// Returns the extent of a large blob. Does not count as a use.
    pub(crate) fn file_extent(&self, digest: &Digest) -> Option<FileExtent> {
        let shard = self.read(shard_of(&digest.hash));
        let is_it = |entry: &LargeEntry| entry.digest == *digest;
        Some(shard.large.find(self.key(&digest.hash), is_it)?.extent)
    }

    /// Restores the last use, lease and retention mark of a blob, if it is stored.
    pub(crate) fn restore_lease_of(&self, digest: &Digest, written: LeaseState) {
        let shard = self.read(shard_of(&digest.hash));
        if let Some(lease_state) = self.find_lease_state(&shard, digest) {
            self.note_mark(written.pass);
            lease_state.merge(written);
        }
    }

    /// Restores the last use, lease and retention mark of the blobs with this hash prefix, in every
    /// namespace.
    pub(crate) fn restore_lease(&self, prefix: &Prefix, written: LeaseState) {
        self.note_mark(written.pass);
        let hash = start_of(prefix);
        let key = self.key(&hash);
        let shard = self.read(shard_of(&hash));
        let small = shard.small.iter_key(key);
        let small = small.filter(|entry| entry.key.hash.starts_with(prefix));
        let large = shard.large.iter_hash(key);
        let large = large.filter(|entry| entry.digest.hash.starts_with(prefix));
        let small = small.map(|entry| &entry.lease_state);
        for lease_state in small.chain(large.map(|entry| &entry.lease_state)) {
            lease_state.merge(written);
        }
    }
}

/// Pads a prefix with zeros to a full hash, which has the same table key as the real hash.
fn start_of(prefix: &Prefix) -> [u8; 32] {
    let mut hash = [0; 32];
    hash[..prefix.len()].copy_from_slice(prefix);
    hash
}
