//! Counts the stored bytes that retention marks protect, for the setting `build_reserve`.
//!
//! Marks expire without an event, so a scan has to count them. New marks are added between two
//! scans, so that a burst of pushes or pins shows at once.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use parking_lot::Mutex;
use weir_core::{Digest, blob::SMALL_BLOB_BYTES};

use super::{Index, Shard};

#[derive(Default)]
pub(super) struct Retained {
    /// The percentage of the store that is not for retained blobs. If it is 0, nothing is counted.
    reserve_percent: AtomicU64,
    /// The cumulative bytes of the blobs that got a mark while they had none.
    marked: AtomicU64,
    /// The result of the last scan, and `marked` at its start. The mutex is held only to copy
    /// them.
    scanned: Mutex<Option<(u64, u64)>>,
}

impl Index {
    pub(crate) fn set_build_reserve(&self, percent: u64) {
        if self.retained.reserve_percent.swap(percent, Relaxed) == 0 {
            *self.retained.scanned.lock() = None;
        }
    }

    /// Returns the retained bytes and their limit in a store of this size, if they are counted.
    pub(crate) fn retained_and_limit(&self, store_bytes: u64) -> Option<(u64, u64)> {
        let (scanned, marked_before) = (*self.retained.scanned.lock())?;
        let bytes = scanned + self.retained.marked.load(Relaxed) - marked_before;
        let percent = self.retained.reserve_percent.load(Relaxed);
        (percent > 0).then_some((bytes, store_bytes / 100 * 100_u64.saturating_sub(percent)))
    }

    /// Scans the index. This blocks.
    pub(crate) fn count_retained(&self) {
        let marked = self.retained.marked.load(Relaxed);
        let moment = self.moment(0);
        let mut bytes = 0;
        self.each_shard(|shard| {
            let small = shard
                .small
                .iter()
                .map(|entry| (entry.extent.stored_len(), &entry.lease_state));
            let large = shard
                .large
                .iter()
                .map(|entry| (entry.extent.stored_len(), &entry.lease_state));
            let retained = small
                .chain(large)
                .filter(|entry| moment.is_valid_mark(entry.1.load().pass));
            bytes += retained.map(|(len, _)| len).sum::<u64>();
        });
        *self.retained.scanned.lock() = Some((bytes, marked));
    }

    /// Counts a blob that is about to get the mark of `pass`, unless it is absent or retained
    /// already.
    pub(super) fn count_new_mark(&self, shard: &Shard, digest: &Digest, pass: u32) {
        if pass == 0 || self.retained.reserve_percent.load(Relaxed) == 0 {
            return;
        }
        let found = if digest.size <= SMALL_BLOB_BYTES {
            self.find_small(shard, digest)
                .map(|entry| (entry.extent.stored_len(), &entry.lease_state))
        } else {
            let entry = shard
                .large
                .find(self.key(&digest.hash), |entry| entry.digest == *digest);
            entry.map(|entry| (entry.extent.stored_len(), &entry.lease_state))
        };
        if let Some((len, _)) =
            found.filter(|found| !self.moment(0).is_valid_mark(found.1.load().pass))
        {
            self.retained.marked.fetch_add(len, Relaxed);
        }
    }
}
