//! Decides when a read is also sent to another node (a hedge).
//!
//! A hedge helps if one node is slow, and does harm if all are busy, because it adds to their load.
//! Three rules keep load from feeding itself:
//!
//! - A read that reports progress is not hedged, however long it takes.
//! - Hedges have a budget, which reads refill. A hedge that wins is refunded, because the first
//!   read is then cancelled. So reads can keep avoiding a node that hangs.
//! - A read without any progress for [`STALL_TIMEOUT`] is hedged regardless of the budget.

use std::{
    pin::Pin,
    sync::atomic::{AtomicU32, Ordering::Relaxed},
    time::Duration,
};

use weir_core::progress;

/// Time without progress after which a node counts as hung rather than busy.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Number of reads that pay for one hedge, so that at most 5% of them are needlessly repeated.
const READS_PER_HEDGE: u32 = 20;

/// Number of hedges that a full budget allows at once.
const MAX_BURST: u32 = 32;

/// One gateway's budget for hedges.
#[derive(Default)]
pub(super) struct Hedging {
    /// Number of reads that are still needed to pay for past hedges.
    debt: AtomicU32,
}

/// The cost of a running hedge. Dropping this refunds it.
struct Charge<'a> {
    hedging: &'a Hedging,
    reads: u32,
}

impl Hedging {
    /// Awaits `read`. Calls `hedge` once the read has made no progress for `delay`, and the budget
    /// allows it. If the hedge wins, the caller must drop this future.
    pub(super) async fn watch<T>(
        &self,
        delay: Duration,
        mut read: Pin<&mut impl Future<Output = T>>,
        hedge: impl FnOnce(),
    ) -> T {
        self.repay(1);
        let mut charge = None;
        let until_hedge = async {
            while charge.is_none() {
                if let Some(output) = progress::timeout(delay, &mut read).await {
                    return Some(output);
                }
                charge = self.charge();
            }
            None
        };
        if let Some(Some(output)) = progress::timeout(STALL_TIMEOUT, until_hedge).await {
            return output;
        }
        hedge();
        let output = read.await;
        // The hedge has lost, so nothing is refunded.
        if let Some(charge) = &mut charge {
            charge.reads = 0;
        }
        output
    }

    fn charge(&self) -> Option<Charge<'_>> {
        let reads = READS_PER_HEDGE;
        let add = |debt| Some(debt + reads).filter(|debt| *debt <= MAX_BURST * reads);
        self.debt.try_update(Relaxed, Relaxed, add).ok()?;
        Some(Charge {
            hedging: self,
            reads,
        })
    }

    fn repay(&self, reads: u32) {
        let subtract = |debt: u32| (debt > 0).then(|| debt.saturating_sub(reads));
        let _ = self.debt.try_update(Relaxed, Relaxed, subtract);
    }
}

impl Drop for Charge<'_> {
    fn drop(&mut self) {
        self.hedging.repay(self.reads);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use tokio::time::{sleep, timeout};

    use super::*;

    const DELAY: Duration = Duration::from_millis(50);

    /// Counts the hedges of 1,000 reads that each need `takes`, and are cancelled after `allowed`.
    async fn hedges(hedging: &Hedging, takes: Duration, allowed: Duration) -> u32 {
        let mut hedges = 0;
        for _ in 0..1_000 {
            let read = pin!(sleep(takes));
            let _ = timeout(allowed, hedging.watch(DELAY, read, || hedges += 1)).await;
        }
        hedges
    }

    #[tokio::test(start_paused = true)]
    async fn only_hedges_that_lose_use_up_the_budget_and_a_stalled_read_needs_none() {
        let hedging = Hedging::default();
        let long = 10 * STALL_TIMEOUT;
        assert_eq!(hedges(&hedging, DELAY / 2, long).await, 0);
        assert_eq!(hedges(&hedging, long, 2 * DELAY).await, 1_000);
        assert_eq!(hedges(&hedging, 3 * DELAY, long).await, MAX_BURST + 49);
        assert_eq!(hedges(&hedging, 3 * DELAY, long).await, 50);
        assert_eq!(hedges(&hedging, 2 * STALL_TIMEOUT, long).await, 1_000);
    }
}
