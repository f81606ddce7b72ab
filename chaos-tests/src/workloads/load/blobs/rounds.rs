//! The steps of the blob workload: uploads, forged uploads and reads.

use rand::Rng;
use tonic::Code;

use super::{BATCH, BlobsClient, Made, THERE};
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
        let length = self.some_length();
        let first = self.make(length);
        if length > SMALL_BYTES {
            return self.stream(node, first).await;
        }
        let mut batch = vec![first];
        for _ in 0..self.rng.random_range(0..BATCH) {
            let length = self.some_length().min(SMALL_BYTES);
            batch.push(self.make(length));
        }
        self.batch(node, batch).await;
    }

    /// Repeats the upload of a blob that is already stored or is being uploaded.
    pub(super) async fn upload_again(&mut self, node: &Connection) {
        let Some((key, content, name)) = self.workload.some(&mut self.rng) else {
            return;
        };
        let made = Made {
            start: self.context.clock.now(),
            key,
            name,
            data: content.bytes().into(),
        };
        if name.size > SMALL_BYTES || self.rng.random_bool(0.5) {
            self.stream(node, made).await;
        } else {
            self.batch(node, vec![made]).await;
        }
    }

    /// Interrupts an upload at a random offset. Two in three such uploads are resumed from the size
    /// that the node reports as committed. The others are abandoned.
    pub(super) async fn upload_in_two(&mut self, node: &Connection) {
        let length = self.rng.random_range(1..=self.workload.max_bytes);
        let made = self.make(length);
        let upload = upload_name(made.name, self.rng.random::<u64>());
        let half = self.rng.random_range(0..made.data.len());
        node.begin_write(&upload, made.data.clone(), half).await;
        if self.rng.random_range(0..3) == 0 {
            self.context.count("cut");
            return;
        }
        let from = match node.query_write(&upload).await {
            Ok((committed, _)) if committed > length => {
                let name = made.name;
                self.context.breach(format!(
                    "the node reports {committed} committed bytes of {name}"
                ));
                0
            }
            Ok((committed, _)) => committed,
            Err(_) => 0,
        };
        let answer = node.write(&upload, made.data.clone(), from).await;
        if from > 0 && answer.is_ok() {
            self.context.count("resumed");
        }
        self.note(node, &made, &answer);
    }

    /// Uploads bytes under a digest with the wrong hash or the wrong size.
    pub(super) async fn forge(&mut self, node: &Connection) {
        let length = HEADER_BYTES as u64 + self.rng.random_range(0..2 * SMALL_BYTES);
        let (content, name, data) = self.content(length);
        // No client ever uploads this content.
        let other = Content {
            key: !content.key,
            ..content
        };
        let forged = match self.rng.random_range(0..3) {
            0 => other.digest(),
            1 => Digest {
                size: name.size + 1,
                ..name
            },
            _ => Digest {
                size: name.size - 1,
                ..name
            },
        };
        let answer = if self.rng.random_bool(0.5) {
            let batch = node.batch_update(&[(forged, data)]).await;
            batch.and_then(|mut answers| answers.pop().unwrap_or(Ok(())))
        } else {
            let upload = upload_name(forged, self.rng.random::<u64>());
            node.write(&upload, data, 0).await
        };
        match &answer {
            Ok(()) => self.context.breach(format!(
                "node {} accepted {length} bytes for {forged}",
                node.number
            )),
            Err(refusal) if refusal.code == Code::DataLoss => {
                self.context
                    .breach(format!("node {} accepted {forged}: {refusal}", node.number));
            }
            Err(refusal) if refusal.outcome == Outcome::Failed => self.context.count("forged"),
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
        let Some((key, content, name)) = self.workload.some(&mut self.rng) else {
            return;
        };
        let start = self.context.clock.now();
        let answer = if self.rng.random_bool(0.5) || name.size == 0 {
            verify::whole(node, name).await.map(drop)
        } else {
            let from = self.rng.random_range(0..name.size);
            let count = self.rng.random_range(1..=name.size - from);
            let range = from..from + count;
            let expected = content.part(range.clone());
            verify::part(node, name, range, &expected).await
        };
        let (outcome, value) = match &answer {
            Ok(()) => (Outcome::Ok, THERE),
            Err(refusal) if refusal.is_absence() => (Outcome::Ok, ABSENT),
            Err(refusal) => {
                if verify::is_wrong_bytes(refusal) {
                    self.context.breach(refusal.message.clone());
                }
                (refusal.outcome, ABSENT)
            }
        };
        self.record(node, key, Kind::Read, outcome, (start, value));
    }
}
