//! The rate limits of access rules, for one caller on this node.
//!
//! Work is charged as it happens. The caller's calls then pause until the rate has paid for it.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;
use weir_auth::access::CallerLimits;
use weir_core::throttle::ByteRate;

/// Maximum idle time that accumulates as credit.
const BURST: Duration = Duration::from_secs(1);

/// Maximum time that a caller can owe. The debt grows this far only through calls that cannot be
/// paused for long enough.
const MAX_DEBT: Duration = Duration::from_secs(60);

/// The token buckets of one caller, for each access rule that has limited its rate.
// A blocking mutex: held only to find or add an entry.
#[derive(Default)]
pub(super) struct Rates(Mutex<Vec<Arc<RuleRates>>>);

pub(super) struct RuleRates {
    rule: usize,
    limits: CallerLimits,
    /// The instant from which the buckets count time. It lies one burst before their creation, so
    /// that they start full.
    origin: Instant,
    /// The token buckets for requests and for bytes. The mutex is never held across an await.
    buckets: Mutex<[ByteRate; 2]>,
}

impl Rates {
    /// Returns the caller's buckets for a rule, or `None` if the rule has no rate limit. The
    /// buckets are reset when the rule's limits have changed.
    pub(super) fn of_rule(&self, rule: usize, limits: CallerLimits) -> Option<Arc<RuleRates>> {
        limits.requests_per_second.or(limits.bytes_per_second)?;
        let mut all = self.0.lock();
        if let Some(existing) = all.iter().find(|it| (it.rule, it.limits) == (rule, limits)) {
            return Some(Arc::clone(existing));
        }
        all.retain(|it| it.rule != rule);
        let rates = Arc::new(RuleRates {
            rule,
            limits,
            origin: one_burst_before(Instant::now()),
            buckets: Mutex::default(),
        });
        all.push(Arc::clone(&rates));
        Some(rates)
    }

    /// Returns `true` if any bucket is not full, so that dropping this state would give the caller
    /// extra credit.
    pub(super) fn is_in_use(&self) -> bool {
        let cutoff = one_burst_before(Instant::now());
        self.0.lock().iter().any(|it| it.paid_at() > cutoff)
    }
}

impl RuleRates {
    pub(super) fn charge(&self, requests: u64, bytes: u64) {
        let (now, limits) = (self.origin.elapsed(), self.limits);
        let costs = [
            (requests, limits.requests_per_second),
            (bytes, limits.bytes_per_second),
        ];
        for (bucket, (amount, rate)) in self.buckets.lock().iter_mut().zip(costs) {
            if let Some(rate) = rate {
                bucket.pay(now, amount, rate, BURST);
                bucket.limit_debt(now, MAX_DEBT);
            }
        }
    }

    pub(super) fn paid_at(&self) -> Instant {
        let [requests, bytes] = *self.buckets.lock();
        self.origin + requests.paid_until().max(bytes.paid_until())
    }
}

fn one_burst_before(now: Instant) -> Instant {
    now.checked_sub(BURST).unwrap_or(now)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_caller_starts_with_one_burst_and_its_debt_is_limited() {
        let limits = CallerLimits {
            requests_per_second: Some(1),
            bytes_per_second: Some(100),
            pinned_bytes: None,
        };
        let (caller, start) = (Rates::default(), Instant::now());
        let rates = caller.of_rule(0, limits).unwrap();
        assert!(!caller.is_in_use());
        rates.charge(1, 100);
        assert_eq!(rates.paid_at(), start);
        rates.charge(1, 300);
        assert_eq!(rates.paid_at(), start + Duration::from_secs(3));
        rates.charge(1_000, 0);
        assert_eq!(rates.paid_at(), start + MAX_DEBT);
        assert!(caller.is_in_use());
        tokio::time::sleep(MAX_DEBT + BURST).await;
        assert!(!caller.is_in_use());
    }
}
