//! Requests, bytes and waiting time by instance and identity, for `/metrics`.
//!
//! Clients choose instance names, so only a fixed number of instance and identity pairs get their
//! own labels, and only if the caller has a permission in that instance. All other pairs are
//! counted together.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::RwLock;
use tokio::time::Instant;
use weir_auth::access::Identity;

/// Maximum number of instance and identity pairs that get their own labels.
const MAX_LABELLED_PAIRS: usize = 32;

/// The idle time after which a pair's labels may be replaced by those of a new pair.
const IDLE_SECONDS: u64 = 3_600;

/// The instance and identity label for all pairs that have no labels of their own. No identity is
/// formatted like this.
const OTHER: &str = "(other)";

#[derive(Clone, Copy)]
pub(super) enum Direction {
    Received,
    Sent,
}

/// The usage counters of a port, by instance and identity.
pub struct Usage {
    began: Instant,
    // A blocking lock, held only to find or replace a pair.
    pairs: RwLock<Vec<Pair>>,
    other: Arc<Tally>,
}

struct Pair {
    instance: String,
    identity: Identity,
    /// The time of the pair's last request, in seconds since the counters were created.
    used: AtomicU64,
    tally: Arc<Tally>,
}

#[derive(Default)]
pub(super) struct Tally {
    requests: AtomicU64,
    bytes: [AtomicU64; 2],
    wait_micros: AtomicU64,
}

/// The usage totals of one instance and identity pair.
#[derive(Debug, PartialEq, Eq)]
pub struct UsageRow {
    pub instance: String,
    pub identity: String,
    pub requests: u64,
    pub received_bytes: u64,
    pub sent_bytes: u64,
    /// The total time spent waiting for memory, fair scheduling and rate limits.
    pub waited: Duration,
}

impl UsageRow {
    /// Returns `true` for the row of all pairs that have no labels of their own.
    pub(crate) fn is_other(&self) -> bool {
        self.identity == OTHER
    }
}

impl Default for Usage {
    fn default() -> Self {
        Self {
            began: Instant::now(),
            pairs: RwLock::default(),
            other: Arc::default(),
        }
    }
}

impl Usage {
    /// Returns the counters for a caller in an instance. Pass `None` for an instance in which the
    /// caller has no permission.
    pub(super) fn tally(&self, identity: &Identity, instance: Option<&str>) -> Arc<Tally> {
        let is_rejected = matches!(identity, Identity::Rejected(_));
        let Some(instance) = instance.filter(|_| !is_rejected) else {
            return Arc::clone(&self.other);
        };
        let now = self.began.elapsed().as_secs();
        let is_idle = |pair: &Pair| pair.used.load(Relaxed) + IDLE_SECONDS <= now;
        let find = |pairs: &[Pair]| {
            let is_it = |pair: &&Pair| pair.instance == instance && pair.identity == *identity;
            let Some(pair) = pairs.iter().find(is_it) else {
                let is_full = pairs.len() == MAX_LABELLED_PAIRS && !pairs.iter().any(is_idle);
                return is_full.then(|| Arc::clone(&self.other));
            };
            if pair.used.load(Relaxed) != now {
                pair.used.store(now, Relaxed);
            }
            Some(Arc::clone(&pair.tally))
        };
        if let Some(tally) = find(&self.pairs.read()) {
            return tally;
        }
        let mut pairs = self.pairs.write();
        find(&pairs).unwrap_or_else(|| {
            if pairs.len() == MAX_LABELLED_PAIRS {
                pairs.retain(|pair| !is_idle(pair));
            }
            let tally = Arc::<Tally>::default();
            pairs.push(Pair {
                instance: instance.to_owned(),
                identity: identity.clone(),
                used: AtomicU64::new(now),
                tally: Arc::clone(&tally),
            });
            tally
        })
    }

    pub fn rows(&self) -> Vec<UsageRow> {
        let pairs = self.pairs.read();
        let labelled = pairs
            .iter()
            .map(|pair| pair.tally.row(&pair.instance, pair.identity.to_string()));
        labelled
            .chain([self.other.row(OTHER, OTHER.into())])
            .collect()
    }
}

impl Tally {
    pub(super) fn add_request(&self) {
        self.requests.fetch_add(1, Relaxed);
    }

    pub(super) fn add_bytes(&self, direction: Direction, bytes: u64) {
        self.bytes[direction as usize].fetch_add(bytes, Relaxed);
    }

    pub(super) fn add_wait(&self, time: Duration) {
        self.wait_micros.fetch_add(time.as_micros() as u64, Relaxed);
    }

    fn row(&self, instance: &str, identity: String) -> UsageRow {
        let [received_bytes, sent_bytes] = self.bytes.each_ref().map(|atomic| atomic.load(Relaxed));
        UsageRow {
            instance: instance.to_owned(),
            identity,
            requests: self.requests.load(Relaxed),
            received_bytes,
            sent_bytes,
            waited: Duration::from_micros(self.wait_micros.load(Relaxed)),
        }
    }
}
