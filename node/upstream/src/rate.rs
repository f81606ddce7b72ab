//! Limit of the bytes per second that a node reads from an upstream.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use weir_core::throttle::ByteRate;

/// Unused time that later reads may make up for. Without it, each late timer would lower the rate.
const BURST: Duration = Duration::from_millis(100);

pub(super) struct RateLimit {
    /// 0 for no limit.
    bytes_per_second: u64,
    started: Instant,
    rate: Mutex<ByteRate>,
    /// Bytes that are deducted from the next calls.
    refunded: AtomicU64,
}

impl RateLimit {
    pub(super) fn new(bytes_per_second: u64) -> Self {
        Self {
            bytes_per_second,
            started: Instant::now(),
            rate: Mutex::default(),
            refunded: AtomicU64::new(0),
        }
    }

    /// Waits for the turn of these bytes, in the order of calls.
    pub(super) async fn admit(&self, bytes: u64) {
        let bytes = bytes.saturating_sub(self.refunded.swap(0, Relaxed));
        let wait = {
            let (mut rate, now) = (self.rate.lock(), self.started.elapsed());
            let earlier_calls = rate.debt(now);
            rate.pay(now, bytes, self.bytes_per_second, BURST);
            earlier_calls
        };
        if !wait.is_zero() {
            sleep(wait).await;
        }
    }

    /// Returns admitted bytes that were not read after all.
    pub(super) fn refund(&self, bytes: u64) {
        self.refunded.fetch_add(bytes, Relaxed);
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
}
