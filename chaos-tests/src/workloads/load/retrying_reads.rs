//! Workload that reads acknowledged blobs one at a time, with retries. It measures how long a fault
//! delays clients that only read.
//!
//! A failed read is retried through another node, immediately the first time and after a pause from
//! then on, until it succeeds or times out. The history records each read's duration, with the
//! number of calls as its value. Missing blobs are ignored, because other workloads check for them.

use std::{sync::Arc, time::Duration};

use rand::{RngExt, rngs::SmallRng};

use super::{
    Client, Ledger, LoadContext, Workload,
    content::Digest,
    context::{PendingOperation, rng},
    verify,
};
use crate::checkers::history::{Kind, Outcome};

/// Pause before each retry except the first.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// Timeout of a read with all its retries, in microseconds. It ensures that a run ends.
const READ_TIMEOUT_MICROS: u64 = 60_000_000;

/// Maximum number of random blobs to try when looking for one that is small enough for a short
/// call.
const MAX_CANDIDATES: usize = 8;

/// Workload of reads with retries.
#[derive(Clone)]
pub(crate) struct RetryingReads {
    /// Ledger of the blobs that are read.
    pub acknowledged_blobs: Ledger,
}

impl Workload for RetryingReads {
    const NAME: &'static str = "reading";
    type Client = RetryingReadsClient;

    fn client(&self, process: u32, context: Arc<LoadContext>) -> RetryingReadsClient {
        RetryingReadsClient {
            rng: rng(context.seed, process),
            acknowledged_blobs: self.acknowledged_blobs.clone(),
            context,
            process,
        }
    }
}

/// Client of the workload of reads with retries.
pub(crate) struct RetryingReadsClient {
    acknowledged_blobs: Ledger,
    context: Arc<LoadContext>,
    process: u32,
    rng: SmallRng,
}

impl Client for RetryingReadsClient {
    async fn round(&mut self) {
        let Some(digest) = self.pick_small_blob() else {
            return;
        };
        let start = self.context.clock.now();
        let mut last_node = None;
        for calls in 1_u64.. {
            let Some(node) = self.context.other_node(last_node, &mut self.rng) else {
                return;
            };
            last_node = Some(node.number);
            let outcome = match verify::whole(&node, digest).await {
                Ok(_) => Outcome::Ok,
                Err(rejection) if rejection.is_absence() => return,
                Err(rejection) if verify::is_wrong_bytes(&rejection) => {
                    return self.context.breach(rejection.message);
                }
                Err(rejection) if self.context.clock.now() > start + READ_TIMEOUT_MICROS => {
                    rejection.outcome
                }
                Err(_) if calls == 1 => continue,
                Err(_) => {
                    tokio::time::sleep(RETRY_PAUSE).await;
                    continue;
                }
            };
            return self.context.record(PendingOperation {
                process: self.process,
                node: node.number,
                key: 0,
                uri: 0,
                kind: Kind::Read,
                outcome,
                start,
                value: calls,
            });
        }
    }
}

impl RetryingReadsClient {
    fn pick_small_blob(&mut self) -> Option<Digest> {
        let mut candidates = (0..MAX_CANDIDATES).map_while(|_| {
            let number = self.rng.random::<u64>();
            self.acknowledged_blobs.pick_blob(number)
        });
        candidates.find(|digest| (1..=verify::SMALL_BYTES).contains(&digest.size))
    }
}
