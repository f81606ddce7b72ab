//! Tracks the calls in progress in an account for each caller. A caller is an identity or, without
//! credentials, an address.
//!
//! Calls beyond a limit are rejected instead of queued, because the purpose of the limit is to
//! bound the waiting calls.

use std::{
    collections::HashMap,
    fmt,
    net::Ipv4Addr,
    num::NonZero,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    thread::available_parallelism,
    time::Duration,
};

use http::{Extensions, HeaderMap};
use parking_lot::Mutex;
use tokio::{
    sync::Semaphore,
    task::yield_now,
    time::{Instant, sleep},
};
use weir_core::shortage::{self, Resource};

use super::{
    Limits, OWN_BYTES,
    memory_budget::{CallerId, MAX_RESERVED_PER_FREE, MemoryPermit},
    rates::{Rates, RuleRates},
    usage::{Direction, Tally},
};
use crate::listen::{caller::Connection, deadline::deadline_of, quota::Holder};

/// The memory budgeted for each call: its task and headers, and the bytes that it may hold without
/// a permit.
const CALL_BYTES: u64 = OWN_BYTES + (8 << 10);

/// The number of calls that a caller may have in progress, or start consecutively, before it has to
/// yield to other callers. Consecutive calls count because short calls end before the next begins,
/// however many are waiting in the run queue.
const LIGHT_CALLS: usize = 8;

/// A heavy caller yields to other tasks once for each request, and once for each this many bytes
/// transferred.
pub(super) const BYTES_PER_YIELD: u64 = 64 << 10;

/// How long the node still counts as shared after a call from a different caller.
const SHARED_FOR: Duration = Duration::from_secs(1);

/// Maximum time for which rate limits delay the start of a response. The nginx sample gives up
/// after 15 s, and the rest of an upload may have taken 4 s.
const MAX_RESPONSE_DELAY: Duration = Duration::from_secs(6);

/// The bytes that a call may transfer without waiting for the byte rate. They are still charged.
const SMALL_CALL_BYTES: u64 = 16 << 10;

/// The accounts of all callers on a port.
pub(super) struct Callers {
    per_caller: usize,
    limit: usize,
    pub(super) cores: usize,
    /// `true` while several callers use the node.
    is_shared: AtomicBool,
    // A blocking mutex, held only to count a call.
    table: Mutex<Table>,
}

struct Table {
    accounts: HashMap<Holder, Arc<Account>>,
    opened: u64,
    calls: usize,
    /// The number of accounts with calls in progress.
    active: usize,
    /// The number of the account that made the latest call, and the time at which that account
    /// last changed.
    latest: (u64, Option<Instant>),
    /// The number of consecutive calls from that account.
    consecutive_calls: usize,
}

struct Account {
    number: u64,
    /// The number of calls in progress. It is changed only while the table is locked.
    calls: AtomicUsize,
    is_heavy: AtomicBool,
    yields: Semaphore,
    rates: Rates,
}

/// The admission state of one call, which its [`Connection`] carries.
pub struct Call {
    pub(super) caller_id: CallerId,
    account: Arc<Account>,
    limits: Weak<Limits>,
    /// The time after which rate limits no longer delay the call, so that it does not miss its
    /// deadline.
    unpaced_from: Option<Instant>,
    /// The usage counters and rate limits of the call. They are set once the call names its
    /// instance.
    accounting: OnceLock<InstanceAccounting>,
    /// The bytes received before the instance was known. `early_wait` is the waiting time until
    /// then, in microseconds.
    early_bytes: AtomicU64,
    early_wait: AtomicU64,
    /// The bytes that the call has received and sent.
    transferred: AtomicU64,
    /// The permit for the memory of the current request message, held until the response. The
    /// blocking mutex is held only to replace it.
    message: Mutex<Option<MemoryPermit>>,
}

/// A point in a call at which it may have to wait.
#[derive(Clone, Copy)]
pub(super) enum Step {
    /// The handler is about to start.
    Begin,
    /// This many bytes of the request have just been read.
    Received(u64),
    /// The response is about to start.
    Respond,
    /// A part of the response is about to be sent.
    Send,
}

struct InstanceAccounting {
    tally: Arc<Tally>,
    rates: Option<Arc<RuleRates>>,
}

/// A guard that counts a call as in progress until it is dropped.
pub struct CallPermit {
    pub(super) limits: Arc<Limits>,
    pub(super) call: Arc<Call>,
}

/// The error for a call that exceeds its caller's limit on concurrent calls.
#[derive(Debug, thiserror::Error)]
pub enum TooManyCalls {
    #[error(
        "this identity or address has {0} calls in progress, which is its limit \
         (api.calls_per_caller); try again in a second, or on another node"
    )]
    Configured(usize),
    #[error(
        "this identity or address has {0} calls in progress, which is its share of this node's \
         memory limit (node.memory_limit); try again in a second, or on another node"
    )]
    Memory(usize),
}

impl Callers {
    pub(super) fn new(per_caller: usize, memory_bytes: u64) -> Self {
        Self {
            per_caller,
            limit: (memory_bytes / CALL_BYTES) as usize,
            cores: available_parallelism().map_or(1, NonZero::get),
            is_shared: AtomicBool::new(false),
            table: Mutex::new(Table {
                accounts: HashMap::new(),
                opened: 0,
                calls: 0,
                active: 0,
                latest: (0, None),
                consecutive_calls: 0,
            }),
        }
    }

    pub(super) fn used_bytes(&self) -> u64 {
        self.table.lock().calls as u64 * CALL_BYTES
    }

    fn enter(&self, holder: Holder, is_guest: bool) -> Result<Arc<Account>, TooManyCalls> {
        let mut table = self.table.lock();
        let account = table.account(holder, self.cores);
        let own = account.calls.load(Relaxed);
        if own >= self.per_caller {
            return Err(TooManyCalls::Configured(own));
        }
        // Reserve some capacity, so that many callers together cannot lock out those that have
        // credentials or few calls.
        let reserved = usize::from(is_guest) * (self.limit / 4)
            + usize::from(own >= LIGHT_CALLS) * (self.limit / 8);
        let free = self.limit.saturating_sub(table.calls + reserved);
        if own >= free * MAX_RESERVED_PER_FREE as usize {
            if free == 0 {
                shortage::note(Resource::Memory);
            }
            return Err(TooManyCalls::Memory(own));
        }
        account.calls.store(own + 1, Relaxed);
        table.calls += 1;
        table.active += usize::from(own == 0);
        if table.latest.0 != account.number {
            table.latest = (account.number, (table.latest.0 > 0).then(Instant::now));
            table.consecutive_calls = 0;
        }
        table.consecutive_calls += 1;
        account
            .is_heavy
            .store(table.consecutive_calls.max(own + 1) > LIGHT_CALLS, Relaxed);
        table.latest.1.take_if(|at| at.elapsed() >= SHARED_FOR);
        let is_shared = table.active > 1 || table.latest.1.is_some();
        self.is_shared.store(is_shared, Relaxed);
        Ok(account)
    }

    fn leave(&self, account: &Account) {
        let mut table = self.table.lock();
        table.calls -= 1;
        table.active -= usize::from(account.calls.fetch_sub(1, Relaxed) == 1);
    }
}

impl Table {
    fn account(&mut self, holder: Holder, cores: usize) -> Arc<Account> {
        if let Some(account) = self.accounts.get(&holder) {
            return Arc::clone(account);
        }
        // Prune unused accounts only when the table would have to grow, to amortize the cost.
        if self.accounts.len() == self.accounts.capacity() {
            let is_needed = |account: &Arc<Account>| {
                Arc::strong_count(account) > 1 || account.rates.is_in_use()
            };
            self.accounts.retain(|_, account| is_needed(account));
        }
        self.opened += 1;
        let account = Arc::new(Account {
            number: self.opened,
            calls: AtomicUsize::new(0),
            is_heavy: AtomicBool::new(false),
            yields: Semaphore::new(cores),
            rates: Rates::default(),
        });
        self.accounts.insert(holder, Arc::clone(&account));
        account
    }
}

impl Limits {
    /// Admits a request as a new call, and stores the [`Call`] in the request's [`Connection`].
    pub fn admit(
        self: &Arc<Self>,
        headers: &HeaderMap,
        extensions: &mut Extensions,
    ) -> Result<CallPermit, TooManyCalls> {
        let connection = extensions.get_mut::<Connection>();
        let is_guest = connection.as_deref().is_none_or(Connection::is_guest);
        let account = self
            .callers
            .enter(holder_of(connection.as_deref()), is_guest)?;
        let max_delay = |deadline: Duration| (deadline / 2).max(Duration::from_secs(1));
        let call = Arc::new(Call {
            caller_id: CallerId {
                account: account.number,
                is_guest,
            },
            account,
            limits: Arc::downgrade(self),
            unpaced_from: deadline_of(headers).map(|duration| Instant::now() + max_delay(duration)),
            accounting: OnceLock::new(),
            early_bytes: AtomicU64::new(0),
            early_wait: AtomicU64::new(0),
            transferred: AtomicU64::new(0),
            message: Mutex::default(),
        });
        if let Some(connection) = connection {
            connection.call = Some(Arc::clone(&call));
        }
        let limits = Arc::clone(self);
        Ok(CallPermit { limits, call })
    }
}

fn holder_of(connection: Option<&Connection>) -> Holder {
    let holder = connection.and_then(|connection| {
        let machine = || Some(Holder::machine(connection.address?.ip()));
        Holder::proven(&connection.identity).or_else(machine)
    });
    holder.unwrap_or(Holder::Machine(Ipv4Addr::UNSPECIFIED.into()))
}

impl CallPermit {
    pub fn call(&self) -> &Arc<Call> {
        &self.call
    }

    /// Waits until fair scheduling allows the caller to start a request.
    pub async fn begin(&self) {
        if let Some(pause) = self.call.pause(&self.limits, Step::Begin, BYTES_PER_YIELD) {
            pause.await;
        }
    }
}

impl Drop for CallPermit {
    fn drop(&mut self) {
        self.call.hold_message(None);
        self.limits.callers.leave(&self.call.account);
    }
}

impl Call {
    /// Applies the rate limits of `instance` to the call, and counts the call's usage there. Only
    /// the first instance that a call names has an effect.
    pub(crate) fn enter_instance(&self, connection: &Connection, instance: &str) {
        let Some(limits) = self.limits.upgrade() else {
            return;
        };
        self.accounting.get_or_init(|| {
            let verdict = connection.verdict(instance).ok();
            let is_allowed = verdict.is_some_and(|verdict| verdict.may.is_some());
            let tally = limits
                .usage
                .tally(&connection.identity, is_allowed.then_some(instance));
            let rates = verdict
                .and_then(|verdict| self.account.rates.of_rule(verdict.rule?, verdict.limits));
            let bytes = self.early_bytes.load(Relaxed);
            tally.add_request();
            tally.add_bytes(Direction::Received, bytes);
            tally.add_wait(Duration::from_micros(self.early_wait.load(Relaxed)));
            if let Some(rates) = &rates {
                rates.charge(1, bytes);
            }
            InstanceAccounting { tally, rates }
        });
    }

    /// Holds the permit for the call's current message, releasing the permit of the previous
    /// message.
    pub fn hold_message(&self, permit: Option<MemoryPermit>) {
        let before = std::mem::replace(&mut *self.message.lock(), permit);
        drop(before);
    }

    pub(super) fn add_wait(&self, time: Duration) {
        match self.accounting.get() {
            Some(accounting) => accounting.tally.add_wait(time),
            None => _ = self.early_wait.fetch_add(time.as_micros() as u64, Relaxed),
        }
    }

    pub(super) fn add_bytes(&self, direction: Direction, bytes: u64) {
        self.transferred.fetch_add(bytes, Relaxed);
        match (self.accounting.get(), direction) {
            (Some(InstanceAccounting { tally, rates }), _) => {
                tally.add_bytes(direction, bytes);
                rates.iter().for_each(|rates| rates.charge(0, bytes));
            }
            (None, Direction::Received) => _ = self.early_bytes.fetch_add(bytes, Relaxed),
            (None, Direction::Sent) => {}
        }
    }

    /// Returns a future to await before the call transfers `bytes` more, or `None` if it need not
    /// wait. The wait enforces rate limits and a fair share of CPU time.
    ///
    /// The runtime schedules tasks fairly, so a caller would get CPU time in proportion to its
    /// number of calls. To prevent that, a heavy caller's tasks yield to all other tasks, and only
    /// one of them per core does so at a time. This costs nothing while processors are idle.
    pub(super) fn pause(
        self: &Arc<Self>,
        limits: &Limits,
        step: Step,
        bytes: u64,
    ) -> Option<futures::future::BoxFuture<'static, ()>> {
        let is_heavy = self.account.is_heavy.load(Relaxed);
        let yields = if is_heavy && limits.callers.is_shared.load(Relaxed) {
            bytes / BYTES_PER_YIELD
        } else {
            0
        };
        let delay = self.delay(step);
        let call = (yields > 0 || !delay.is_zero()).then(|| Arc::clone(self))?;
        Some(Box::pin(async move {
            let since = Instant::now();
            if !delay.is_zero() {
                sleep(delay).await;
            }
            if yields > 0 {
                let _permit = call.account.yields.acquire().await;
                for _ in 0..yields {
                    yield_now().await;
                }
            }
            call.add_wait(since.elapsed());
        }))
    }

    /// Returns the most bytes of the response that may be sent between two pauses.
    pub(super) fn step_bytes(&self) -> usize {
        let bytes = self
            .rates()
            .and_then(|rates| rates.step_bytes(self.account.calls.load(Relaxed)));
        bytes.map_or(usize::MAX, |bytes| bytes as usize)
    }

    fn rates(&self) -> Option<&RuleRates> {
        self.accounting.get()?.rates.as_deref()
    }

    fn delay(&self, step: Step) -> Duration {
        let Some(rates) = self.rates() else {
            return Duration::ZERO;
        };
        let is_large = self.transferred.load(Relaxed) > SMALL_CALL_BYTES;
        let delay = match step {
            Step::Received(bytes) if is_large => rates.upload_delay(bytes),
            Step::Send if is_large => rates.download_delay(),
            Step::Respond => {
                // A gRPC message names its instance, so it was read before its rate was known.
                let unpaced = self
                    .early_bytes
                    .load(Relaxed)
                    .saturating_sub(SMALL_CALL_BYTES);
                rates
                    .request_delay()
                    .max(rates.upload_delay(unpaced))
                    .min(MAX_RESPONSE_DELAY)
            }
            Step::Begin | Step::Received(_) | Step::Send => Duration::ZERO,
        };
        self.unpaced_from
            .map_or(delay, |latest| delay.min(latest - Instant::now()))
    }
}

impl fmt::Debug for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.caller_id.fmt(f)
    }
}
