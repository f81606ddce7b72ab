//! Limit of the bytes per second that a node reads from an upstream.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// Unused time that later reads may make up for. Without it, each late timer would lower the rate.
const BURST: Duration = Duration::from_millis(100);

pub(super) struct RateLimit {
    /// 0 for no limit.
    bytes_per_second: u64,
    /// The time by which all bytes so far are paid for.
    paid_until: Mutex<Instant>,
}

impl RateLimit {
    pub(super) fn new(bytes_per_second: u64) -> Self {
        Self {
            bytes_per_second,
            paid_until: Mutex::new(Instant::now()),
        }
    }

    /// Waits for the turn of these bytes, in the order of calls.
    pub(super) async fn admit(&self, bytes: u64) {
        if self.bytes_per_second == 0 {
            return;
        }
        let cost = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        let turn = {
            let mut paid_until = self.paid_until.lock();
            let turn = *paid_until + paid_until.elapsed().saturating_sub(BURST);
            *paid_until = turn + cost;
            turn
        };
        sleep_until(turn).await;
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
