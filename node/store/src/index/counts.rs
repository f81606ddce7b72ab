//! Blob counters: in total, per slot and per segment, updated with each blob that
//! is added or removed.
//!
//! The counters per slot take 192 KiB, whatever the store holds. Changes of the
//! index call this while their shard is locked.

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

/// See the [module](self).
pub(crate) struct Counts {
    opened: u64,
    changes: AtomicU64,
    blobs: AtomicU64,
    bytes: AtomicU64,
    /// Sums of the footprints.
    saved: AtomicU64,
    backlog: AtomicU64,
    slot_blobs: Box<[AtomicU32]>,
    slot_sums: Box<[AtomicU64]>,
    /// Segments that small blobs are in. A blocking mutex: held for one operation on
    /// the map.
    live: Mutex<HashMap<u32, Live>>,
    /// Bytes that were ever added to the shared namespace.
    added_shared: AtomicU64,
    /// Bytes of isolated instances, by namespace. A blocking mutex: held for one operation on
    /// the map.
    isolated: Mutex<HashMap<u32, Isolated>>,
}

#[derive(Default)]
struct Isolated {
    stored: u64,
    /// Also those that were removed since.
    added: u64,
}

/// The small blobs in one segment, never none.
struct Live {
    blobs: u64,
    /// Latest use that is known of one that was not used since it was written:
    /// none of these was used later.
    last_use: u32,
    /// First end of a lease when they were written, or [`crate::lease_state::KEPT`]; leases are
    /// never shortened.
    leased_until: u32,
    /// Latest use of any, when it was written.
    any_use: u32,
    /// Bytes of those that the compressor has yet to examine.
    backlog: u64,
}

/// A segment that holds blobs, as the compressor sees it. Ordered by age.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SegmentUse {
    /// Its rank for eviction or, if all its blobs have a second chance, their last use.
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

    /// Number of blobs and of their bytes.
    pub(crate) fn totals(&self) -> (u64, u64) {
        (self.blobs.load(Relaxed), self.bytes.load(Relaxed))
    }

    /// Sum of the footprints of all blobs.
    pub(crate) fn footprint(&self) -> Footprint {
        Footprint {
            saved: self.saved.load(Relaxed),
            backlog: self.backlog.load(Relaxed),
        }
    }

    /// The segments that hold blobs, in no order.
    pub(crate) fn segments(&self) -> Vec<SegmentUse> {
        let live = self.live.lock();
        let segments = live.iter().map(|(number, live)| SegmentUse {
            last_use: match live.last_use {
                0 => live.any_use,
                last_use => last_use,
            },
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

    /// Summary of each slot. The version is read first: a blob that is added or
    /// removed meanwhile makes the summaries newer than it, never older, and a
    /// caller that keeps them asks once more.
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

    /// Stored bytes of an isolated instance, by the namespace of its blobs.
    pub(crate) fn bytes_of(&self, namespace: u32) -> u64 {
        self.isolated
            .lock()
            .get(&namespace)
            .map_or(0, |it| it.stored)
    }

    /// Bytes that were added since the store was opened, or with that, by namespace.
    pub(crate) fn added_bytes(&self) -> HashMap<u32, u64> {
        let isolated = self.isolated.lock();
        let isolated = isolated
            .iter()
            .map(|(namespace, it)| (*namespace, it.added));
        isolated
            .chain([(0, self.added_shared.load(Relaxed))])
            .collect()
    }

    /// Number of small blobs in a segment.
    pub(crate) fn blobs_in(&self, segment: u32) -> u64 {
        self.live.lock().get(&segment).map_or(0, |live| live.blobs)
    }

    /// Last use of the blobs in a segment that have no second chance, and the store
    /// time until which all blobs in it are leased.
    pub(crate) fn eviction_rank(&self, segment: u32) -> (u32, u32) {
        let live = self.live.lock();
        let live = live.get(&segment);
        live.map_or((0, 0), |live| (live.last_use, live.leased_until))
    }

    /// Counts a new blob.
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
        // Last: whoever sees the new version sees the new sums.
        self.changes.fetch_add(1, Release);
    }

    /// Counts a blob that was removed.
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

    /// Counts a blob that is stored in another way now, which is no change of content.
    pub(crate) fn rewritten(&self, digest: &Digest, old: Footprint, new: Footprint) {
        self.add_footprint(new);
        self.remove_footprint(old);
        if digest.space.namespace > 0
            && let Some(own) = self.isolated.lock().get_mut(&digest.space.namespace)
        {
            own.stored = own.stored + stored(digest, new) - stored(digest, old);
        }
    }

    /// Counts a small blob into a segment.
    pub(crate) fn added_to(&self, segment: u32, lease_state: LeaseState, footprint: Footprint) {
        let mut live = self.live.lock();
        let live = live.entry(segment).or_insert(Live {
            blobs: 0,
            last_use: 0,
            leased_until: u32::MAX,
            any_use: 0,
            backlog: 0,
        });
        live.blobs += 1;
        live.backlog += footprint.backlog;
        live.leased_until = live.leased_until.min(lease_state.protected_until());
        live.any_use = live.any_use.max(lease_state.last_use());
        if !lease_state.is_touched() {
            live.last_use = live.last_use.max(lease_state.last_use());
        }
    }

    /// Counts a small blob out of a segment.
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

    /// Takes a small blob out of the backlog of its segment.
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

/// Bytes of a blob on disk, without headers and checksums.
fn stored(digest: &Digest, footprint: Footprint) -> u64 {
    digest.size.saturating_sub(footprint.saved)
}
