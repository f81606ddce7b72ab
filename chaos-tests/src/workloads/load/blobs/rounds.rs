//! The steps of the blob workload: uploads, forged uploads and reads.

use rand::RngExt;
use tonic::Code;

use super::{BlobsClient, MAX_BATCH_SIZE, PRESENT, PendingBlob};
use crate::{
    checkers::history::{ABSENT, Kind, Outcome},
    workloads::load::{
        connection::{Connection, upload_name},
        content::{Content, Digest, HEADER_BYTES},
        verify::{self, SMALL_BYTES},
    },
};

impl BlobsClient {
    pub(super) async fn upload_new(&mut self, node: &Connection) {
        let length = self.random_length();
        let first = self.make(length);
        if length > SMALL_BYTES {
            return self.stream(node, first).await;
        }
        let mut batch = vec![first];
        for _ in 0..self.rng.random_range(0..MAX_BATCH_SIZE) {
            let length = self.random_length().min(SMALL_BYTES);
            batch.push(self.make(length));
        }
        self.batch(node, batch).await;
    }

    /// Repeats the upload of a blob that is already stored or is being uploaded.
    pub(super) async fn upload_again(&mut self, node: &Connection) {
        let Some((key, content, digest)) = self.workload.pick_random(&mut self.rng) else {
            return;
        };
        let blob = PendingBlob {
            start: self.context.clock.now(),
            key,
            digest,
            data: content.bytes().into(),
        };
        if digest.size > SMALL_BYTES || self.rng.random_bool(0.5) {
            self.stream(node, blob).await;
        } else {
            self.batch(node, vec![blob]).await;
        }
    }

    /// Interrupts an upload at a random offset. Two in three such uploads are resumed from the size
    /// that the node reports as committed. The others are abandoned.
    pub(super) async fn upload_interrupted(&mut self, node: &Connection) {
        let length = self.rng.random_range(1..=self.workload.max_bytes);
        let blob = self.make(length);
        let upload = upload_name(blob.digest, self.rng.random::<u64>());
        let abort_at = self.rng.random_range(0..blob.data.len());
        node.write_and_abort(&upload, blob.data.clone(), abort_at)
            .await;
        if self.rng.random_range(0..3) == 0 {
            self.context.count("cut");
            return;
        }
        let from = match node.query_write(&upload).await {
            Ok((committed, _)) if committed > length => {
                let digest = blob.digest;
                self.context.breach(format!(
                    "the node reports {committed} committed bytes of {digest}"
                ));
                0
            }
            Ok((committed, _)) => committed,
            Err(_) => 0,
        };
        let response = node.write(&upload, blob.data.clone(), from).await;
        if from > 0 && response.is_ok() {
            self.context.count("resumed");
        }
        self.record_upload(node, &blob, &response);
    }

    /// Uploads bytes under a digest with the wrong hash or the wrong size.
    pub(super) async fn forge(&mut self, node: &Connection) {
        let length = HEADER_BYTES as u64 + self.rng.random_range(0..2 * SMALL_BYTES);
        let (content, digest, data) = self.content(length);
        // No client ever uploads this content.
        let other = Content {
            key: !content.key,
            ..content
        };
        let forged = match self.rng.random_range(0..3) {
            0 => other.digest(),
            1 => Digest {
                size: digest.size + 1,
                ..digest
            },
            _ => Digest {
                size: digest.size - 1,
                ..digest
            },
        };
        let response = if self.rng.random_bool(0.5) {
            let batch = node.batch_update(&[(forged, data)]).await;
            batch.and_then(|mut responses| responses.pop().unwrap_or(Ok(())))
        } else {
            let upload = upload_name(forged, self.rng.random::<u64>());
            node.write(&upload, data, 0).await
        };
        match &response {
            Ok(()) => self.context.breach(format!(
                "node {} accepted {length} bytes for {forged}",
                node.number
            )),
            Err(rejection) if rejection.code == Code::DataLoss => {
                self.context.breach(format!(
                    "node {} accepted {forged}: {rejection}",
                    node.number
                ));
            }
            Err(rejection) if rejection.outcome == Outcome::Failed => self.context.count("forged"),
            Err(_) => {}
        }
        let Some(other) = self.context.any_node(&mut self.rng) else {
            return;
        };
        if let Ok(missing) = other.find_missing(&[forged]).await
            && missing.is_empty()
        {
            let number = other.number;
            self.context.breach(format!(
                "node {number} reports the forged {forged} as present"
            ));
        }
    }

    pub(super) async fn read(&mut self, node: &Connection) {
        let Some((key, content, digest)) = self.workload.pick_random(&mut self.rng) else {
            return;
        };
        let start = self.context.clock.now();
        let response = if self.rng.random_bool(0.5) || digest.size == 0 {
            verify::whole(node, digest).await.map(drop)
        } else {
            let from = self.rng.random_range(0..digest.size);
            let count = self.rng.random_range(1..=digest.size - from);
            let range = from..from + count;
            let expected = content.part(range.clone());
            verify::part(node, digest, range, &expected).await
        };
        let (outcome, value) = match &response {
            Ok(()) => (Outcome::Ok, PRESENT),
            Err(rejection) if rejection.is_absence() => (Outcome::Ok, ABSENT),
            Err(rejection) => {
                if verify::is_wrong_bytes(rejection) {
                    self.context.breach(rejection.message.clone());
                }
                (rejection.outcome, ABSENT)
            }
        };
        self.record(node, key, Kind::Read, outcome, (start, value));
    }
}
