//! Blob counters: in total, per slot and per segment, updated with each blob that
//! is added or removed.
//!
//! The per-slot counters take 192 KiB, however much the store holds. The index updates the counters
//! while it holds the lock of the affected shard.

use std::{
    collections::HashMap,
    sync::atomic::{
        AtomicU32, AtomicU64,
        Ordering::{Acquire, Relaxed, Release},
    },
};

use parking_lot::Mutex;
use weir_core::{
    Digest,
    blob::{Summaries, Summary, Version, inventory::fingerprint},
    types::ids::SLOTS,
};

use crate::{layout::Footprint, lease_state::LeaseState};

/// The blob counters of the index. See the [module](self).
pub(crate) struct Counts {
    opened: u64,
    changes: AtomicU64,
    blobs: AtomicU64,
    bytes: AtomicU64,
    /// The sum of `Footprint::saved` over all blobs. `backlog` is the sum of `Footprint::backlog`.
    saved: AtomicU64,
    backlog: AtomicU64,
    slot_blobs: Box<[AtomicU32]>,
    slot_sums: Box<[AtomicU64]>,
    /// Statistics of each segment that contains small blobs. The blocking mutex is held for one
    /// map operation at a time.
    live: Mutex<HashMap<u32, SegmentStats>>,
    /// The cumulative bytes added to the shared namespace.
    added_shared: AtomicU64,
    /// The byte counts of isolated instances, keyed by namespace. The blocking mutex is held for
    /// one map operation at a time.
    isolated: Mutex<HashMap<u32, Isolated>>,
}

#[derive(Default)]
struct Isolated {
    stored: u64,
    /// The cumulative bytes added, including blobs that have since been removed.
    added: u64,
}

/// Statistics of the small blobs in one segment. An entry exists only while the segment has at
/// least one blob.
struct SegmentStats {
    blobs: u64,
    /// The earliest last-use time among the blobs when they were written.
    oldest_use: u32,
    /// The earliest lease expiry of the blobs when they were written, or
    /// [`crate::lease_state::RETAINED`]. It stays a valid lower bound, because leases are never
    /// shortened.
    leased_until: u32,
    /// The latest last-use time among all the blobs when they were written.
    newest_use: u32,
    /// The total size of the blobs that the compressor has yet to examine.
    backlog: u64,
}

/// The compressor's view of a segment that holds blobs. Values are ordered by last use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SegmentUse {
    /// The latest last-use time among the segment's blobs when they were written.
    pub(crate) last_use: u32,
    pub(crate) number: u32,
    pub(crate) backlog: u64,
}

impl Counts {
    pub(crate) fn new() -> Self {
        Self {
            opened: rand::random(),
            changes: AtomicU64::new(0),
            blobs: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            saved: AtomicU64::new(0),
            backlog: AtomicU64::new(0),
            slot_blobs: (0..SLOTS).map(|_| AtomicU32::new(0)).collect(),
            slot_sums: (0..SLOTS).map(|_| AtomicU64::new(0)).collect(),
            live: Mutex::default(),
            added_shared: AtomicU64::new(0),
            isolated: Mutex::default(),
        }
    }

    /// Returns the number of blobs and their total size in bytes.
    pub(crate) fn totals(&self) -> (u64, u64) {
        (self.blobs.load(Relaxed), self.bytes.load(Relaxed))
    }

    /// Returns the sum of the footprints of all blobs.
    pub(crate) fn footprint(&self) -> Footprint {
        Footprint {
            saved: self.saved.load(Relaxed),
            backlog: self.backlog.load(Relaxed),
        }
    }

    /// Returns the segments that hold blobs, in arbitrary order.
    pub(crate) fn segments(&self) -> Vec<SegmentUse> {
        let live = self.live.lock();
        let segments = live.iter().map(|(number, live)| SegmentUse {
            last_use: live.newest_use,
            number: *number,
            backlog: live.backlog,
        });
        segments.collect()
    }

    pub(crate) fn version(&self) -> Version {
        Version {
            opened: self.opened,
            changes: self.changes.load(Acquire),
        }
    }

    /// Returns the summary of each slot. The version is read first, so a concurrent change can only
    /// make the summaries newer than the version. A caller that caches them then merely requests
    /// them again.
    pub(crate) fn summaries(&self) -> Summaries {
        let mut summaries = Summaries::empty(self.version());
        let counted = self.slot_blobs.iter().zip(&self.slot_sums);
        for (summary, (blobs, sum)) in summaries.slots.iter_mut().zip(counted) {
            *summary = Summary {
                blobs: blobs.load(Relaxed),
                sum: sum.load(Relaxed),
            };
        }
        summaries
    }

    /// Returns the stored bytes of the isolated instance with this namespace.
    pub(crate) fn bytes_of(&self, namespace: u32) -> u64 {
        self.isolated
            .lock()
            .get(&namespace)
            .map_or(0, |isolated| isolated.stored)
    }

    /// Returns the cumulative bytes added to each namespace, including the blobs loaded at startup.
    pub(crate) fn added_bytes(&self) -> HashMap<u32, u64> {
        let isolated = self.isolated.lock();
        let isolated = isolated
            .iter()
            .map(|(namespace, isolated)| (*namespace, isolated.added));
        isolated
            .chain([(0, self.added_shared.load(Relaxed))])
            .collect()
    }

    /// Returns the number of small blobs in a segment.
    pub(crate) fn blobs_in(&self, segment: u32) -> u64 {
        self.live.lock().get(&segment).map_or(0, |live| live.blobs)
    }

    /// Returns a lower bound for the last use of each of a segment's blobs, and the store time
    /// until which all its blobs are leased.
    pub(crate) fn eviction_rank(&self, segment: u32) -> (u32, u32) {
        let live = self.live.lock();
        let live = live.get(&segment);
        live.map_or((0, 0), |live| (live.oldest_use, live.leased_until))
    }

    /// Records that a blob's last use was moved back. Returns `true` if the segment's rank changes.
    pub(crate) fn lower_oldest_use(&self, segment: u32, last_use: u32) -> bool {
        let mut live = self.live.lock();
        let stats = live
            .get_mut(&segment)
            .filter(|stats| last_use < stats.oldest_use);
        stats.map(|stats| stats.oldest_use = last_use).is_some()
    }

    /// Moves the uses up to `until` into the past by `seconds`.
    pub(crate) fn age(&self, until: u32, seconds: u32) {
        let mut live = self.live.lock();
        let uses = live
            .values_mut()
            .flat_map(|stats| [&mut stats.oldest_use, &mut stats.newest_use]);
        for time in uses.filter(|time| **time <= until) {
            *time = time.saturating_sub(seconds);
        }
    }

    /// Updates the counters for a newly added blob.
    pub(crate) fn added(&self, digest: &Digest, footprint: Footprint) {
        self.add_footprint(footprint);
        self.blobs.fetch_add(1, Relaxed);
        self.bytes.fetch_add(digest.size, Relaxed);
        let slot = digest.slot().index();
        self.slot_blobs[slot].fetch_add(1, Relaxed);
        self.slot_sums[slot].fetch_add(fingerprint(digest), Relaxed);
        let bytes = stored(digest, footprint);
        if digest.space.namespace > 0 {
            let mut isolated = self.isolated.lock();
            let own = isolated.entry(digest.space.namespace).or_default();
            own.stored += bytes;
            own.added += bytes;
        } else {
            self.added_shared.fetch_add(bytes, Relaxed);
        }
        // Increment the version last, so that a reader that sees the new version also sees the new
        // sums.
        self.changes.fetch_add(1, Release);
    }

    /// Updates the counters for a removed blob.
    pub(crate) fn removed(&self, digest: &Digest, footprint: Footprint) {
        self.remove_footprint(footprint);
        self.blobs.fetch_sub(1, Relaxed);
        self.bytes.fetch_sub(digest.size, Relaxed);
        let slot = digest.slot().index();
        self.slot_blobs[slot].fetch_sub(1, Relaxed);
        self.slot_sums[slot].fetch_sub(fingerprint(digest), Relaxed);
        if digest.space.namespace > 0
            && let Some(own) = self.isolated.lock().get_mut(&digest.space.namespace)
        {
            own.stored -= stored(digest, footprint);
        }
        self.changes.fetch_add(1, Release);
    }

    /// Updates the counters for a blob whose stored form has changed. The inventory version stays
    /// the same.
    pub(crate) fn rewritten(&self, digest: &Digest, old: Footprint, new: Footprint) {
        self.add_footprint(new);
        self.remove_footprint(old);
        if digest.space.namespace > 0
            && let Some(own) = self.isolated.lock().get_mut(&digest.space.namespace)
        {
            own.stored = own.stored + stored(digest, new) - stored(digest, old);
        }
    }

    /// Adds a small blob to the statistics of a segment.
    pub(crate) fn added_to(&self, segment: u32, lease_state: LeaseState, footprint: Footprint) {
        let mut live = self.live.lock();
        let live = live.entry(segment).or_insert(SegmentStats {
            blobs: 0,
            oldest_use: u32::MAX,
            leased_until: u32::MAX,
            newest_use: 0,
            backlog: 0,
        });
        live.blobs += 1;
        live.backlog += footprint.backlog;
        live.leased_until = live.leased_until.min(lease_state.protected_until());
        live.newest_use = live.newest_use.max(lease_state.last_use());
        live.oldest_use = live.oldest_use.min(lease_state.last_use());
    }

    /// Removes a small blob from the statistics of a segment.
    pub(crate) fn removed_from(&self, segment: u32, footprint: Footprint) {
        let mut live = self.live.lock();
        if let Some(left) = live.get_mut(&segment) {
            left.blobs -= 1;
            left.backlog -= footprint.backlog;
            if left.blobs == 0 {
                live.remove(&segment);
            }
        }
    }

    /// Removes a small blob from the compression backlog of its segment.
    pub(crate) fn examined_in(&self, segment: u32, footprint: Footprint) {
        if let Some(live) = self.live.lock().get_mut(&segment) {
            live.backlog -= footprint.backlog;
        }
    }

    fn add_footprint(&self, footprint: Footprint) {
        self.saved.fetch_add(footprint.saved, Relaxed);
        self.backlog.fetch_add(footprint.backlog, Relaxed);
    }

    fn remove_footprint(&self, footprint: Footprint) {
        self.saved.fetch_sub(footprint.saved, Relaxed);
        self.backlog.fetch_sub(footprint.backlog, Relaxed);
    }
}

/// Returns the size of a blob on disk, excluding headers and checksums.
fn stored(digest: &Digest, footprint: Footprint) -> u64 {
    digest.size.saturating_sub(footprint.saved)
}
