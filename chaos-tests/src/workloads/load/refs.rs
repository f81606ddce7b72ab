//! Workload that repeatedly pushes refs, each under several URIs, and fetches them by any URI.

use std::{collections::HashMap, sync::Arc};

use parking_lot::Mutex;
use rand::{RngExt, rngs::SmallRng};

use super::{
    Client, LoadContext, Workload,
    connection::Connection,
    content::{Content, Digest, HEADER_BYTES},
    context::{PendingOperation, rng, unique},
    ledger::Acknowledged,
    verify,
};
use crate::{
    checkers::history::{ABSENT, Kind, Outcome, UNCONFIRMED},
    workloads::requests,
};

/// One hit in this many reads its blob even though the blob's value is already known.
const VERIFY_ONE_IN: usize = 8;

/// Maximum size of a ref's blob, excluding the header.
const MAX_BLOB_BYTES: usize = 2_000;

/// Workload of refs.
#[derive(Clone, Debug)]
pub struct Refs {
    /// Number of refs that are pushed and fetched.
    pub keys: u32,
    /// Fraction of the rounds that are fetches.
    pub fetches: f64,
    /// The value of each blob that this load has uploaded.
    known: Arc<Mutex<HashMap<Digest, u64>>>,
}

impl Refs {
    #[must_use]
    pub fn new(keys: u32, fetches: f64) -> Refs {
        Refs {
            keys: keys.max(1),
            fetches,
            known: Arc::default(),
        }
    }

    /// Returns the two or three URIs of a ref.
    #[must_use]
    pub fn uris(seed: u64, key: u32) -> Vec<String> {
        (0..2 + key % 2)
            .map(|uri| format!("urn:fdc:buildstream.build:2020:artifact:refs/{seed:x}/{key}-{uri}"))
            .collect()
    }
}

impl Workload for Refs {
    const NAME: &'static str = "refs";
    type Client = RefsClient;

    fn client(&self, process: u32, context: Arc<LoadContext>) -> RefsClient {
        RefsClient {
            rng: rng(context.seed, process),
            workload: self.clone(),
            context,
            process,
            pushes: 0,
        }
    }
}

/// Client of the ref workload.
pub struct RefsClient {
    workload: Refs,
    context: Arc<LoadContext>,
    process: u32,
    pushes: u32,
    rng: SmallRng,
}

impl Client for RefsClient {
    async fn round(&mut self) {
        let Some(node) = self.context.any_node(&mut self.rng) else {
            return;
        };
        let key = self.rng.random_range(0..self.workload.keys);
        if self.rng.random::<f64>() < self.workload.fetches {
            self.fetch(&node, key).await;
        } else {
            self.push(&node, key).await;
        }
    }
}

impl RefsClient {
    async fn push(&mut self, node: &Connection, key: u32) {
        self.pushes += 1;
        let value = unique(self.process, self.pushes);
        let content = Content {
            seed: self.context.seed,
            key,
            value,
            length: (HEADER_BYTES + self.rng.random_range(0..MAX_BLOB_BYTES)) as u64,
        };
        let Ok(digest) = node.upload(content.bytes().into()).await else {
            return;
        };
        self.context
            .ledger
            .blob(self.context.clock.now(), node.number, digest);
        self.workload.known.lock().insert(digest, value);
        let uris = Refs::uris(self.context.seed, key);
        let request = requests::push(&uris, digest);
        let start = self.context.clock.now();
        let response = node.push_blob(request).await;
        let outcome = response.as_ref().err().map_or(Outcome::Ok, |e| e.outcome);
        self.context.record(PendingOperation {
            process: self.process,
            node: node.number,
            key,
            uri: 0,
            kind: Kind::Write,
            outcome,
            start,
            value,
        });
        match response {
            Ok(()) => self.context.acknowledge(
                node.number,
                Acknowledged::Ref {
                    key,
                    value,
                    uris,
                    blob: digest,
                },
            ),
            Err(rejection) if rejection.is_absence() => self.context.breach(format!(
                "node {} reports a blob as absent that it had acknowledged: {rejection}",
                node.number
            )),
            Err(_) => {}
        }
    }

    async fn fetch(&mut self, node: &Connection, key: u32) {
        let uris = Refs::uris(self.context.seed, key);
        // Most fetches request one URI, as a pull does. The others request all, as BuildStream does
        // before a push.
        let first = self.rng.random_range(0..=uris.len());
        let requested = match uris.get(first) {
            Some(uri) => vec![uri.clone()],
            None => uris.clone(),
        };
        let mut operation = PendingOperation {
            process: self.process,
            node: node.number,
            key,
            uri: first.min(uris.len() - 1) as u8,
            kind: Kind::Read,
            outcome: Outcome::Ok,
            start: self.context.clock.now(),
            value: ABSENT,
        };
        match node.fetch_blob(&requested).await {
            Ok((uri, digest)) => {
                let end = self.context.clock.now();
                let Some(index) = uris.iter().position(|known| *known == uri) else {
                    self.context
                        .breach(format!("{uri} was returned but not requested"));
                    return;
                };
                if let Some(value) = self.value_of(node, key, digest).await {
                    operation.uri = index as u8;
                    operation.value = value;
                    self.context.record_at(operation, end);
                }
            }
            Err(rejection) => {
                if rejection.is_unconfirmed_miss() {
                    operation.value = UNCONFIRMED;
                } else if !rejection.is_absence() {
                    operation.outcome = rejection.outcome;
                }
                self.context.record(operation);
            }
        }
    }

    /// Returns the value of the write that a fetch found, or `None` if it cannot be determined now.
    async fn value_of(&mut self, node: &Connection, key: u32, digest: Digest) -> Option<u64> {
        let known = self.workload.known.lock().get(&digest).copied();
        if known.is_some() && self.rng.random_range(0..VERIFY_ONE_IN) > 0 {
            return known;
        }
        let bytes = match verify::whole(node, digest).await {
            Ok(bytes) => bytes,
            Err(rejection) if rejection.is_absence() || verify::is_wrong_bytes(&rejection) => {
                self.context.breach(format!(
                    "key {key} was found, but not its blob: {rejection}"
                ));
                return known;
            }
            Err(_) => return known,
        };
        match Content::read_header(&bytes) {
            Some(content) if (content.seed, content.key) == (self.context.seed, key) => {
                Some(content.value)
            }
            other => {
                self.context.breach(format!(
                    "key {key} points to the wrong blob {digest}: {other:?}"
                ));
                None
            }
        }
    }
}
