//! Workload of FindMissingBlobs requests with thousands of digests. They include stored blobs,
//! blobs that were never uploaded, and blobs of other loads. Some blobs that are reported as
//! present are read immediately through a random node (guarantee P6).

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering},
};

use bytes::Bytes;
use rand::{Rng, rngs::SmallRng};

use super::{
    Client, Ledger, LoadContext, Workload,
    connection::Connection,
    content::{Content, Digest, HEADER_BYTES},
    context::{PendingOperation, rng},
    verify,
};
use crate::checkers::history::{ABSENT, Kind, Outcome};

/// Number of blobs in an upload.
const BATCH: u32 = 16;

/// Number of present blobs that are read after each response.
const READ: usize = 4;

/// Content values of the blobs that are uploaded, and of the blobs that never are.
const THERE: u64 = 1;
const NEVER: u64 = 2;

/// Workload of FindMissingBlobs.
#[derive(Clone)]
pub struct Presence {
    /// Number of digests in a request.
    pub digests: usize,
    /// Ledger of another load, whose blobs are included in the requests.
    pub also: Option<Ledger>,
    /// Number of blobs whose upload has started.
    begun: Arc<AtomicU32>,
}

impl Presence {
    #[must_use]
    pub fn new(digests: usize, also: Option<Ledger>) -> Presence {
        Presence {
            digests,
            also,
            begun: Arc::default(),
        }
    }
}

impl Workload for Presence {
    const NAME: &'static str = "presence";
    type Client = PresenceClient;

    fn client(&self, process: u32, context: Arc<LoadContext>) -> PresenceClient {
        PresenceClient {
            rng: rng(context.seed, process),
            workload: self.clone(),
            context,
            process,
        }
    }
}

/// Client of the presence workload.
pub struct PresenceClient {
    workload: Presence,
    context: Arc<LoadContext>,
    process: u32,
    rng: SmallRng,
}

impl Client for PresenceClient {
    async fn round(&mut self) {
        let Some(node) = self.context.any_node(&mut self.rng) else {
            return;
        };
        if self.rng.random_range(0..8) == 0 {
            self.upload(&node).await;
        } else {
            self.ask(&node).await;
        }
    }
}

impl PresenceClient {
    async fn upload(&mut self, node: &Connection) {
        let start = self.context.clock.now();
        let first = self.workload.begun.fetch_add(BATCH, Ordering::Relaxed);
        let blobs: Vec<(Digest, Bytes)> = (first..first + BATCH)
            .map(|key| {
                let bytes = self.content(key, THERE).bytes();
                (Digest::of(&bytes), bytes.into())
            })
            .collect();
        let answers = node.batch_update(&blobs).await;
        for (index, (name, _)) in blobs.iter().enumerate() {
            let outcome = match &answers {
                Ok(answers) => answers[index].as_ref().err().map(|refusal| refusal.outcome),
                Err(refusal) => Some(refusal.outcome),
            };
            let outcome = outcome.unwrap_or(Outcome::Ok);
            let key = first + index as u32;
            self.context
                .record(self.told(node, key, Kind::Write, outcome, (start, THERE)));
            if outcome == Outcome::Ok {
                self.context
                    .ledger
                    .blob(self.context.clock.now(), node.number, *name);
            }
        }
    }

    async fn ask(&mut self, node: &Connection) {
        let begun = self.workload.begun.load(Ordering::Relaxed) as usize;
        // Only the blobs that this load uploads have a key.
        let mut asked: Vec<(Option<u32>, Digest)> = Vec::with_capacity(self.workload.digests);
        for _ in 0..self.workload.digests {
            let also = self.workload.also.as_ref().filter(|_| asked.len() % 4 == 3);
            let other = also.and_then(|also| also.some_blob(self.rng.random::<u64>()));
            if let Some(name) = other {
                asked.push((None, name));
            } else if begun == 0 || self.rng.random_range(0..10) == 0 {
                let key = self.rng.random::<u32>();
                asked.push((None, self.content(key, NEVER).digest()));
            } else {
                let key = self.rng.random_range(0..begun) as u32;
                asked.push((Some(key), self.content(key, THERE).digest()));
            }
        }
        let names: Vec<Digest> = asked.iter().map(|(_, name)| *name).collect();
        let start = self.context.clock.now();
        let Ok(mut missing) = node.find_missing(&names).await else {
            return;
        };
        let end = self.context.clock.now();
        missing.sort_unstable();
        let is_missing = |name: &Digest| missing.binary_search(name).is_ok();
        for (key, name) in &asked {
            let value = if is_missing(name) { ABSENT } else { THERE };
            if let Some(key) = key {
                if value == THERE {
                    // Reporting a blob as present is as binding as acknowledging it, because the
                    // client then skips the upload.
                    self.context.ledger.blob(end, node.number, *name);
                }
                let told = self.told(node, *key, Kind::Ask, Outcome::Ok, (start, value));
                self.context.record_at(told, end);
            }
        }
        let present: Vec<Digest> = names.into_iter().filter(|name| !is_missing(name)).collect();
        for _ in 0..READ.min(present.len()) {
            let name = present[self.rng.random_range(0..present.len())];
            self.read(name, node).await;
        }
    }

    /// Reads a blob that was reported as present, through a random node. Only a missing or corrupt
    /// blob is a breach, and an unavailable node is not.
    async fn read(&mut self, name: Digest, asked: &Connection) {
        let Some(node) = self.context.any_node(&mut self.rng) else {
            return;
        };
        if let Err(refusal) = verify::whole(&node, name).await
            && (refusal.is_absence() || verify::is_wrong_bytes(&refusal))
        {
            self.context.breach(format!(
                "node {} reported {name} as present, but node {} responds: {refusal}",
                asked.number, node.number
            ));
        }
    }

    fn told(
        &self,
        node: &Connection,
        key: u32,
        kind: Kind,
        outcome: Outcome,
        (start, value): (u64, u64),
    ) -> PendingOperation {
        PendingOperation {
            process: self.process,
            node: node.number,
            key,
            uri: 0,
            kind,
            outcome,
            start,
            value,
        }
    }

    fn content(&self, key: u32, value: u64) -> Content {
        Content {
            seed: self.context.seed,
            key,
            value,
            length: HEADER_BYTES as u64 + u64::from(key % 256),
        }
    }
}
