//! Workload of blobs. It uploads blobs of all sizes in batches and streams, repeats uploads through
//! other nodes, interrupts uploads and resumes some of them, forges digests, and reads blobs in
//! whole or in part.

mod rounds;

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;
use rand::{Rng, rngs::SmallRng};
use tonic::Code;

use super::{
    Client, LoadContext, Workload,
    connection::{Answer, Connection, upload_name},
    content::{Content, Digest},
    context::{PendingOperation, rng, unique},
    refusal::Refusal,
};
use crate::checkers::history::{Kind, Outcome};

/// Maximum number of blobs in a batch.
const BATCH: usize = 8;

/// The value of every blob in the history. A blob is immutable, so one value is enough.
const THERE: u64 = 1;

/// Workload of blobs.
#[derive(Clone, Debug)]
pub struct Blobs {
    /// Size of the largest blob.
    pub max_bytes: u64,
    known: Arc<Mutex<Known>>,
}

/// The blobs whose upload some client has started. A blob's key is its index in `contents`.
#[derive(Debug, Default)]
struct Known {
    contents: Vec<(Content, Digest)>,
    /// The key of each digest. The same short blob may be generated twice.
    keys: HashMap<Digest, u32>,
}

impl Blobs {
    #[must_use]
    pub fn new(max_bytes: u64) -> Blobs {
        Blobs {
            max_bytes: max_bytes.max(1),
            known: Arc::default(),
        }
    }

    fn enter(&self, content: Content, name: Digest) -> u32 {
        let mut known = self.known.lock();
        let next = known.contents.len() as u32;
        let key = *known.keys.entry(name).or_insert(next);
        if key == next {
            known.contents.push((content, name));
        }
        key
    }

    fn some(&self, rng: &mut SmallRng) -> Option<(u32, Content, Digest)> {
        let known = self.known.lock();
        if known.contents.is_empty() {
            return None;
        }
        let key = rng.random_range(0..known.contents.len());
        let (content, name) = known.contents[key];
        Some((key as u32, content, name))
    }
}

impl Workload for Blobs {
    const NAME: &'static str = "blobs";
    type Client = BlobsClient;

    fn client(&self, process: u32, context: Arc<LoadContext>) -> BlobsClient {
        BlobsClient {
            rng: rng(context.seed, process),
            workload: self.clone(),
            context,
            process,
            made: 0,
        }
    }
}

/// Client of the blob workload.
pub struct BlobsClient {
    workload: Blobs,
    context: Arc<LoadContext>,
    process: u32,
    made: u32,
    rng: SmallRng,
}

/// A blob about to be uploaded.
struct Made {
    start: u64,
    key: u32,
    name: Digest,
    data: Bytes,
}

impl Client for BlobsClient {
    async fn round(&mut self) {
        let Some(node) = self.context.any_node(&mut self.rng) else {
            return;
        };
        match self.rng.random_range(0..100) {
            0..40 => self.upload_new(&node).await,
            40..50 => self.upload_again(&node).await,
            50..57 => self.upload_in_two(&node).await,
            57..63 => self.forge(&node).await,
            _ => self.read(&node).await,
        }
    }
}

impl BlobsClient {
    async fn batch(&mut self, node: &Connection, batch: Vec<Made>) {
        let blobs: Vec<(Digest, Bytes)> = batch
            .iter()
            .map(|made| (made.name, made.data.clone()))
            .collect();
        match node.batch_update(&blobs).await {
            Ok(answers) => {
                for (made, answer) in batch.iter().zip(&answers) {
                    self.note(node, made, answer);
                }
            }
            Err(refusal) => {
                for made in &batch {
                    self.note(node, made, &Err(refusal.clone()));
                }
            }
        }
    }

    async fn stream(&mut self, node: &Connection, made: Made) {
        let upload = upload_name(made.name, self.rng.random::<u64>());
        let answer = node.write(&upload, made.data.clone(), 0).await;
        self.note(node, &made, &answer);
    }

    /// Records the outcome of an upload.
    fn note(&self, node: &Connection, made: &Made, answer: &Answer<()>) {
        let outcome = match answer {
            Ok(()) => Outcome::Ok,
            // Nodes with free space may have stored a copy.
            Err(refusal) if refusal.code == Code::ResourceExhausted => Outcome::Unknown,
            Err(refusal) => refusal.outcome,
        };
        self.record(node, made.key, Kind::Write, outcome, (made.start, THERE));
        match answer {
            Ok(()) => {
                let now = self.context.clock.now();
                self.context.ledger.blob(now, node.number, made.name);
            }
            Err(refusal) => self.refused(node, made, refusal),
        }
    }

    /// Records a breach if a valid upload was rejected, unless the node is full or no longer knows
    /// the upload that was resumed.
    fn refused(&self, node: &Connection, made: &Made, refusal: &Refusal) {
        let resumed = refusal.code == Code::InvalidArgument && refusal.message.contains("offset");
        let allowed = resumed || refusal.code == Code::ResourceExhausted;
        if refusal.outcome == Outcome::Failed && !allowed {
            let (number, name) = (node.number, made.name);
            self.context
                .breach(format!("node {number} rejected {name}: {refusal}"));
        }
    }

    fn make(&mut self, length: u64) -> Made {
        // Read the clock before other clients can see the blob.
        let start = self.context.clock.now();
        let (content, name, data) = self.content(length);
        Made {
            start,
            key: self.workload.enter(content, name),
            name,
            data,
        }
    }

    fn content(&mut self, length: u64) -> (Content, Digest, Bytes) {
        self.made += 1;
        let content = Content {
            seed: self.context.seed,
            key: self.made,
            value: unique(self.process, self.made),
            length,
        };
        let bytes = content.bytes();
        (content, Digest::of(&bytes), bytes.into())
    }

    /// Returns a random length from 0 to `max_bytes`. Each power of two is equally likely.
    fn some_length(&mut self) -> u64 {
        let doublings = self.workload.max_bytes.ilog2() as usize + 1;
        match self.rng.random_range(0..=doublings) {
            0 => 0,
            doubling => {
                let base = 1_u64 << (doubling - 1);
                let length = base + self.rng.random_range(0..base);
                length.min(self.workload.max_bytes)
            }
        }
    }

    fn record(
        &self,
        node: &Connection,
        key: u32,
        kind: Kind,
        outcome: Outcome,
        (start, value): (u64, u64),
    ) {
        self.context.record(PendingOperation {
            process: self.process,
            node: node.number,
            key,
            uri: 0,
            kind,
            outcome,
            start,
            value,
        });
    }
}
