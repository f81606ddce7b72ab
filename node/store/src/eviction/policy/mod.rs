//! Eviction policy: least recently used first, weighed against the cost of copying.
//!
//! A candidate is the unit of removal: a file, or a segment, whose surviving blobs are first copied
//! to a new one. Leased and retained blobs are never evicted. A candidate without survivors is
//! ranked by its last use. Survivors make it count as more recent, so that its old blobs stay until
//! the space that they have wasted is worth the copy ([`Candidate::best_cut`]).
//!
//! Candidates are held in sorted order, and examined one by one until enough space is found. A
//! leased candidate is not examined again until its leases expire. A retained candidate is not
//! examined again until another retention pass has ended, and then only a few at a time. So the
//! cost of evicting a byte does not depend on how much the store holds. The tempting alternative,
//! to total and sort all candidates each time, is simpler, but walks over 100 million blobs to
//! store a file of 4 MiB.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Bound::{Excluded, Unbounded},
};

use super::candidate::{Candidate, Cut, tolerance};
use crate::{layout::Prefix, lease_state::RETAINED};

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

/// A candidate's position in the eviction order: a lower bound of [`Cut::rank`], then its id.
pub(crate) type Rank = (u32, CandidateId);

/// Provides the current state of eviction candidates.
pub(crate) trait CandidateSource {
    /// Loads the current state of a candidate. Returns `None` if it was removed.
    fn load(&mut self, id: CandidateId) -> Option<Candidate>;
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
    pub(crate) victims: Vec<(Rank, Cut)>,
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
    /// The leased candidates, ordered by the time at which enough of their leases have expired,
    /// and then by last use.
    leased: BTreeSet<(u32, Rank)>,
    /// The candidates that may no longer be retained. Those that have waited longest come first,
    /// so that each gets its turn however often retention passes end.
    released: VecDeque<Rank>,
    /// The segments from which blobs were dropped.
    shrunk: BTreeSet<Rank>,
    /// The bytes of each segment that were due for eviction when it was last examined, but were
    /// not worth copying the rest.
    stranded: BTreeMap<CandidateId, u64>,
    /// The latest rank that was chosen for eviction.
    frontier: u32,
    /// Minimum total size of the candidates in a plan that has to copy blobs, if enough are
    /// equally old. Each copy ends the active segment, so without this, evicting short
    /// segments would create ever shorter ones.
    min_copying_bytes: u64,
    /// The number of ranks that remained after the last sweep.
    swept: usize,
}

impl EvictionOrder {
    pub(crate) fn new(segment_bytes: u64) -> Self {
        Self {
            min_copying_bytes: segment_bytes / 4 * 3,
            ..Self::default()
        }
    }

    /// Returns the bytes that are due for eviction, but not yet worth the copying that it takes.
    pub(crate) fn stranded_bytes(&mut self, is_there: impl Fn(&CandidateId) -> bool) -> u64 {
        self.stranded.retain(|id, _| is_there(id));
        self.stranded.values().sum()
    }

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
    }

    /// Examines the evictable candidates in order until they satisfy `demand`.
    fn examine(&mut self, demand: Demand, now: u32, source: &mut impl CandidateSource) -> Plan {
        let mut plan = Plan::default();
        let mut at = None;
        let mut copied = 0;
        let mut chosen = BTreeSet::new();
        while let Some(rank) = next(&self.idle, at, demand) {
            let is_short = copied > 0 && plan.freed + copied < self.min_copying_bytes;
            let is_as_old =
                |((first, _), _): &(Rank, Cut)| rank.0 <= first + tolerance(*first, now);
            if plan.freed >= demand.bytes
                && !(is_short && plan.victims.first().is_some_and(is_as_old))
            {
                break;
            }
            at = Some(rank);
            // A candidate that has shrunk or was demoted may have two ranks.
            if let Some(cut) = self.evaluate(rank, demand, now, source)
                && chosen.insert(rank.1)
            {
                plan.victims.push((rank, cut));
                plan.freed += cut.freed;
                copied += cut.copied;
            }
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
        self.shrunk.insert(rank);
    }

    /// Moves the next batch of released and shrunk candidates into the evictable set.
    fn take_released(&mut self, max_count: usize) {
        let released = std::iter::from_fn(|| self.released.pop_front());
        let shrunk = std::iter::from_fn(|| self.shrunk.pop_first());
        self.idle
            .extend(released.take(max_count).chain(shrunk.take(max_count)));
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
        let mut plan = self.examine(demand, now, source);
        while plan.freed < demand.bytes && self.released.len() + self.shrunk.len() > 0 {
            // Examine all released candidates before a write is rejected. Growing the batch keeps
            // the number of steps small.
            released *= 4;
            self.take_released(released);
            plan = self.examine(demand, now, source);
        }
        plan
    }

    /// Returns what to evict from the candidate, if it is its turn. Otherwise gives it a new rank
    /// and returns `None`.
    fn evaluate(
        &mut self,
        rank: Rank,
        demand: Demand,
        now: u32,
        source: &mut impl CandidateSource,
    ) -> Option<Cut> {
        let (time, id) = rank;
        self.stranded.remove(&id);
        let Some(mut candidate) = source.load(id) else {
            self.idle.remove(&rank);
            return None;
        };
        let cut = candidate.best_cut(now);
        // The rank of a cut with survivors grows with the time, so it is never reached exactly.
        let is_due = |cut: &Cut| {
            let slack = if cut.copied > 0 {
                tolerance(time, now)
            } else {
                0
            };
            cut.rank <= time + slack
        };
        if let Some(cut) = cut.filter(is_due) {
            self.frontier = time;
            return (cut.last_use < demand.before).then_some(cut);
        }
        self.idle.remove(&rank);
        match cut {
            Some(cut) => self.idle.insert((cut.rank, id)),
            None => self.leased.insert((candidate.evictable_at(), rank)),
        };
        // A demoted blob is leased although it is old, so the end of its lease lowers the rank.
        if let Some((last_use, until)) = candidate.oldest_lease
            && cut.is_some_and(|cut| last_use < cut.rank)
        {
            self.leased.insert((until, rank));
        }
        let due = self.frontier.max(time);
        let stranded = candidate.bytes_unused_since(due + tolerance(due, now));
        if stranded > 0 && cut.is_none_or(|cut| cut.copied > 0) {
            self.stranded.insert(id, stranded);
        }
        None
    }

    /// Discards the ranks of candidates that were removed without an eviction, once there may be
    /// many of them.
    pub(crate) fn sweep(&mut self, is_there: impl Fn(&CandidateId) -> bool) {
        let ranks = |order: &Self| {
            order.idle.len() + order.leased.len() + order.released.len() + order.shrunk.len()
        };
        if ranks(self) <= 2 * self.swept + MAX_STALE_RANKS {
            return;
        }
        self.idle.retain(|(_, id)| is_there(id));
        self.leased.retain(|(_, (_, id))| is_there(id));

        self.released.retain(|(_, id)| is_there(id));
        self.shrunk.retain(|(_, id)| is_there(id));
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

#[cfg(test)]
mod tests;
