//! The rate limits of access rules, for one caller on this node.
//!
//! Work is charged as it happens. The caller's calls then pause until the rate has paid for it, but
//! never for so long that a client or a proxy could take the node for dead
//! (docs/design/clients.md#rate-limits).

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

/// The bytes per second to which a single upload can be slowed. A client that has sent its last
/// byte hears nothing while the node reads its flow control window, which takes 4 s at this rate.
const MIN_UPLOAD_RATE: u64 = 64 << 10;

/// Maximum pause before each step of a download, and the minimum size of a step.
const MAX_STEP_PAUSE: Duration = Duration::from_secs(1);
const MIN_STEP_BYTES: u64 = 1 << 10;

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
        if let Some(existing) = all
            .iter()
            .find(|rates| (rates.rule, rates.limits) == (rule, limits))
        {
            return Some(Arc::clone(existing));
        }
        all.retain(|rates| rates.rule != rule);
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
        self.0.lock().iter().any(|rates| rates.paid_at() > cutoff)
    }
}

impl RuleRates {
    pub(super) fn charge(&self, requests: u64, bytes: u64) {
        let now = self.origin.elapsed();
        let limits = self.limits;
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

    /// Returns the time until the caller's requests are paid for.
    pub(super) fn request_delay(&self) -> Duration {
        self.buckets.lock()[0].debt(self.origin.elapsed())
    }

    /// Returns the pause after `bytes` of an upload have been read.
    pub(super) fn upload_delay(&self, bytes: u64) -> Duration {
        let slowest = self
            .limits
            .bytes_per_second
            .unwrap_or(u64::MAX)
            .clamp(1, MIN_UPLOAD_RATE);
        self.byte_debt()
            .min(Duration::from_secs_f64(bytes as f64 / slowest as f64))
    }

    /// Returns the pause before a step of a download.
    pub(super) fn download_delay(&self) -> Duration {
        self.byte_debt().min(MAX_STEP_PAUSE)
    }

    /// Returns the size of a step, so that each of `calls` downloads advances four times a second.
    pub(super) fn step_bytes(&self, calls: usize) -> Option<u64> {
        Some(MIN_STEP_BYTES.max(self.limits.bytes_per_second? / 4 / calls.max(1) as u64))
    }

    fn byte_debt(&self) -> Duration {
        self.buckets.lock()[1].debt(self.origin.elapsed())
    }

    fn paid_at(&self) -> Instant {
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
        let caller = Rates::default();
        let start = Instant::now();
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
