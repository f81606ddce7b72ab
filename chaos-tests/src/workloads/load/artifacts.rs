//! Workload of artifacts: pushes and pulls as BuildStream makes them.
//!
//! A push calls FindMissingBlobs for all blobs, uploads the missing ones, fetches both URIs, and
//! then pushes both with their references. Often one reference was never uploaded, like a build
//! tree. A pull fetches one URI and then reads the artifact's closure.

use std::sync::Arc;

use bytes::Bytes;
use rand::{RngExt, rngs::SmallRng};

use super::{
    Client, LoadContext, Workload,
    call_error::CallError,
    closure::{self, Artifact},
    connection::{BATCH_BYTES, Connection, upload_name},
    content::{Content, Digest},
    context::{PendingOperation, rng, unique},
    ledger::Acknowledged,
    verify::{self, SMALL_BYTES},
};
use crate::{
    checkers::history::{ABSENT, Kind, Outcome, UNCONFIRMED},
    workloads::requests,
};

/// One push in this many is abandoned after its uploads, like that of a cancelled build.
const ABANDON_ONE_IN: usize = 20;

/// Workload of artifacts.
#[derive(Clone, Copy, Debug)]
pub struct Artifacts {
    /// Number of artifacts. Each is rebuilt from time to time.
    pub keys: u32,
    /// Percentage of pulls.
    pub pulls: usize,
}

impl Artifacts {
    /// Returns the URIs of an artifact's strong and weak key.
    #[must_use]
    pub fn uris(seed: u64, key: u32) -> Vec<String> {
        ["strong", "weak"]
            .map(|uri| {
                format!("urn:fdc:buildstream.build:2020:artifact:artifacts/{seed:x}/{uri}-{key}")
            })
            .to_vec()
    }
}

impl Workload for Artifacts {
    const NAME: &'static str = "artifacts";
    type Client = ArtifactsClient;

    fn client(&self, process: u32, context: Arc<LoadContext>) -> ArtifactsClient {
        ArtifactsClient {
            rng: rng(context.seed, process),
            workload: *self,
            context,
            process,
            builds: 0,
        }
    }
}

/// Client of the artifact workload.
pub struct ArtifactsClient {
    workload: Artifacts,
    context: Arc<LoadContext>,
    process: u32,
    builds: u32,
    rng: SmallRng,
}

impl Client for ArtifactsClient {
    async fn round(&mut self) {
        let Some(node) = self.context.any_node(&mut self.rng) else {
            return;
        };
        let key = self.rng.random_range(0..self.workload.keys.max(1));
        if self.rng.random_range(0..100) < self.workload.pulls {
            self.pull(&node, key).await;
        } else {
            // The error can be ignored: `push` has recorded it, unless it occurred before the ref
            // was written.
            let _ = self.push(&node, key).await;
        }
    }
}

impl ArtifactsClient {
    async fn push(&mut self, node: &Connection, key: u32) -> Result<(), CallError> {
        self.builds += 1;
        let seed = self.context.seed;
        let value = unique(self.process, self.builds);
        let built = Artifact::build(seed, key, value, &mut self.rng);
        let mut blobs = built.blobs;
        blobs.push(built.artifact.clone());
        let digests: Vec<Digest> = blobs.iter().map(|(digest, _)| *digest).collect();
        let missing = node.find_missing(&digests).await?;
        blobs.retain(|(digest, _)| missing.contains(digest));
        self.upload(node, &blobs).await?;

        if self.rng.random_range(0..ABANDON_ONE_IN) == 0 {
            self.context.count("vanished");
            return Ok(());
        }
        let uris = Artifacts::uris(seed, key);
        self.fetch(node, key, &uris).await;
        let mut directories = vec![built.root];
        if self.rng.random_bool(0.5) {
            directories.push(Digest::of(format!("never uploaded {value}").as_bytes()));
        }
        let request =
            requests::push_with_references(&uris, built.artifact.0, &[built.log], &directories);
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
        if let Err(rejection) = &response
            && rejection.is_absence()
        {
            let number = node.number;
            self.context.breach(format!(
                "node {number} reports a blob as absent that it had accepted or reported as present: {rejection}"
            ));
        }
        if response.is_ok() {
            let at = self.context.clock.now();
            for digest in digests {
                self.context.ledger.blob(at, node.number, digest);
            }
            let blob = built.artifact.0;
            let what = Acknowledged::Ref {
                key,
                value,
                uris,
                blob,
            };
            self.context.acknowledge(node.number, what);
        }
        response
    }

    async fn upload(
        &mut self,
        node: &Connection,
        blobs: &[(Digest, Bytes)],
    ) -> Result<(), CallError> {
        let mut batch: Vec<(Digest, Bytes)> = Vec::new();
        let mut bytes = 0;
        for (digest, data) in blobs {
            if digest.size > SMALL_BYTES {
                let number = self.rng.random::<u64>();
                node.write(&upload_name(*digest, number), data.clone(), 0)
                    .await?;
                continue;
            }
            if bytes + digest.size > BATCH_BYTES {
                self.update(node, &std::mem::take(&mut batch)).await?;
                bytes = 0;
            }
            batch.push((*digest, data.clone()));
            bytes += digest.size;
        }
        self.update(node, &batch).await
    }

    async fn update(&self, node: &Connection, batch: &[(Digest, Bytes)]) -> Result<(), CallError> {
        if batch.is_empty() {
            return Ok(());
        }
        node.batch_update(batch).await?.into_iter().collect()
    }

    async fn pull(&mut self, node: &Connection, key: u32) {
        let mut uris = Artifacts::uris(self.context.seed, key);
        let wanted = self.rng.random_range(0..uris.len());
        uris.swap(0, wanted);
        uris.truncate(1);
        self.fetch(node, key, &uris).await;
    }

    /// Fetches a ref, reads its closure, and records which write the ref came from.
    async fn fetch(&self, node: &Connection, key: u32, uris: &[String]) {
        let mut operation = PendingOperation {
            process: self.process,
            node: node.number,
            key,
            uri: 0,
            kind: Kind::Read,
            outcome: Outcome::Ok,
            start: self.context.clock.now(),
            value: ABSENT,
        };
        let found = node.fetch_blob(uris).await;
        let end = self.context.clock.now();
        let (uri, blob) = match found {
            Ok(found) => found,
            Err(rejection) => {
                if rejection.is_unconfirmed_miss() {
                    operation.value = UNCONFIRMED;
                } else if !rejection.is_absence() {
                    operation.outcome = rejection.outcome;
                }
                self.context.record(operation);
                return;
            }
        };
        match closure::walk(node, blob).await {
            Ok(walked) => {
                let Content {
                    seed,
                    key: found_key,
                    ..
                } = walked;
                if (seed, found_key) != (self.context.seed, key) {
                    self.context
                        .breach(format!("{uri} points to a blob of another key: {blob}"));
                    return;
                }
                operation.value = walked.value;
                operation.uri = u8::from(uri.contains("/weak-"));
                self.context.record_at(operation, end);
            }
            Err(rejection) if rejection.is_absence() || verify::is_wrong_bytes(&rejection) => {
                self.context.breach(format!(
                    "{uri} was found, but its closure is incomplete or corrupt: {rejection}"
                ));
            }
            Err(_) => {}
        }
    }
}
