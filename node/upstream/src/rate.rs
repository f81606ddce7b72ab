//! Limits the rate at which a node reads from an upstream.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use weir_core::throttle::ByteRate;

/// The amount of unused time that later reads may catch up on. Without it, each late timer would
/// lower the rate.
const BURST: Duration = Duration::from_millis(100);

/// Maximum number of refunded bytes that can accumulate, which is the size of a few batches.
const MAX_REFUND_BYTES: u64 = 16 << 20;

pub(super) struct RateLimit {
    /// The rate limit, or 0 for no limit.
    bytes_per_second: u64,
    started: Instant,
    rate: Mutex<ByteRate>,
    /// Refunded bytes, which are deducted from the next calls.
    refunded: AtomicU64,
    /// This lock is held by the background transfer that is being admitted.
    background: tokio::sync::Mutex<()>,
}

impl RateLimit {
    pub(super) fn new(bytes_per_second: u64) -> Self {
        Self {
            bytes_per_second,
            started: Instant::now(),
            rate: Mutex::default(),
            refunded: AtomicU64::new(0),
            background: tokio::sync::Mutex::default(),
        }
    }

    /// Waits until the rate limit admits `bytes`. Calls are admitted in order of arrival.
    pub(super) async fn admit(&self, bytes: u64) {
        let spend = |refunded: u64| refunded.saturating_sub(bytes);
        let refunded = self.refunded.update(Relaxed, Relaxed, spend);
        let bytes = bytes.saturating_sub(refunded);
        let wait = {
            let mut rate = self.rate.lock();
            let now = self.started.elapsed();
            let earlier_calls = rate.debt(now);
            rate.pay(now, bytes, self.bytes_per_second, BURST);
            earlier_calls
        };
        if !wait.is_zero() {
            sleep(wait).await;
        }
    }

    /// Admits `bytes` at low priority, using only the bandwidth that the callers of [`Self::admit`]
    /// leave unused. The bytes are charged in small steps, each of which delays those callers by at
    /// most [`BURST`]. Once `promoted` is cancelled, the rest is admitted at normal priority.
    pub(super) async fn admit_low_priority(&self, bytes: u64, promoted: &CancellationToken) {
        if self.bytes_per_second == 0 {
            return;
        }
        let step = (self.bytes_per_second as f64 * BURST.as_secs_f64()).ceil() as u64;
        let mut left = bytes;
        let yielding = async {
            let _permit = self.background.lock().await;
            while left > 0 {
                let debt = self.rate.lock().debt(self.started.elapsed());
                if debt.is_zero() {
                    let paid = left.min(step);
                    left -= paid;
                    self.admit(paid).await;
                } else {
                    sleep(debt).await;
                }
            }
        };
        if promoted.run_until_cancelled(yielding).await.is_none() {
            self.admit(left).await;
        }
    }

    /// Refunds bytes that were admitted but not read.
    pub(super) fn refund(&self, bytes: u64) {
        let add = |refunded: u64| refunded.saturating_add(bytes).min(MAX_REFUND_BYTES);
        self.refunded.update(Relaxed, Relaxed, add);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn concurrent_readers_share_the_rate_and_idle_time_is_not_saved_up() {
        let limit = RateLimit::new(1_000);
        tokio::time::sleep(Duration::from_secs(60)).await;
        let start = Instant::now();
        futures::future::join_all((0..11).map(|_| limit.admit(500))).await;
        assert_eq!((start.elapsed() + BURST).as_secs(), 5);
    }

    #[tokio::test(start_paused = true)]
    async fn clients_go_before_background_transfers_unless_they_wait_for_one() {
        let limit = RateLimit::new(1_000);
        let start = Instant::now();
        let tokens = [(); 3].map(|()| CancellationToken::new());
        let background = tokens.iter().map(async |promoted| {
            limit.admit_low_priority(10_000, promoted).await;
            start.elapsed().as_secs()
        });
        let client = async {
            sleep(Duration::from_secs(1)).await;
            for _ in 0..5 {
                limit.admit(500).await;
            }
            tokens[2].cancel();
            start.elapsed().as_secs()
        };
        let (background, client) = tokio::join!(futures::future::join_all(background), client);
        assert_eq!((client, background), (3, vec![22, 32, 3]));
    }
}
