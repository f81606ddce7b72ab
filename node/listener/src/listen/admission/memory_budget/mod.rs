//! A memory budget that callers share fairly.
//!
//! ```text
//!   ├─ small ─┼────────────────── bulk ──────────────────┤
//!       1/8                  ├─ reserved: at most half ──┤
//! ```
//!
//! A call waits for a *working* permit in the lane for its size, and the caller that holds the
//! least memory is served next. A *reserved* permit is granted immediately or not at all, and may
//! be held at a client's pace.

mod lane;

use std::{collections::HashMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::oneshot,
    time::{Instant, timeout},
};
use weir_core::shortage::{self, Resource};

use self::lane::{Lane, Waiter};
use super::{OWN_BYTES, calls::Call};
use crate::listen::caller::Caller;

/// Maximum size of a permit in the lane for small calls.
pub const SMALL_BYTES: u64 = 256 << 10;

/// A caller may reserve at most this many times what it leaves free. That is 7/8 of the total if it
/// is alone, and an equal share for each of several callers.
pub(super) const MAX_RESERVED_PER_FREE: u64 = 7;

/// The wait after which a call that holds no other permit is reported as a memory shortage.
const LONG_WAIT: Duration = Duration::from_secs(1);

/// How long a caller still counts as contending after its work has ended, since its next request
/// may be in transit.
const CONTENTION_LINGER: Duration = Duration::from_millis(20);

/// A fixed number of bytes of memory, handed out as permits.
#[derive(Clone)]
pub struct MemoryBudget(Arc<Budget>);

struct Budget {
    bytes: u64,
    /// Maximum working memory of one caller while others are contending. In the small lane, the
    /// limit is an eighth of this.
    contended_limit: u64,
    wait_timeout: Duration,
    // A blocking mutex, held only to update counters. No permit may be dropped while it is held.
    ledger: Mutex<Ledger>,
}

#[derive(Default)]
struct Ledger {
    small: Lane,
    bulk: Lane,
    reserved: u64,
    reserved_by_guests: u64,
    reserved_by: HashMap<CallerId, u64>,
    /// The last time at which several callers held or awaited working permits.
    contended_at: Option<Instant>,
}

/// Identifies the caller that a permit counts against. Guests may be anybody, with any number of
/// addresses, so under contention all guests together get no more than half.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) struct CallerId {
    pub(super) account: u64,
    pub(super) is_guest: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Small,
    Bulk,
    Reserved,
}

/// One caller's handle for acquiring permits from a memory budget.
#[derive(Clone)]
pub struct Share {
    budget: Arc<Budget>,
    call: Option<Arc<Call>>,
}

/// The error for a call that waited too long for memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "this node holds {limit_bytes} bytes of requests, its limit (api.memory_bytes); \
     try again in a second, or on another node"
)]
pub struct Overloaded {
    pub(crate) limit_bytes: u64,
}

/// Carries an overload through the interfaces of blobs, whose `Exhausted` means a full cache.
impl From<Overloaded> for weir_core::Error {
    fn from(error: Overloaded) -> Self {
        Self::io(error.to_string(), std::io::Error::other(error))
    }
}

impl Overloaded {
    /// Returns the overload that was converted into this error, if any.
    pub fn within(error: &weir_core::Error) -> Option<Self> {
        match error {
            weir_core::Error::Io { source, .. } => source.get_ref()?.downcast_ref().copied(),
            _ => None,
        }
    }
}

/// A part of a [`MemoryBudget`], which is released when the permit is dropped.
pub struct MemoryPermit {
    budget: Arc<Budget>,
    caller_id: CallerId,
    kind: Kind,
    bytes: u64,
}

impl MemoryBudget {
    pub(super) fn new(bytes: u64, contended_limit: u64, wait_timeout: Duration) -> Self {
        Self(Arc::new(Budget {
            bytes,
            contended_limit,
            wait_timeout,
            ledger: Mutex::default(),
        }))
    }

    pub fn share_of(&self, caller: &Caller) -> Share {
        self.share(caller.connection().call.as_ref())
    }

    /// Returns a handle for the node's own work, which counts against no caller.
    pub fn for_the_node(&self) -> Share {
        self.share(None)
    }

    pub fn share(&self, call: Option<&Arc<Call>>) -> Share {
        Share {
            budget: Arc::clone(&self.0),
            call: call.cloned(),
        }
    }

    pub(super) fn used_bytes(&self) -> u64 {
        let ledger = self.0.ledger.lock();
        ledger.small.used() + ledger.bulk.used() + ledger.reserved
    }

    /// Returns `true` if a call has been waiting for at least a quarter of the wait timeout.
    pub fn is_starving(&self) -> bool {
        let ledger = self.0.ledger.lock();
        let oldest = [&ledger.small, &ledger.bulk].map(Lane::waiting_since);
        let is_long = |since: Instant| since.elapsed() >= self.0.wait_timeout / 4;
        oldest.into_iter().flatten().any(is_long)
    }
}

impl Budget {
    fn small_bytes(&self) -> u64 {
        self.bytes / 8
    }

    /// Returns the capacity of the bulk lane, which shrinks by the size of the reserved permits.
    fn bulk_bytes(&self, ledger: &Ledger) -> u64 {
        (self.bytes - self.small_bytes()).saturating_sub(ledger.reserved)
    }

    /// Returns the lane for a working permit of this kind, the lane's capacity, and the maximum
    /// that one caller may hold in it.
    fn lane<'a>(&self, ledger: &'a mut Ledger, kind: Kind) -> (&'a mut Lane, u64, u64) {
        ledger
            .contended_at
            .take_if(|at| at.elapsed() >= CONTENTION_LINGER);
        if ledger.small.callers().max(ledger.bulk.callers()) > 1 {
            ledger.contended_at = Some(Instant::now());
        }
        let contended_limit = ledger
            .contended_at
            .map_or(u64::MAX, |_| self.contended_limit);
        let (bytes, contended_limit, lane) = match kind {
            Kind::Small => (self.small_bytes(), contended_limit / 8, &mut ledger.small),
            Kind::Bulk | Kind::Reserved => {
                (self.bulk_bytes(ledger), contended_limit, &mut ledger.bulk)
            }
        };
        (lane, bytes, contended_limit.min(bytes - bytes / 8))
    }

    /// Tries to reserve `bytes` more for a caller. `counted` is the part of them that is already
    /// counted in the bulk lane.
    fn try_add_reserved(
        &self,
        ledger: &mut Ledger,
        caller_id: CallerId,
        bytes: u64,
        counted: u64,
    ) -> bool {
        let Some(free) = (self.bytes / 2).checked_sub(ledger.reserved.saturating_add(bytes)) else {
            return false;
        };
        let own = ledger.reserved_by.get(&caller_id).unwrap_or(&0) + bytes;
        let is_granted = own <= MAX_RESERVED_PER_FREE * free
            && (!caller_id.is_guest || ledger.reserved_by_guests + bytes <= self.bytes / 4)
            && ledger.bulk.used() - counted + bytes <= self.bulk_bytes(ledger);
        if is_granted {
            ledger.reserved += bytes;
            ledger.reserved_by_guests += if caller_id.is_guest { bytes } else { 0 };
            ledger.reserved_by.insert(caller_id, own);
        }
        is_granted
    }

    fn release(self: &Arc<Self>, caller_id: CallerId, kind: Kind, bytes: u64) {
        self.change(|ledger| match kind {
            Kind::Small => ledger.small.release(caller_id, bytes),
            Kind::Bulk => ledger.bulk.release(caller_id, bytes),
            Kind::Reserved => {
                ledger.reserved -= bytes;
                ledger.reserved_by_guests -= if caller_id.is_guest { bytes } else { 0 };
                match ledger.reserved_by.get_mut(&caller_id) {
                    Some(own) if *own > bytes => *own -= bytes,
                    _ => drop(ledger.reserved_by.remove(&caller_id)),
                }
            }
        });
    }

    /// Applies `change` to the ledger, and then grants permits to the waiting calls that now fit.
    fn change<T>(self: &Arc<Self>, change: impl FnOnce(&mut Ledger) -> T) -> T {
        let mut ledger = self.ledger.lock();
        let outcome = change(&mut ledger);
        let mut admitted = Vec::new();
        for kind in [Kind::Small, Kind::Bulk] {
            let (lane, bytes, caller_limit) = self.lane(&mut ledger, kind);
            while let Some((caller_id, waiter)) = lane.admit_next(bytes, caller_limit) {
                admitted.push((self.permit(caller_id, kind, waiter.bytes), waiter.grant));
            }
        }
        drop(ledger);
        for (permit, grant) in admitted {
            // If the call has just stopped waiting, the permit is dropped and so released.
            drop(grant.send(permit));
        }
        outcome
    }

    fn permit(self: &Arc<Self>, caller_id: CallerId, kind: Kind, bytes: u64) -> MemoryPermit {
        MemoryPermit {
            budget: Arc::clone(self),
            caller_id,
            kind,
            bytes,
        }
    }
}

fn kind_of(bytes: u64) -> Kind {
    if bytes <= SMALL_BYTES {
        Kind::Small
    } else {
        Kind::Bulk
    }
}

impl Share {
    fn caller_id(&self) -> CallerId {
        const NODE: CallerId = CallerId {
            account: 0,
            is_guest: false,
        };
        self.call.as_ref().map_or(NODE, |call| call.caller_id)
    }

    /// Waits for a working permit. A permit that is larger than its lane is granted once the lane
    /// is empty.
    pub async fn acquire(&self, bytes: u64) -> Result<MemoryPermit, Overloaded> {
        if let Some(permit) = self.try_acquire(bytes) {
            return Ok(permit);
        }
        Box::pin(self.wait(bytes.min(self.budget.bytes))).await
    }

    /// Returns a working permit if one is available without overtaking a waiting call.
    pub fn try_acquire(&self, bytes: u64) -> Option<MemoryPermit> {
        let budget = &self.budget;
        let caller_id = self.caller_id();
        if bytes <= OWN_BYTES {
            return Some(budget.permit(caller_id, Kind::Reserved, 0));
        }
        let bytes = bytes.min(budget.bytes);
        let kind = kind_of(bytes);
        let mut ledger = budget.ledger.lock();
        let (lane, lane_bytes, caller_limit) = budget.lane(&mut ledger, kind);
        let is_taken = lane.try_take(caller_id, bytes, lane_bytes, caller_limit);
        is_taken.then(|| budget.permit(caller_id, kind, bytes))
    }

    async fn wait(&self, bytes: u64) -> Result<MemoryPermit, Overloaded> {
        let budget = &self.budget;
        let caller_id = self.caller_id();
        let since = Instant::now();
        // Declared first, so that it is dropped after the receiver.
        let _wake_on_drop = WakeOnDrop(budget);
        let (grant, granted) = oneshot::channel();
        let waiter = Waiter {
            bytes,
            since,
            grant,
        };
        let is_first = budget.change(|ledger| {
            budget
                .lane(ledger, kind_of(bytes))
                .0
                .enqueue(caller_id, waiter)
        });
        let permit = timeout(budget.wait_timeout, granted).await;
        let permit = permit.ok().and_then(Result::ok);
        let waited = since.elapsed();
        if permit.is_none() || (is_first && waited >= LONG_WAIT) {
            shortage::note(Resource::Memory);
        }
        if let Some(call) = &self.call {
            call.add_wait(waited);
        }
        permit.ok_or(self.overloaded())
    }

    /// Reserves memory that may be held at the client's pace. Returns `None` if there is no memory
    /// to spare.
    pub fn try_reserve(&self, bytes: u64) -> Option<MemoryPermit> {
        let mut permit = self.empty_reservation();
        (bytes <= OWN_BYTES || permit.try_grow(bytes)).then_some(permit)
    }

    /// Returns an empty reserved permit, to be grown with [`MemoryPermit::try_grow`].
    pub(super) fn empty_reservation(&self) -> MemoryPermit {
        self.budget.permit(self.caller_id(), Kind::Reserved, 0)
    }

    /// Like [`Self::try_reserve`], for a call that cannot continue without the memory. The permit
    /// is capped at a quarter of the budget.
    pub fn reserve_or_fail(&self, bytes: u64) -> Result<MemoryPermit, Overloaded> {
        let reserved = self.try_reserve(bytes.min(self.budget.bytes / 4));
        reserved.ok_or(self.overloaded())
    }

    fn overloaded(&self) -> Overloaded {
        let limit_bytes = self.budget.bytes;
        Overloaded { limit_bytes }
    }
}

/// A guard that lets the calls queued behind a waiter proceed when that waiter leaves the queue.
struct WakeOnDrop<'a>(&'a Arc<Budget>);

impl Drop for WakeOnDrop<'_> {
    fn drop(&mut self) {
        self.0.change(|_| ());
    }
}

impl MemoryPermit {
    /// Converts a working permit into a reserved one. Returns `false` if there is no memory to
    /// spare.
    pub fn try_reserve(&mut self) -> bool {
        let caller_id = self.caller_id;
        let kind = self.kind;
        let bytes = self.bytes;
        if kind == Kind::Reserved {
            return true;
        }
        if bytes <= OWN_BYTES {
            self.shrink_to(0);
            self.kind = Kind::Reserved;
            return true;
        }
        let is_reserved = self.budget.change(|ledger| {
            let counted = if kind == Kind::Bulk { bytes } else { 0 };
            let is_reserved = self
                .budget
                .try_add_reserved(ledger, caller_id, bytes, counted);
            if is_reserved {
                self.budget.lane(ledger, kind).0.release(caller_id, bytes);
            }
            is_reserved
        });
        self.kind = if is_reserved { Kind::Reserved } else { kind };
        is_reserved
    }

    /// Grows a reserved permit by `bytes`. Returns `false` if there is no memory to spare.
    pub(super) fn try_grow(&mut self, bytes: u64) -> bool {
        debug_assert!(self.kind == Kind::Reserved);
        let budget = &self.budget;
        let is_reserved =
            budget.try_add_reserved(&mut budget.ledger.lock(), self.caller_id, bytes, 0);
        self.bytes += if is_reserved { bytes } else { 0 };
        is_reserved
    }

    pub fn is_reserved(&self) -> bool {
        self.kind == Kind::Reserved
    }

    pub(super) fn is_small(&self) -> bool {
        self.bytes <= SMALL_BYTES
    }

    /// Shrinks the permit to `bytes`, releasing the rest.
    pub fn shrink_to(&mut self, bytes: u64) {
        let more = self.bytes.saturating_sub(bytes);
        if more > 0 {
            self.bytes = bytes;
            self.budget.release(self.caller_id, self.kind, more);
        }
    }
}

impl Drop for MemoryPermit {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

#[cfg(test)]
mod tests;
