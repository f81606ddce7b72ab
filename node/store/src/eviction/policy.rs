//! Eviction policy: least recently used first, with leases and a second chance.
//!
//! A candidate is what can be removed at a time: a segment (whose blobs that stay
//! move to a new one first) or a file. Leased blobs never go. The candidate used
//! least recently goes first. Blobs used since they were written, or since eviction
//! last spared them, get a second chance: they move to the new segment, and a
//! candidate that has little else gets a later rank instead.
//!
//! Candidates are kept in order, and examined one after another until enough is
//! found. What is leased is not examined again before the leases end, and what a retention
//! pass keeps not before another one has ended, and then a few at a time. So the cost of
//! evicting a byte does not depend on how much the store holds. The tempting
//! alternative, to add up all candidates and sort them, is simpler, and walks over
//! 100 million blobs for a file of 4 MiB.
//!
//! Another one, to go by age alone, copies a segment of leased blobs again and
//! again to gain a few bytes each time; hence the least yield.

use std::{
    collections::BTreeSet,
    ops::Bound::{Excluded, Unbounded},
};

use crate::{
    clock::TIME_MAX,
    layout::Prefix,
    lease_state::{AtomicLeaseState, EvictionClass, KEPT, Moment},
};

/// Part of a candidate that must be freed for the copying to be worth it: a
/// quarter.
const GOOD_YIELD: u64 = 4;
/// The same when there is nothing better: a 32nd.
const MIN_YIELD: u64 = 32;

/// Candidates that an eviction examines first which a retention pass may have let go: few, so
/// that no write waits for all.
const RELEASE_BATCH_SIZE: usize = 16;

/// Stale ranks, beyond as many as there are candidates, before they are swept: so
/// many that small stores never do it.
const MAX_STALE_RANKS: usize = 1_024;

/// Identity of a candidate: a segment by its number, a file by the prefix of its hash and
/// its namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CandidateId {
    Segment(u32),
    File(Prefix, u32),
}

/// Rank of a candidate in the order: by last use.
pub(crate) type Rank = (u32, CandidateId);

/// Space and last use of one candidate, in bytes on disk and store time.
#[derive(Debug, Clone, Default)]
pub(crate) struct Candidate {
    bytes: u64,
    /// Bytes of these with a second chance and no lease.
    touched: u64,
    /// Latest use of what is neither leased nor touched.
    last_use: u32,
    /// Latest use of what is touched and not leased.
    last_touch: u32,
    /// Ends of leases, and the bytes that each holds.
    leases: Vec<(u32, u64)>,
}

/// Source of the current state of candidates.
pub(crate) trait CandidateSource {
    /// The candidate as it is now; `None` if it was removed.
    fn load(&mut self, id: CandidateId) -> Option<Candidate>;

    /// Ends the second chance of all blobs in the candidate that was loaded last.
    fn clear_second_chance(&mut self);
}

/// Space that is needed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Demand {
    pub(crate) bytes: u64,
    /// Only blobs last used before this store time go.
    pub(crate) before: u32,
    /// `true` if entries of the index are needed, of which a file has only one.
    pub(crate) only_segments: bool,
}

impl Demand {
    /// So many bytes, of any blobs.
    pub(crate) fn of(bytes: u64) -> Self {
        Self {
            bytes,
            before: u32::MAX,
            only_segments: false,
        }
    }
}

/// Plan of an eviction: the candidates to remove, in this order.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) victims: Vec<Rank>,
    /// Bytes this frees.
    pub(crate) freed: u64,
}

/// All candidates, in the order in which they may be evicted.
///
/// A candidate that was removed otherwise is noticed when its turn comes.
#[derive(Debug, Default)]
pub(crate) struct EvictionOrder {
    /// Candidates that may go, by last use.
    idle: BTreeSet<Rank>,
    /// Leased candidates, by the time when enough of their leases end; then by last
    /// use.
    leased: BTreeSet<(u32, Rank)>,
    /// Segments among the leased ones that would free a little.
    low_yield: BTreeSet<Rank>,
    /// Candidates that the last retention pass may have let go.
    released: BTreeSet<Rank>,
    /// Number of ranks after the last sweep.
    swept: usize,
}

impl Candidate {
    pub(crate) fn new(bytes: u64) -> Self {
        Self {
            bytes,
            ..Self::default()
        }
    }

    /// Counts a blob of the candidate.
    pub(crate) fn count(&mut self, bytes: u64, lease_state: &AtomicLeaseState, moment: Moment) {
        match lease_state.eviction_class(moment) {
            EvictionClass::Kept => self.leases.push((KEPT, bytes)),
            EvictionClass::Leased => self.leases.push((lease_state.lease_end(), bytes)),
            EvictionClass::Touched => {
                self.touched += bytes;
                self.last_touch = self.last_touch.max(lease_state.access());
            }
            EvictionClass::Cold => self.last_use = self.last_use.max(lease_state.access()),
        }
    }

    /// Bytes that no lease holds.
    fn idle(&self) -> u64 {
        let leased = self.leases.iter().map(|(_, bytes)| bytes).sum();
        self.bytes.saturating_sub(leased)
    }

    fn is_worthwhile(&self, gain: u64, least: u64) -> bool {
        gain > 0 && gain >= self.bytes / least
    }

    /// Store time from which enough leases have ended for the eviction to be worth
    /// it.
    fn worthwhile_from(&mut self) -> u32 {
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
    /// Adds a candidate of which nothing can go before `leased_until`.
    pub(crate) fn add(&mut self, rank: Rank, leased_until: u32) {
        match leased_until {
            0 => self.idle.insert(rank),
            until => self.leased.insert((until, rank)),
        };
    }

    /// Store time before which no leased candidate can go; none if all of them are kept.
    pub(crate) fn next_lease_end(&self) -> Option<u32> {
        let (until, _) = self.leased.first()?;
        (*until != KEPT).then_some(*until)
    }

    /// Forgets a candidate that was removed.
    pub(crate) fn remove(&mut self, rank: &Rank) {
        self.idle.remove(rank);
        self.low_yield.remove(rank);
    }

    /// Goes through the candidates that may go, until there are enough.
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

    /// Has all that was kept examined again: a retention pass has ended.
    pub(crate) fn release(&mut self) {
        let kept = self.leased.split_off(&(KEPT, (0, CandidateId::Segment(0))));
        self.released.extend(kept.into_iter().map(|(_, rank)| rank));
    }

    /// Has a candidate examined before its leases end, since blobs were dropped from it.
    pub(crate) fn reconsider(&mut self, rank: Rank) {
        self.released.insert(rank);
    }

    /// Puts the next candidates that may have been let go among those that may go.
    fn take_released(&mut self, most: usize) {
        let released = std::iter::from_fn(|| self.released.pop_first());
        self.idle.extend(released.take(most));
    }

    /// Plans to free so many bytes; fewer if there is no more to free.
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
            // Before anything is rejected all of them are examined, in few steps.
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

    /// Bytes that evicting the candidate frees, if it is its turn; else it gets
    /// another rank.
    fn evaluate(&mut self, rank: Rank, source: &mut impl CandidateSource) -> Option<u64> {
        let (turn, id) = rank;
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
                self.leased.insert((candidate.worthwhile_from(), rank));
                if candidate.is_worthwhile(gain, MIN_YIELD) {
                    self.low_yield.insert(rank);
                }
                return None;
            }
            source.clear_second_chance();
        }
        if last_use > turn {
            self.idle.remove(&rank);
            self.idle.insert((last_use, id));
            return None;
        }
        Some(gain)
    }

    /// Bytes that evicting a segment of little yield frees, where nothing better is
    /// left.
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

    /// Forgets candidates that were removed without an eviction, once they may be
    /// many.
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

/// Next rank after `at` that the demand allows.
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
