//! Workload of reads with retries: acknowledged blobs, one after the other. It measures
//! the time that a fault costs those who only read.
//!
//! A read that fails is tried again at once through another node, and from then on
//! after a moment, until it is answered or given up. The history has the duration of
//! each; its value is the number of calls. Absent blobs are for other loads to judge.

use std::{sync::Arc, time::Duration};

use rand::{Rng, rngs::SmallRng};

use super::{
    Client, Ledger, LoadContext, Workload,
    content::Digest,
    context::{PendingOperation, rng},
    verify,
};
use crate::checkers::history::{Kind, Outcome};

/// Pause between the calls of a read, after the second.
const REST: Duration = Duration::from_millis(20);

/// Limit of a read, in microseconds, so that a run ends.
const PATIENCE: u64 = 60_000_000;

/// Blobs that are looked at until one is small enough for a short call.
const LOOKS: usize = 8;

/// Workload of reads with retries.
#[derive(Clone)]
pub struct RetryingReads {
    /// Ledger of the blobs that are read.
    pub promised: Ledger,
}

impl Workload for RetryingReads {
    const NAME: &'static str = "reading";
    type Client = RetryingReadsClient;

    fn client(&self, process: u32, context: Arc<LoadContext>) -> RetryingReadsClient {
        RetryingReadsClient {
            rng: rng(context.seed, process),
            promised: self.promised.clone(),
            context,
            process,
        }
    }
}

/// Client of the workload of reads with retries.
pub struct RetryingReadsClient {
    promised: Ledger,
    context: Arc<LoadContext>,
    process: u32,
    rng: SmallRng,
}

impl Client for RetryingReadsClient {
    async fn round(&mut self) {
        let Some(name) = self.some_small() else {
            return;
        };
        let start = self.context.clock.now();
        let mut asked = None;
        for calls in 1_u64.. {
            let Some(node) = self.context.other_node(asked, &mut self.rng) else {
                return;
            };
            asked = Some(node.number);
            let outcome = match verify::whole(&node, name).await {
                Ok(_) => Outcome::Ok,
                Err(refusal) if refusal.is_absence() => return,
                Err(refusal) if verify::is_wrong_bytes(&refusal) => {
                    return self.context.breach(refusal.message);
                }
                Err(refusal) if self.context.clock.now() > start + PATIENCE => refusal.outcome,
                Err(_) if calls == 1 => continue,
                Err(_) => {
                    tokio::time::sleep(REST).await;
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
    fn some_small(&mut self) -> Option<Digest> {
        let mut drawn = (0..LOOKS).map_while(|_| {
            let number = self.rng.random::<u64>();
            self.promised.some_blob(number)
        });
        drawn.find(|name| (1..=verify::SMALL_BYTES).contains(&name.size))
    }
}
