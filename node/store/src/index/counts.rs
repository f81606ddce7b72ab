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
use weir_cluster::{
    Digest,
    blob::{Summaries, Summary, Version, inventory::fingerprint},
    types::ids::SLOTS,
};

use crate::lease_state::LeaseState;

/// See the [module](self).
pub(crate) struct Counts {
    opened: u64,
    changes: AtomicU64,
    blobs: AtomicU64,
    bytes: AtomicU64,
    slot_blobs: Box<[AtomicU32]>,
    slot_sums: Box<[AtomicU64]>,
    /// Segments that small blobs are in. A blocking mutex: held for one operation on
    /// the map.
    live: Mutex<HashMap<u32, Live>>,
    /// Bytes of isolated instances, by namespace. A blocking mutex: held for one operation on
    /// the map.
    isolated: Mutex<HashMap<u32, u64>>,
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
}

impl Counts {
    pub(crate) fn new() -> Self {
        Self {
            opened: rand::random(),
            changes: AtomicU64::new(0),
            blobs: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            slot_blobs: (0..SLOTS).map(|_| AtomicU32::new(0)).collect(),
            slot_sums: (0..SLOTS).map(|_| AtomicU64::new(0)).collect(),
            live: Mutex::default(),
            isolated: Mutex::default(),
        }
    }

    /// Number of blobs and of their bytes.
    pub(crate) fn totals(&self) -> (u64, u64) {
        (self.blobs.load(Relaxed), self.bytes.load(Relaxed))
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

    /// Bytes of an isolated instance, by the namespace of its blobs.
    pub(crate) fn bytes_of(&self, namespace: u32) -> u64 {
        self.isolated.lock().get(&namespace).copied().unwrap_or(0)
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
    pub(crate) fn added(&self, digest: &Digest) {
        self.blobs.fetch_add(1, Relaxed);
        self.bytes.fetch_add(digest.size, Relaxed);
        let slot = digest.slot().index();
        self.slot_blobs[slot].fetch_add(1, Relaxed);
        self.slot_sums[slot].fetch_add(fingerprint(digest), Relaxed);
        if digest.space.namespace > 0 {
            let mut isolated = self.isolated.lock();
            *isolated.entry(digest.space.namespace).or_default() += digest.size;
        }
        // Last: whoever sees the new version sees the new sums.
        self.changes.fetch_add(1, Release);
    }

    /// Counts a blob that was removed.
    pub(crate) fn removed(&self, digest: &Digest) {
        self.blobs.fetch_sub(1, Relaxed);
        self.bytes.fetch_sub(digest.size, Relaxed);
        let slot = digest.slot().index();
        self.slot_blobs[slot].fetch_sub(1, Relaxed);
        self.slot_sums[slot].fetch_sub(fingerprint(digest), Relaxed);
        if digest.space.namespace > 0
            && let Some(bytes) = self.isolated.lock().get_mut(&digest.space.namespace)
        {
            *bytes -= digest.size;
        }
        self.changes.fetch_add(1, Release);
    }

    /// Counts a small blob into a segment.
    pub(crate) fn added_to(&self, segment: u32, lease_state: LeaseState) {
        enter(&mut self.live.lock(), segment, lease_state);
    }

    /// Counts a small blob out of a segment.
    pub(crate) fn removed_from(&self, segment: u32) {
        leave(&mut self.live.lock(), segment);
    }

    /// Counts a small blob that moved to another segment, which is no change of
    /// content.
    pub(crate) fn moved(&self, from: u32, to: u32, lease_state: LeaseState) {
        let mut live = self.live.lock();
        leave(&mut live, from);
        enter(&mut live, to, lease_state);
    }
}

fn enter(live: &mut HashMap<u32, Live>, segment: u32, lease_state: LeaseState) {
    let live = live.entry(segment).or_insert(Live {
        blobs: 0,
        last_use: 0,
        leased_until: u32::MAX,
    });
    live.blobs += 1;
    live.leased_until = live.leased_until.min(lease_state.protected_until());
    if !lease_state.is_touched() {
        live.last_use = live.last_use.max(lease_state.last_use());
    }
}

fn leave(live: &mut HashMap<u32, Live>, segment: u32) {
    if let Some(left) = live.get_mut(&segment) {
        left.blobs -= 1;
        if left.blobs == 0 {
            live.remove(&segment);
        }
    }
}
