//! Workload of blobs. It uploads blobs of all sizes in batches and streams, repeats uploads through
//! other nodes, interrupts uploads and resumes some of them, forges digests, and reads blobs in
//! whole or in part.

mod rounds;

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;
use rand::{RngExt, rngs::SmallRng};
use tonic::Code;

use super::{
    Client, LoadContext, Workload,
    call_error::CallError,
    connection::{CallResult, Connection, upload_name},
    content::{Content, Digest},
    context::{PendingOperation, rng, unique},
};
use crate::checkers::history::{Kind, Outcome};

/// Maximum number of blobs in a batch.
const MAX_BATCH_SIZE: usize = 8;

/// The value of every blob in the history. A blob is immutable, so one value is enough.
const PRESENT: u64 = 1;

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

    fn register(&self, content: Content, digest: Digest) -> u32 {
        let mut known = self.known.lock();
        let next = known.contents.len() as u32;
        let key = *known.keys.entry(digest).or_insert(next);
        if key == next {
            known.contents.push((content, digest));
        }
        key
    }

    fn pick_random(&self, rng: &mut SmallRng) -> Option<(u32, Content, Digest)> {
        let known = self.known.lock();
        if known.contents.is_empty() {
            return None;
        }
        let key = rng.random_range(0..known.contents.len());
        let (content, digest) = known.contents[key];
        Some((key as u32, content, digest))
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
            generated: 0,
        }
    }
}

/// Client of the blob workload.
pub struct BlobsClient {
    workload: Blobs,
    context: Arc<LoadContext>,
    process: u32,
    generated: u32,
    rng: SmallRng,
}

/// A blob about to be uploaded.
struct PendingBlob {
    start: u64,
    key: u32,
    digest: Digest,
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
            50..57 => self.upload_interrupted(&node).await,
            57..63 => self.forge(&node).await,
            _ => self.read(&node).await,
        }
    }
}

impl BlobsClient {
    async fn batch(&mut self, node: &Connection, batch: Vec<PendingBlob>) {
        let blobs: Vec<(Digest, Bytes)> = batch
            .iter()
            .map(|pending| (pending.digest, pending.data.clone()))
            .collect();
        match node.batch_update(&blobs).await {
            Ok(responses) => {
                for (pending, response) in batch.iter().zip(&responses) {
                    self.record_upload(node, pending, response);
                }
            }
            Err(rejection) => {
                for pending in &batch {
                    self.record_upload(node, pending, &Err(rejection.clone()));
                }
            }
        }
    }

    async fn stream(&mut self, node: &Connection, pending: PendingBlob) {
        let upload = upload_name(pending.digest, self.rng.random::<u64>());
        let response = node.write(&upload, pending.data.clone(), 0).await;
        self.record_upload(node, &pending, &response);
    }

    /// Records the outcome of an upload.
    fn record_upload(&self, node: &Connection, pending: &PendingBlob, response: &CallResult<()>) {
        let outcome = match response {
            Ok(()) => Outcome::Ok,
            // Nodes with free space may have stored a copy.
            Err(rejection) if rejection.code == Code::ResourceExhausted => Outcome::Unknown,
            Err(rejection) => rejection.outcome,
        };
        self.record(
            node,
            pending.key,
            Kind::Write,
            outcome,
            (pending.start, PRESENT),
        );
        match response {
            Ok(()) => {
                let now = self.context.clock.now();
                self.context.ledger.blob(now, node.number, pending.digest);
            }
            Err(rejection) => self.check_rejection(node, pending, rejection),
        }
    }

    /// Records a breach if a valid upload was rejected, unless the node is full or no longer knows
    /// the upload that was resumed.
    fn check_rejection(&self, node: &Connection, pending: &PendingBlob, rejection: &CallError) {
        let resumed =
            rejection.code == Code::InvalidArgument && rejection.message.contains("offset");
        let allowed = resumed || rejection.code == Code::ResourceExhausted;
        if rejection.outcome == Outcome::Failed && !allowed {
            let number = node.number;
            let digest = pending.digest;
            self.context
                .breach(format!("node {number} rejected {digest}: {rejection}"));
        }
    }

    fn make(&mut self, length: u64) -> PendingBlob {
        // Read the clock before other clients can see the blob.
        let start = self.context.clock.now();
        let (content, digest, data) = self.content(length);
        PendingBlob {
            start,
            key: self.workload.register(content, digest),
            digest,
            data,
        }
    }

    fn content(&mut self, length: u64) -> (Content, Digest, Bytes) {
        self.generated += 1;
        let content = Content {
            seed: self.context.seed,
            key: self.generated,
            value: unique(self.process, self.generated),
            length,
        };
        let bytes = content.bytes();
        (content, Digest::of(&bytes), bytes.into())
    }

    /// Returns a random length from 0 to `max_bytes`. Each power of two is equally likely.
    fn random_length(&mut self) -> u64 {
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
