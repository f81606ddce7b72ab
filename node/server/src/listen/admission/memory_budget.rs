//! Memory budget that all calls share.
//!
//! A permit counts against up to three limits, and its call waits for them in this order, so that
//! it waits in the way of as few others as can be:
//!
//! ```text
//!   its caller: 7/8 of the next limit ──► all guests: 1/2 ──► the whole budget
//! ```
//!
//! Guests ([`Connection::is_guest`]) may be anybody, with any number of addresses. So the limit of
//! each caller alone would not keep them from holding everything.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
    time::Duration,
};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{
    calls::holder_of,
    contention::{Contention, SharedLimit},
};
use crate::listen::{
    caller::{Caller, Connection},
    quota::Holder,
};

/// Part of a limit that one caller has to leave to the others: an eighth, by default enough for
/// two of the largest messages. More would slow a build farm that has one token.
const LEFT_TO_OTHERS: u32 = 8;

/// Part of a budget that all guests together may hold: half.
const GUESTS_PART: u32 = 2;

/// Least share of a caller: a smaller budget has too few messages to divide them.
const MIN_SHARE_BYTES: u32 = 64 << 20;

/// A limited number of bytes, handed out as permits.
pub struct MemoryBudget {
    whole: Arc<Semaphore>,
    guests: Arc<Semaphore>,
    terms: Terms,
    contention: Arc<Contention>,
    /// Limit of each caller, as a guest or not. A blocking mutex: held to find or add an entry.
    callers: Mutex<HashMap<(Holder, bool), Weak<Semaphore>>>,
}

#[derive(Clone, Copy)]
struct Terms {
    /// Size of the whole budget.
    bytes: u32,
    /// Bytes of memory for each byte of a message.
    copies: u64,
    patience: Duration,
}

/// The part of a [`MemoryBudget`] that a caller may take.
#[derive(Clone)]
pub struct Share {
    /// Of the caller, of guests, and of the whole budget.
    limits: [Option<Arc<Semaphore>>; 3],
    /// Size of the narrowest of them.
    bytes: u32,
    terms: Terms,
    pub(super) contention: Arc<Contention>,
}

/// The error of a call that waited too long for memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "this node holds {limit_bytes} bytes of requests, its limit (api.memory_bytes); \
     try again in a second, or on another node"
)]
pub struct Overloaded {
    pub(crate) limit_bytes: u64,
}

/// A part of a [`MemoryBudget`]; returned when dropped.
pub struct MemoryPermit {
    of_limits: [Option<OwnedSemaphorePermit>; 3],
    copies: u64,
}

/// The wait for a permit. It fails after the patience of the budget.
pub type PendingPermit = BoxFuture<'static, Result<MemoryPermit, Overloaded>>;

impl MemoryBudget {
    /// A budget of at most 4 GiB, since permits are counted in u32.
    pub(super) fn new(bytes: u64, copies: u64, patience: Duration) -> Self {
        let terms = Terms {
            bytes: u32::try_from(bytes).unwrap_or(u32::MAX),
            copies,
            patience,
        };
        Self {
            whole: semaphore(terms.bytes),
            guests: semaphore(terms.guests_bytes()),
            terms,
            contention: Contention::new(patience),
            callers: Mutex::default(),
        }
    }

    /// Makes calls that starve here displace the slow clients of `contention`.
    pub(super) fn contending(self, contention: &Arc<Contention>) -> Self {
        let contention = Arc::clone(contention);
        Self { contention, ..self }
    }

    /// The share of the sender of a call, the same for all its calls.
    pub fn share_of(&self, caller: &Caller) -> Share {
        self.share(Some(caller.connection()))
    }

    /// The same before the call has named its instance.
    pub(super) fn share(&self, connection: Option<&Connection>) -> Share {
        let is_guest = connection.is_none_or(Connection::is_guest);
        let bytes = match is_guest {
            true => self.terms.of_one_caller(self.terms.guests_bytes()),
            false => self.terms.of_one_caller(self.terms.bytes),
        };
        let own = self.limit_of((holder_of(connection), is_guest), bytes);
        let guests = is_guest.then(|| self.guests.clone());
        Share {
            limits: [Some(own), guests, Some(self.whole.clone())],
            bytes,
            terms: self.terms,
            contention: self.contention.clone(),
        }
    }

    /// A share of no caller, for memory that the node frees whatever its client does.
    pub fn for_the_node(&self) -> Share {
        Share {
            limits: [None, None, Some(self.whole.clone())],
            bytes: self.terms.of_one_caller(self.terms.bytes),
            terms: self.terms,
            contention: self.contention.clone(),
        }
    }

    fn limit_of(&self, caller: (Holder, bool), bytes: u32) -> Arc<Semaphore> {
        let mut callers = self.callers.lock();
        if let Some(limit) = callers.get(&caller).and_then(Weak::upgrade) {
            return limit;
        }
        // As rarely as the table grows.
        if callers.len() == callers.capacity() {
            callers.retain(|_, limit| limit.strong_count() > 0);
        }
        let limit = semaphore(bytes);
        callers.insert(caller, Arc::downgrade(&limit));
        limit
    }
}

impl Terms {
    fn guests_bytes(self) -> u32 {
        self.at_least_a_share(self.bytes / GUESTS_PART)
    }

    /// The bytes that one caller may take of a limit.
    fn of_one_caller(self, limit: u32) -> u32 {
        self.at_least_a_share(limit - limit / LEFT_TO_OTHERS)
    }

    fn at_least_a_share(self, bytes: u32) -> u32 {
        bytes.max(MIN_SHARE_BYTES).min(self.bytes)
    }
}

fn semaphore(bytes: u32) -> Arc<Semaphore> {
    Arc::new(Semaphore::new(bytes as usize))
}

impl Share {
    /// Waits for a permit for `bytes`.
    pub async fn acquire(self, bytes: u64) -> Result<MemoryPermit, Overloaded> {
        match self.try_acquire(bytes) {
            Ok(permit) => Ok(permit),
            Err(wait) => wait.await,
        }
    }

    /// A permit for `bytes` if they are free now: for a call that holds another of this budget.
    pub fn acquire_now(&self, bytes: u64) -> Result<MemoryPermit, Overloaded> {
        let limit_bytes = self.terms.bytes.into();
        self.try_acquire(bytes)
            .map_err(|_| Overloaded { limit_bytes })
    }

    /// A permit for `bytes`, or a future that waits for it. A request for more than the share
    /// takes all of it, so no two of them run at once.
    pub fn try_acquire(&self, bytes: u64) -> Result<MemoryPermit, PendingPermit> {
        let count = bytes.saturating_mul(self.terms.copies);
        let count = count.min(self.bytes.into()) as u32;
        let mut permit = self.empty_permit();
        for (held, limit) in permit.of_limits.iter_mut().zip(&self.limits) {
            let taken = limit.clone().map(|it| it.try_acquire_many_owned(count));
            *held = taken.transpose().map_err(|_| self.wait(count))?;
        }
        Ok(permit)
    }

    /// `true` if another call starves for memory that permits of this share hold.
    pub(super) fn is_wanted(&self) -> bool {
        let [_, guests, _] = &self.limits;
        self.contention.is_starving(guests.is_some())
    }

    fn wait(&self, count: u32) -> PendingPermit {
        let (limits, terms, mut permit) = (self.limits.clone(), self.terms, self.empty_permit());
        let contention = self.contention.clone();
        let wait = async move {
            let kinds = [None, Some(SharedLimit::Guests), Some(SharedLimit::Whole)];
            for ((held, limit), kind) in permit.of_limits.iter_mut().zip(limits).zip(kinds) {
                let Some(limit) = limit else { continue };
                let taking = limit.acquire_many_owned(count);
                let taken = match kind {
                    None => taking.await,
                    Some(kind) => tokio::select! {
                        biased;
                        taken = taking => taken,
                        never = contention.press(kind) => never,
                    },
                };
                *held = Some(taken.ok()?);
            }
            Some(permit)
        };
        Box::pin(async move {
            let permit = tokio::time::timeout(terms.patience, wait).await;
            permit.ok().flatten().ok_or(Overloaded {
                limit_bytes: terms.bytes.into(),
            })
        })
    }

    fn empty_permit(&self) -> MemoryPermit {
        MemoryPermit {
            of_limits: Default::default(),
            copies: self.terms.copies,
        }
    }
}

impl MemoryPermit {
    /// Returns the part beyond `bytes`.
    pub fn shrink_to(&mut self, bytes: u64) {
        let keep = usize::try_from(bytes.saturating_mul(self.copies)).unwrap_or(usize::MAX);
        for permit in self.of_limits.iter_mut().flatten() {
            let more = permit.num_permits().saturating_sub(keep);
            drop(permit.split(more));
        }
    }
}
