//! Index updates for blobs whose location or encoding changes. They do not count as a use, and do
//! not affect the inventory's version or summaries.

use std::sync::atomic::Ordering::Relaxed;

use weir_core::Digest;

use super::{Index, LargeEntry, SmallEntry, shard_of};
use crate::{
    layout::{Encoding, Extent, FileExtent, Location, checkpoint::Version},
    lease_state::LeaseState,
};

impl Index {
    /// Records the new location of a small blob. Does nothing if the blob is no longer at `from`.
    pub(crate) fn move_small(&self, digest: &Digest, from: Location, to: Extent) {
        self.change_small(digest, from, |entry| {
            let lease_state = entry.lease_state.load();
            self.set_extent(entry, to, lease_state);
        });
    }

    /// Removes a small blob from the compressor's backlog, if it is still at `location`.
    pub(crate) fn set_examined(&self, digest: &Digest, location: Location) {
        self.note_encoding(Encoding::Examined);
        self.change_small(digest, location, |entry| {
            let old = entry.footprint();
            entry.extent = entry.extent.examined();
            self.counts.rewritten(digest, old, entry.footprint());
            self.counts.examined_in(location.segment, old);
        });
    }

    /// Changes the extent of a large blob. Returns the old extent, or `None` if the blob is not
    /// stored.
    pub(crate) fn change_file(
        &self,
        digest: &Digest,
        change: impl FnOnce(FileExtent) -> FileExtent,
    ) -> Option<FileExtent> {
        let mut shard = self.write(shard_of(&digest.hash));
        let is_it = |entry: &LargeEntry| entry.digest == *digest;
        let entry = shard.large.find_mut(self.key(&digest.hash), is_it)?;
        let old = entry.extent;
        let new = change(entry.extent);
        entry.extent = new;
        self.note_encoding(new.encoding());
        self.counts.rewritten(
            digest,
            old.footprint(digest.size),
            new.footprint(digest.size),
        );
        Some(old)
    }

    /// Returns the oldest checkpoint format version that can describe this index.
    ///
    /// A blob that is compressed after this call is safe in an older version too: its record lies
    /// beyond the checkpoint's position, and recovery reads a file whose length has changed.
    pub(crate) fn checkpoint_version(&self) -> Version {
        match (self.has_encodings.load(Relaxed), self.has_marks()) {
            (true, _) => Version::Encodings,
            (false, true) => Version::Passes,
            (false, false) => Version::Namespaces,
        }
    }

    pub(super) fn note_encoding(&self, encoding: Encoding) {
        if encoding != Encoding::Plain && !self.has_encodings.load(Relaxed) {
            self.has_encodings.store(true, Relaxed);
        }
    }

    /// Points an entry to another record, and updates the counters. `lease_state` determines the
    /// eviction rank of the new record's segment.
    pub(super) fn set_extent(&self, entry: &mut SmallEntry, to: Extent, lease_state: LeaseState) {
        let from = entry.extent.location.segment;
        let old = entry.footprint();
        entry.extent = to;
        let new = entry.footprint();
        let current = self.moment(0).without_expired_mark(lease_state);
        self.note_encoding(to.encoding());
        self.counts.rewritten(&entry.digest(), old, new);
        self.counts.added_to(to.location.segment, current, new);
        self.counts.removed_from(from, old);
    }

    fn change_small(&self, digest: &Digest, at: Location, change: impl FnOnce(&mut SmallEntry)) {
        let mut shard = self.write(shard_of(&digest.hash));
        let found = shard.small.find_mut(self.key(&digest.hash), digest);
        if let Some(entry) = found.filter(|entry| entry.extent.location == at) {
            change(entry);
        }
    }
}
