//! Workload of FindMissingBlobs requests with thousands of digests. They include stored blobs,
//! blobs that were never uploaded, and blobs of other loads. Some blobs that are reported as
//! present are read immediately through a random node (guarantee P6).

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering},
};

use bytes::Bytes;
use rand::{RngExt, rngs::SmallRng};

use super::{
    Client, Ledger, LoadContext, Workload,
    connection::Connection,
    content::{Content, Digest, HEADER_BYTES},
    context::{PendingOperation, rng},
    verify,
};
use crate::checkers::history::{ABSENT, Kind, Outcome};

/// Number of blobs in an upload.
const BATCH_SIZE: u32 = 16;

/// Number of present blobs that are read after each response.
const READS_PER_RESPONSE: usize = 4;

/// Content values of the blobs that are uploaded, and of the blobs that never are.
const PRESENT: u64 = 1;
const NEVER_UPLOADED: u64 = 2;

/// Workload of FindMissingBlobs.
#[derive(Clone)]
pub struct Presence {
    /// Number of digests in a request.
    pub digests: usize,
    /// Ledger of another load, whose blobs are included in the requests.
    pub also: Option<Ledger>,
    /// Number of blobs whose upload has started.
    started: Arc<AtomicU32>,
}

impl Presence {
    #[must_use]
    pub fn new(digests: usize, also: Option<Ledger>) -> Presence {
        Presence {
            digests,
            also,
            started: Arc::default(),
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
            self.query_presence(&node).await;
        }
    }
}

impl PresenceClient {
    async fn upload(&mut self, node: &Connection) {
        let start = self.context.clock.now();
        let first = self
            .workload
            .started
            .fetch_add(BATCH_SIZE, Ordering::Relaxed);
        let blobs: Vec<(Digest, Bytes)> = (first..first + BATCH_SIZE)
            .map(|key| {
                let bytes = self.content(key, PRESENT).bytes();
                (Digest::of(&bytes), bytes.into())
            })
            .collect();
        let outcomes = node.batch_update(&blobs).await;
        for (index, (digest, _)) in blobs.iter().enumerate() {
            let outcome = match &outcomes {
                Ok(outcomes) => outcomes[index]
                    .as_ref()
                    .err()
                    .map(|rejection| rejection.outcome),
                Err(rejection) => Some(rejection.outcome),
            };
            let outcome = outcome.unwrap_or(Outcome::Ok);
            let key = first + index as u32;
            self.context
                .record(self.operation(node, key, Kind::Write, outcome, (start, PRESENT)));
            if outcome == Outcome::Ok {
                self.context
                    .ledger
                    .blob(self.context.clock.now(), node.number, *digest);
            }
        }
    }

    async fn query_presence(&mut self, node: &Connection) {
        let started = self.workload.started.load(Ordering::Relaxed) as usize;
        // Only the blobs that this load uploads have a key.
        let mut queried: Vec<(Option<u32>, Digest)> = Vec::with_capacity(self.workload.digests);
        for _ in 0..self.workload.digests {
            let also = self
                .workload
                .also
                .as_ref()
                .filter(|_| queried.len() % 4 == 3);
            let other = also.and_then(|also| also.pick_blob(self.rng.random::<u64>()));
            if let Some(digest) = other {
                queried.push((None, digest));
            } else if started == 0 || self.rng.random_range(0..10) == 0 {
                let key = self.rng.random::<u32>();
                queried.push((None, self.content(key, NEVER_UPLOADED).digest()));
            } else {
                let key = self.rng.random_range(0..started) as u32;
                queried.push((Some(key), self.content(key, PRESENT).digest()));
            }
        }
        let names: Vec<Digest> = queried.iter().map(|(_, digest)| *digest).collect();
        let start = self.context.clock.now();
        let Ok(mut missing) = node.find_missing(&names).await else {
            return;
        };
        let end = self.context.clock.now();
        missing.sort_unstable();
        let is_missing = |digest: &Digest| missing.binary_search(digest).is_ok();
        for (key, digest) in &queried {
            let value = if is_missing(digest) { ABSENT } else { PRESENT };
            if let Some(key) = key {
                if value == PRESENT {
                    // Reporting a blob as present is as binding as acknowledging it, because the
                    // client then skips the upload.
                    self.context.ledger.blob(end, node.number, *digest);
                }
                let operation = self.operation(node, *key, Kind::Ask, Outcome::Ok, (start, value));
                self.context.record_at(operation, end);
            }
        }
        let present: Vec<Digest> = names
            .into_iter()
            .filter(|digest| !is_missing(digest))
            .collect();
        for _ in 0..READS_PER_RESPONSE.min(present.len()) {
            let digest = present[self.rng.random_range(0..present.len())];
            self.read(digest, node).await;
        }
    }

    /// Reads a blob that was reported as present, through a random node. Only a missing or corrupt
    /// blob is a breach, and an unavailable node is not.
    async fn read(&mut self, digest: Digest, queried: &Connection) {
        let Some(node) = self.context.any_node(&mut self.rng) else {
            return;
        };
        if let Err(rejection) = verify::whole(&node, digest).await
            && (rejection.is_absence() || verify::is_wrong_bytes(&rejection))
        {
            self.context.breach(format!(
                "node {} reported {digest} as present, but node {} responds: {rejection}",
                queried.number, node.number
            ));
        }
    }

    fn operation(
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
