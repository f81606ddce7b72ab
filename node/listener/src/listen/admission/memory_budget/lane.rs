//! A queue for memory in which the caller that holds the least is served next.

use std::collections::{BTreeSet, HashMap, VecDeque};

use tokio::{sync::oneshot, time::Instant};

use super::{CallerId, MemoryPermit};

pub(super) struct Waiter {
    pub(super) bytes: u64,
    pub(super) since: Instant,
    pub(super) grant: oneshot::Sender<MemoryPermit>,
}

/// A caller's position in the queue: ordered by the bytes that it holds, and then by its oldest
/// waiter.
type Rank = (u64, Instant, CallerId);

#[derive(Default)]
pub(super) struct Lane {
    used: u64,
    used_by_guests: u64,
    /// The callers that hold or await a permit.
    callers: HashMap<CallerId, Holder>,
    /// The waiting callers. Index 1 has the guests, and index 0 all others.
    queues: [BTreeSet<Rank>; 2],
}

#[derive(Default)]
struct Holder {
    held: u64,
    waiting: VecDeque<Waiter>,
}

impl Lane {
    pub(super) fn used(&self) -> u64 {
        self.used
    }

    pub(super) fn callers(&self) -> usize {
        self.callers.len()
    }

    pub(super) fn waiting_since(&self) -> Option<Instant> {
        self.queues
            .iter()
            .flatten()
            .map(|(_, since, _)| *since)
            .min()
    }

    /// Takes `bytes` without waiting, if they fit and no call is queued. `size` is the lane's
    /// capacity, and `caller_limit` the limit per caller.
    pub(super) fn try_take(
        &mut self,
        caller_id: CallerId,
        bytes: u64,
        size: u64,
        caller_limit: u64,
    ) -> bool {
        let held = self.callers.get(&caller_id).map_or(0, |holder| holder.held);
        let is_free = self.queues.iter().all(BTreeSet::is_empty)
            && self.fits(held, bytes, size, caller_limit);
        if is_free {
            self.update(caller_id, |holder| holder.held += bytes);
        }
        is_free
    }

    /// Queues a waiter. Returns `true` if its caller neither holds nor awaits anything else in this
    /// lane.
    pub(super) fn enqueue(&mut self, caller_id: CallerId, waiter: Waiter) -> bool {
        self.update(caller_id, |holder| {
            holder.waiting.push_back(waiter);
            holder.held == 0 && holder.waiting.len() == 1
        })
    }

    pub(super) fn release(&mut self, caller_id: CallerId, bytes: u64) {
        self.update(caller_id, |holder| holder.held -= bytes);
    }

    /// Grants the next waiter its bytes, if they fit. No other waiter overtakes it, so large
    /// requests do not starve.
    pub(super) fn admit_next(
        &mut self,
        size: u64,
        caller_limit: u64,
    ) -> Option<(CallerId, Waiter)> {
        loop {
            let [others, guests] = self.queues.each_ref().map(BTreeSet::first);
            let guests = guests.filter(|_| others.is_none() || self.used_by_guests < size / 2);
            let (held, _, caller_id) = *others.into_iter().chain(guests).min()?;
            let next = self.callers.get(&caller_id)?.waiting.front()?;
            if next.grant.is_closed() {
                self.update(caller_id, |holder| holder.waiting.pop_front());
                continue;
            }
            if !self.fits(held, next.bytes, size, caller_limit) {
                return None;
            }
            return self.update(caller_id, |holder| {
                let waiter = holder.waiting.pop_front()?;
                holder.held += waiter.bytes;
                Some((caller_id, waiter))
            });
        }
    }

    fn fits(&self, held: u64, bytes: u64, size: u64, caller_limit: u64) -> bool {
        (self.used == 0 || self.used + bytes <= size) && (held == 0 || held + bytes <= caller_limit)
    }

    /// Applies `change` to a caller's entry, and updates the totals and the caller's queue position
    /// to match.
    fn update<T>(&mut self, caller_id: CallerId, change: impl FnOnce(&mut Holder) -> T) -> T {
        let holder = self.callers.entry(caller_id).or_default();
        let queue = &mut self.queues[usize::from(caller_id.is_guest)];
        let rank = |holder: &Holder| Some((holder.held, holder.waiting.front()?.since, caller_id));
        if let Some(rank) = rank(holder) {
            queue.remove(&rank);
        }
        let before = holder.held;
        let outcome = change(holder);
        queue.extend(rank(holder));
        self.used = self.used - before + holder.held;
        if caller_id.is_guest {
            self.used_by_guests = self.used_by_guests - before + holder.held;
        }
        if holder.held == 0 && holder.waiting.is_empty() {
            self.callers.remove(&caller_id);
        }
        outcome
    }
}
