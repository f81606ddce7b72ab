//! A queue for memory in which the caller who holds least is next.

use std::collections::{BTreeSet, HashMap, VecDeque};

use tokio::{sync::oneshot, time::Instant};

use super::{MemoryPermit, Payer};

pub(super) struct Waiter {
    pub(super) bytes: u64,
    pub(super) since: Instant,
    pub(super) grant: oneshot::Sender<MemoryPermit>,
}

/// Place of a caller in the queue: by what it holds, then by its longest wait.
type Rank = (u64, Instant, Payer);

#[derive(Default)]
pub(super) struct Lane {
    used: u64,
    used_by_guests: u64,
    /// Those that hold something or wait.
    callers: HashMap<Payer, Holder>,
    /// Those that wait: others, and guests.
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

    /// Takes bytes of a lane of `size`, of which a caller may hold `most`, unless others wait.
    pub(super) fn try_take(&mut self, payer: Payer, bytes: u64, size: u64, most: u64) -> bool {
        let held = self.callers.get(&payer).map_or(0, |it| it.held);
        let is_free =
            self.queues.iter().all(BTreeSet::is_empty) && self.fits(held, bytes, size, most);
        if is_free {
            self.update(payer, |holder| holder.held += bytes);
        }
        is_free
    }

    /// Returns `true` if the caller has nothing else here.
    pub(super) fn enqueue(&mut self, payer: Payer, waiter: Waiter) -> bool {
        self.update(payer, |holder| {
            holder.waiting.push_back(waiter);
            holder.held == 0 && holder.waiting.len() == 1
        })
    }

    pub(super) fn give_back(&mut self, payer: Payer, bytes: u64) {
        self.update(payer, |holder| holder.held -= bytes);
    }

    /// Grants the next waiter its bytes, if they fit. Nobody overtakes it, so large ones do not starve.
    pub(super) fn admit_next(&mut self, size: u64, most: u64) -> Option<(Payer, Waiter)> {
        loop {
            let [others, guests] = self.queues.each_ref().map(BTreeSet::first);
            let guests = guests.filter(|_| others.is_none() || self.used_by_guests < size / 2);
            let (held, _, payer) = *others.into_iter().chain(guests).min()?;
            let next = self.callers.get(&payer)?.waiting.front()?;
            if next.grant.is_closed() {
                self.update(payer, |holder| holder.waiting.pop_front());
                continue;
            }
            if !self.fits(held, next.bytes, size, most) {
                return None;
            }
            return self.update(payer, |holder| {
                let waiter = holder.waiting.pop_front()?;
                holder.held += waiter.bytes;
                Some((payer, waiter))
            });
        }
    }

    fn fits(&self, held: u64, bytes: u64, size: u64, most: u64) -> bool {
        (self.used == 0 || self.used + bytes <= size) && (held == 0 || held + bytes <= most)
    }

    /// Changes a caller, and keeps the totals and its rank in step.
    fn update<T>(&mut self, payer: Payer, change: impl FnOnce(&mut Holder) -> T) -> T {
        let holder = self.callers.entry(payer).or_default();
        let queue = &mut self.queues[usize::from(payer.is_guest)];
        let rank = |it: &Holder| Some((it.held, it.waiting.front()?.since, payer));
        if let Some(rank) = rank(holder) {
            queue.remove(&rank);
        }
        let before = holder.held;
        let outcome = change(holder);
        queue.extend(rank(holder));
        self.used = self.used - before + holder.held;
        if payer.is_guest {
            self.used_by_guests = self.used_by_guests - before + holder.held;
        }
        if holder.held == 0 && holder.waiting.is_empty() {
            self.callers.remove(&payer);
        }
        outcome
    }
}
