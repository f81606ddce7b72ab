//! One eviction candidate: which of its blobs to evict, and when that is worth copying the others.
//!
//! The rank of a cut is a weighted mean of times: each evicted byte counts with its last use, and
//! each copied byte, with less weight, as used now. In a cache that reaches back 20 days, a segment
//! that is four fifths pinned is thus rewritten when the other fifth is 30 days old. The tempting
//! alternative, a fixed minimum yield, keeps that fifth forever.

use crate::lease_state::{LeaseState, Moment, RETAINED};

/// The weight of an evicted byte in a rank, where a copied byte has a weight of one. A higher
/// weight keeps eviction closer to exact LRU order, and copies more.
const EVICTED_WEIGHT: u128 = 8;

/// A candidate is evicted only if that frees at least 1/`MIN_YIELD` of it.
const MIN_YIELD: u64 = 32;

/// A segment is rewritten before all others if 1/`DEAD_SHARE` of it belongs to no blob.
const DEAD_SHARE: u64 = 4;

/// Ages that differ by less than 1/`AGE_PRECISION` count as equal.
const AGE_PRECISION: u32 = 32;

/// The blobs of one segment or file. Sizes are bytes on disk, and times are store time.
#[derive(Debug, Clone)]
pub(crate) struct Candidate {
    bytes: u64,
    /// The bytes that belong to no blob, such as those of dropped copies.
    dead: u64,
    oldest_use: u32,
    /// The last use and the size of each blob that may be evicted.
    idle: Vec<(u32, u64)>,
    /// The end of the protection and the size of each other blob.
    protected: Vec<(u32, u64)>,
    /// The last use and the lease end of the leased blob that was used longest ago.
    pub(crate) oldest_lease: Option<(u32, u32)>,
}

/// A way to evict from a candidate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Cut {
    /// The last use of a file that would be as good to evict.
    pub(crate) rank: u32,
    /// Unprotected blobs that were last used at or before this time are evicted.
    pub(crate) last_use: u32,
    pub(crate) freed: u64,
    pub(crate) copied: u64,
}

/// Returns how many seconds after `time` a use still counts as equally old.
pub(crate) fn tolerance(time: u32, now: u32) -> u32 {
    now.saturating_sub(time) / AGE_PRECISION
}

impl Candidate {
    pub(crate) fn new(bytes: u64) -> Self {
        Self {
            bytes,
            dead: bytes,
            oldest_use: u32::MAX,
            idle: Vec::new(),
            protected: Vec::new(),
            oldest_lease: None,
        }
    }

    /// Adds one of the candidate's blobs.
    pub(crate) fn count(&mut self, bytes: u64, lease_state: LeaseState, moment: Moment) {
        self.dead = self.dead.saturating_sub(bytes);
        self.oldest_use = self.oldest_use.min(lease_state.last_use());
        if lease_state.is_protected(moment) {
            let until = moment.without_expired_mark(lease_state).protected_until();
            self.protected.push((until, bytes));
            let lease = (until != RETAINED).then_some((lease_state.last_use(), until));
            self.oldest_lease = self.oldest_lease.into_iter().chain(lease).min();
        } else {
            self.idle.push((lease_state.last_use(), bytes))
        }
    }

    /// Returns the cut with the earliest rank, or `None` if no cut frees enough.
    pub(crate) fn best_cut(&mut self, now: u32) -> Option<Cut> {
        self.idle.sort_unstable();
        // It is not known since when bytes have been dead.
        let is_sparse = self.dead * DEAD_SHARE >= self.bytes;
        let dead = (if is_sparse { 0 } else { self.oldest_use }, self.dead);
        let mut freed = 0;
        let mut uses = 0;
        let ranks = [&dead]
            .into_iter()
            .chain(&self.idle)
            .filter_map(|(last_use, bytes)| {
                freed += bytes;
                uses += u128::from(*bytes) * u128::from(*last_use);
                let copied = u128::from(self.bytes.saturating_sub(freed));
                let weight = u128::from(freed) * EVICTED_WEIGHT + copied;
                let mean = (uses * EVICTED_WEIGHT + copied * u128::from(now)) / weight.max(1);
                self.is_worthwhile(freed)
                    .then_some((mean as u32).max(*last_use))
            });
        let rank = ranks.min()?;
        // Blobs that would be due very soon are not copied.
        let due = rank + tolerance(rank, now);
        let evicted = self
            .idle
            .iter()
            .map(|(last_use, _)| *last_use)
            .take_while(|number| *number <= due);
        let last_use = evicted.last().unwrap_or(0);
        let freed = self.bytes_unused_since(due);
        let copied = self.bytes.saturating_sub(freed);
        let rank = if copied == 0 { last_use } else { rank };
        Some(Cut {
            rank,
            last_use,
            freed,
            copied,
        })
    }

    /// Returns the bytes that are dead, or unprotected and not used after `time`.
    pub(crate) fn bytes_unused_since(&self, time: u32) -> u64 {
        let unused = self.idle.iter().filter(|(last_use, _)| *last_use <= time);
        self.dead + unused.map(|(_, bytes)| bytes).sum::<u64>()
    }

    /// Returns the store time at which enough leases have expired for a cut, or [`RETAINED`].
    pub(crate) fn evictable_at(&mut self) -> u32 {
        self.protected.sort_unstable();
        let mut freed = self.bytes_unused_since(u32::MAX);
        let last = self.protected.iter().find(|(_, bytes)| {
            freed += bytes;
            self.is_worthwhile(freed)
        });
        last.map_or(RETAINED, |(until, _)| *until)
    }

    fn is_worthwhile(&self, freed: u64) -> bool {
        freed * MIN_YIELD >= self.bytes
    }
}
