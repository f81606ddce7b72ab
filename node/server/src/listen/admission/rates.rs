//! The rate limits of access rules, for one caller on this node.
//!
//! Work is charged when it happens, and calls then pause until the time that it has bought.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;
use weir_auth::access::CallerLimits;

/// Time for which an unused rate is saved up.
const BURST: Duration = Duration::from_secs(1);

/// Most time that a caller can owe. It gets that far only with calls that cannot pause for long enough.
const MAX_DEBT: Duration = Duration::from_secs(60);

/// The rates of a caller, for each rule that has limited it.
// A blocking mutex: held to find or add one.
#[derive(Default)]
pub(super) struct Rates(Mutex<Vec<Arc<RuleRates>>>);

pub(super) struct RuleRates {
    rule: usize,
    limits: CallerLimits,
    /// The times until which requests and bytes are paid. A blocking mutex: held to change them.
    paid_at: Mutex<[Instant; 2]>,
}

impl Rates {
    /// None if the rule limits no rate.
    pub(super) fn of_rule(&self, rule: usize, limits: CallerLimits) -> Option<Arc<RuleRates>> {
        limits.requests_per_second.or(limits.bytes_per_second)?;
        let mut all = self.0.lock();
        if let Some(known) = all.iter().find(|it| (it.rule, it.limits) == (rule, limits)) {
            return Some(Arc::clone(known));
        }
        all.retain(|it| it.rule != rule);
        let rates = Arc::new(RuleRates {
            rule,
            limits,
            paid_at: Mutex::new([earliest(Instant::now()); 2]),
        });
        all.push(Arc::clone(&rates));
        Some(rates)
    }

    /// `true` if a new account would allow more.
    pub(super) fn is_in_use(&self) -> bool {
        let earliest = earliest(Instant::now());
        self.0.lock().iter().any(|it| it.paid_at() > earliest)
    }
}

impl RuleRates {
    pub(super) fn charge(&self, requests: u64, bytes: u64) {
        let (now, limits) = (Instant::now(), self.limits);
        let costs = [
            (requests, limits.requests_per_second),
            (bytes, limits.bytes_per_second),
        ];
        for (paid_at, (amount, rate)) in self.paid_at.lock().iter_mut().zip(costs) {
            if let Some(rate) = rate {
                let cost = Duration::from_secs_f64(amount as f64 / rate as f64);
                *paid_at = (earliest(now).max(*paid_at) + cost).min(now + MAX_DEBT);
            }
        }
    }

    pub(super) fn paid_at(&self) -> Instant {
        let [requests, bytes] = *self.paid_at.lock();
        requests.max(bytes)
    }
}

fn earliest(now: Instant) -> Instant {
    now.checked_sub(BURST).unwrap_or(now)
}
