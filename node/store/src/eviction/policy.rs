//! Eviction policy: least recently used first, with leases and a second chance.
//!
//! A candidate is the unit of removal: a segment (whose surviving blobs are first moved to a new
//! one) or a file. Leased blobs are never evicted. The least recently used candidate is evicted
//! first. Blobs that were used since they were written, or since eviction last spared them, get a
//! second chance: they move to the new segment, and a candidate that contains little else is given
//! a later rank instead.
//!
//! Candidates are held in sorted order, and examined one by one until enough space is found. A
//! leased candidate is not examined again until its leases expire. A retained candidate is not
//! examined again until another retention pass has ended, and then only a few at a time. So the
//! cost of evicting a byte does not depend on how much the store holds. The tempting alternative,
//! to total and sort all candidates each time, is simpler, but walks over 100 million blobs to
//! store a file of 4 MiB.
//!
//! Another alternative, to evict by age alone, copies a segment of leased blobs repeatedly to gain
//! a few bytes each time. That is why there is a minimum yield.

use std::{
    collections::BTreeSet,
    ops::Bound::{Excluded, Unbounded},
};

use crate::{
    clock::TIME_MAX,
    layout::Prefix,
    lease_state::{AtomicLeaseState, EvictionClass, Moment, RETAINED},
};

/// A candidate is worth evicting if that frees at least 1/`GOOD_YIELD` of it, which pays for
/// copying the rest.
const GOOD_YIELD: u64 = 4;
/// If there is no better candidate, one is evicted if that frees at least 1/`MIN_YIELD` of it.
const MIN_YIELD: u64 = 32;

/// The number of possibly no longer retained candidates that an eviction examines in its first
/// step. It is small, so that a write does not wait for all of them.
const RELEASE_BATCH_SIZE: usize = 16;

/// The number of stale ranks that are tolerated, in addition to one per candidate, before they are
/// swept. It is large enough that small stores never sweep.
const MAX_STALE_RANKS: usize = 1_024;

/// Identifies a candidate: a segment by its number, or a file by its hash prefix and namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CandidateId {
    Segment(u32),
    File(Prefix, u32),
}

/// A candidate's position in the eviction order: its last use, then its id.
pub(crate) type Rank = (u32, CandidateId);

/// The space usage and last use times of one candidate, in bytes on disk and store time.
#[derive(Debug, Clone, Default)]
pub(crate) struct Candidate {
    bytes: u64,
    /// The bytes of the unleased blobs that have a second chance.
    touched: u64,
    /// The latest use of the blobs that have neither a lease nor a second chance.
    last_use: u32,
    /// The latest use of the unleased blobs that have a second chance.
    last_touch: u32,
    /// The expiry time and the size in bytes of each protected blob.
    leases: Vec<(u32, u64)>,
}

/// Provides the current state of eviction candidates.
pub(crate) trait CandidateSource {
    /// Loads the current state of a candidate. Returns `None` if it was removed.
    fn load(&mut self, id: CandidateId) -> Option<Candidate>;

    /// Ends the second chance of all blobs in the candidate that was loaded last.
    fn clear_second_chance(&mut self);
}

/// A request to free space.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Demand {
    pub(crate) bytes: u64,
    /// Only blobs that were last used before this store time may be evicted.
    pub(crate) before: u32,
    /// `true` to evict only segments. This is used to free index entries, since a file has only
    /// one.
    pub(crate) only_segments: bool,
}

impl Demand {
    /// Returns a demand for `bytes` that any blobs may satisfy.
    pub(crate) fn of(bytes: u64) -> Self {
        Self {
            bytes,
            before: u32::MAX,
            only_segments: false,
        }
    }
}

/// An eviction plan: the candidates to remove, in order.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) victims: Vec<Rank>,
    /// The number of bytes that the plan frees.
    pub(crate) freed: u64,
}

/// All candidates, in the order in which they may be evicted.
///
/// A candidate that was removed by other means is discarded when it is next examined.
#[derive(Debug, Default)]
pub(crate) struct EvictionOrder {
    /// The candidates that may be evicted, ordered by last use.
    idle: BTreeSet<Rank>,
    /// The leased candidates, ordered by the time at which enough of their leases have expired, and
    /// then by last use.
    leased: BTreeSet<(u32, Rank)>,
    /// The leased segments whose eviction would free only a little space.
    low_yield: BTreeSet<Rank>,
    /// The candidates that may no longer be retained since the last retention pass.
    released: BTreeSet<Rank>,
    /// The number of ranks that remained after the last sweep.
    swept: usize,
}

impl Candidate {
    pub(crate) fn new(bytes: u64) -> Self {
        Self {
            bytes,
            ..Self::default()
        }
    }

    /// Adds one of the candidate's blobs to its totals.
    pub(crate) fn count(&mut self, bytes: u64, lease_state: &AtomicLeaseState, moment: Moment) {
        match lease_state.eviction_class(moment) {
            EvictionClass::Retained => self.leases.push((RETAINED, bytes)),
            EvictionClass::Leased => self.leases.push((lease_state.lease_end(), bytes)),
            EvictionClass::Touched => {
                self.touched += bytes;
                self.last_touch = self.last_touch.max(lease_state.access());
            }
            EvictionClass::Cold => self.last_use = self.last_use.max(lease_state.access()),
        }
    }

    /// Returns the number of bytes that neither a lease nor a retention mark protects.
    fn idle(&self) -> u64 {
        let leased = self.leases.iter().map(|(_, bytes)| bytes).sum();
        self.bytes.saturating_sub(leased)
    }

    fn is_worthwhile(&self, gain: u64, min_yield: u64) -> bool {
        gain > 0 && gain >= self.bytes / min_yield
    }

    /// Returns the store time at which enough leases have expired to make evicting this candidate
    /// worthwhile.
    fn evictable_at(&mut self) -> u32 {
        self.leases.sort_unstable();
        let mut idle = self.idle();
        for (end, bytes) in &self.leases {
            idle += bytes;
            if self.is_worthwhile(idle, GOOD_YIELD) {
                return *end;
            }
        }
        TIME_MAX
    }
}

impl EvictionOrder {
    /// Adds a candidate, none of whose blobs can be evicted before `leased_until`.
    pub(crate) fn add(&mut self, rank: Rank, leased_until: u32) {
        match leased_until {
            0 => self.idle.insert(rank),
            until => self.leased.insert((until, rank)),
        };
    }

    /// Returns the store time at which the first leased candidate becomes evictable, or `None` if
    /// there is none or all are retained.
    pub(crate) fn next_lease_end(&self) -> Option<u32> {
        let (until, _) = self.leased.first()?;
        (*until != RETAINED).then_some(*until)
    }

    /// Removes an evicted candidate from the order.
    pub(crate) fn remove(&mut self, rank: &Rank) {
        self.idle.remove(rank);
        self.low_yield.remove(rank);
    }

    /// Examines the evictable candidates in order until they satisfy `demand`.
    fn examine(&mut self, demand: Demand, source: &mut impl CandidateSource) -> Plan {
        let mut plan = Plan::default();
        let mut at = None;
        while plan.freed < demand.bytes
            && let Some(rank) = next(&self.idle, at, demand)
        {
            at = Some(rank);
            plan.add(rank, self.evaluate(rank, source));
        }
        plan
    }

    /// Schedules all retained candidates to be examined again, because a retention pass has ended.
    pub(crate) fn release(&mut self) {
        let retained = self
            .leased
            .split_off(&(RETAINED, (0, CandidateId::Segment(0))));
        self.released
            .extend(retained.into_iter().map(|(_, rank)| rank));
    }

    /// Schedules a candidate to be examined before its leases expire, because blobs were dropped
    /// from it.
    pub(crate) fn reconsider(&mut self, rank: Rank) {
        self.released.insert(rank);
    }

    /// Moves the next batch of released candidates into the evictable set.
    fn take_released(&mut self, max_count: usize) {
        let released = std::iter::from_fn(|| self.released.pop_first());
        self.idle.extend(released.take(max_count));
    }

    /// Plans an eviction that satisfies `demand`, or frees as much as possible if that cannot be
    /// done.
    pub(crate) fn plan(
        &mut self,
        demand: Demand,
        now: u32,
        source: &mut impl CandidateSource,
    ) -> Plan {
        while let Some((until, rank)) = self.leased.first().copied()
            && until <= now
        {
            self.leased.pop_first();
            self.idle.insert(rank);
        }
        let mut released = RELEASE_BATCH_SIZE;
        self.take_released(released);
        let mut plan = self.examine(demand, source);
        while plan.freed < demand.bytes && !self.released.is_empty() {
            // Examine all released candidates before a write is rejected. Growing the batch keeps
            // the number of steps small.
            released *= 4;
            self.take_released(released);
            plan = self.examine(demand, source);
        }
        let mut at = None;
        while plan.freed < demand.bytes
            && let Some(rank) = next(&self.low_yield, at, demand)
        {
            at = Some(rank);
            plan.add(rank, self.evaluate_low_yield(rank, source));
        }
        plan
    }

    /// Returns the bytes that evicting the candidate would free, if it should be evicted now.
    /// Otherwise gives it a new rank and returns `None`.
    fn evaluate(&mut self, rank: Rank, source: &mut impl CandidateSource) -> Option<u64> {
        let (ranked_use, id) = rank;
        self.low_yield.remove(&rank);
        let Some(mut candidate) = source.load(id) else {
            self.idle.remove(&rank);
            return None;
        };
        let mut gain = candidate.idle().saturating_sub(candidate.touched);
        let mut last_use = candidate.last_use;
        if !candidate.is_worthwhile(gain, GOOD_YIELD) {
            gain = candidate.idle();
            last_use = last_use.max(candidate.last_touch);
            if !candidate.is_worthwhile(gain, GOOD_YIELD) {
                self.idle.remove(&rank);
                self.leased.insert((candidate.evictable_at(), rank));
                if candidate.is_worthwhile(gain, MIN_YIELD) {
                    self.low_yield.insert(rank);
                }
                return None;
            }
            source.clear_second_chance();
        }
        if last_use > ranked_use {
            self.idle.remove(&rank);
            self.idle.insert((last_use, id));
            return None;
        }
        Some(gain)
    }

    /// Returns the bytes that evicting a low-yield segment would free. This is used when no better
    /// candidate is left.
    fn evaluate_low_yield(&mut self, rank: Rank, source: &mut impl CandidateSource) -> Option<u64> {
        let candidate = source.load(rank.1);
        let gain = candidate.as_ref().map_or(0, Candidate::idle);
        if candidate.is_none_or(|candidate| !candidate.is_worthwhile(gain, MIN_YIELD)) {
            self.low_yield.remove(&rank);
            return None;
        }
        source.clear_second_chance();
        Some(gain)
    }

    /// Discards the ranks of candidates that were removed without an eviction, once there may be
    /// many of them.
    pub(crate) fn sweep(&mut self, is_there: impl Fn(&CandidateId) -> bool) {
        let ranks = |order: &Self| order.idle.len() + order.leased.len() + order.released.len();
        if ranks(self) <= 2 * self.swept + MAX_STALE_RANKS {
            return;
        }
        self.idle.retain(|(_, id)| is_there(id));
        self.leased.retain(|(_, (_, id))| is_there(id));
        self.low_yield.retain(|(_, id)| is_there(id));
        self.released.retain(|(_, id)| is_there(id));
        self.swept = ranks(self);
    }
}

/// Returns the next rank after `at` that `demand` allows to be evicted.
fn next(ranks: &BTreeSet<Rank>, at: Option<Rank>, demand: Demand) -> Option<Rank> {
    let after = ranks.range((at.map_or(Unbounded, Excluded), Unbounded));
    let mut early = after.take_while(|(last_use, _)| *last_use < demand.before);
    let is_wanted =
        |(_, id): &&Rank| !demand.only_segments || matches!(id, CandidateId::Segment(_));
    early.find(is_wanted).copied()
}

impl Plan {
    fn add(&mut self, rank: Rank, gain: Option<u64>) {
        if let Some(gain) = gain {
            self.victims.push(rank);
            self.freed += gain;
        }
    }
}

#[cfg(test)]
#[path = "policy_tests.rs"]
mod tests;
