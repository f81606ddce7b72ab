//! Workload for the action cache and the key-value cache, which repeatedly replaces and looks up
//! results and values.
//!
//! Only the order of the responses is checked, so a result contains its value inline and refers to
//! no blob.

use std::sync::Arc;

use bytes::Bytes;
use rand::{RngExt, rngs::SmallRng};
use weir_proto::reapi::ActionResult;

use super::{
    Client, LoadContext, Workload,
    connection::{CallResult, Connection},
    content::Digest,
    context::{PendingOperation, rng, unique},
};
use crate::{
    checkers::history::{ABSENT, Kind, Outcome},
    workloads::requests,
};

/// Percentage of lookups.
const LOOKUP_PERCENT: usize = 70;

/// Workload of the action cache and the key-value cache.
#[derive(Clone, Copy, Debug)]
pub struct Results {
    /// Number of actions whose results are replaced.
    pub actions: u32,
    /// Number of keys whose values are replaced.
    pub values: u32,
}

impl Workload for Results {
    const NAME: &'static str = "results";
    type Client = ResultsClient;

    fn client(&self, process: u32, context: Arc<LoadContext>) -> ResultsClient {
        ResultsClient {
            rng: rng(context.seed, process),
            workload: *self,
            context,
            process,
            updates: 0,
        }
    }
}

/// Client of both caches.
pub struct ResultsClient {
    workload: Results,
    context: Arc<LoadContext>,
    process: u32,
    updates: u32,
    rng: SmallRng,
}

impl Client for ResultsClient {
    async fn round(&mut self) {
        let Some(node) = self.context.any_node(&mut self.rng) else {
            return;
        };
        let keys = self.workload.actions + self.workload.values;
        let key = self.rng.random_range(0..keys.max(1));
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
        if self.rng.random_range(0..100) < LOOKUP_PERCENT {
            match self.look_up(&node, key).await {
                Some(value) => operation.value = value,
                // A cache may miss whenever it is uncertain, so a miss proves nothing.
                None => operation.outcome = Outcome::Failed,
            }
        } else {
            self.updates += 1;
            operation.kind = Kind::Write;
            operation.value = unique(self.process, self.updates);
            operation.outcome = self.update(&node, key, operation.value).await;
        }
        self.context.record(operation);
    }
}

impl ResultsClient {
    fn action(&self, key: u32) -> Digest {
        Digest::of(format!("action {key} of {:x}", self.context.seed).as_bytes())
    }

    /// Returns the key in the key-value cache, or `None` if `key` stands for an action.
    fn value_key(&self, key: u32) -> Option<String> {
        let is_value = key >= self.workload.actions;
        is_value.then(|| format!("{:x}/{key}", self.context.seed))
    }

    async fn look_up(&self, node: &Connection, key: u32) -> Option<u64> {
        let stored = match self.value_key(key) {
            Some(key) => node.get_value(&key).await.ok()?,
            None => self.look_up_result(node, key).await?,
        };
        let value = stored.get(..8).and_then(|bytes| bytes.try_into().ok());
        if value.is_none() {
            let text = format!("the response for key {key} is not what was stored");
            self.context.breach(text);
        }
        value.map(u64::from_be_bytes)
    }

    async fn look_up_result(&self, node: &Connection, key: u32) -> Option<Bytes> {
        let request = requests::get_result(self.action(key));
        let result = node.get_result(request).await.ok()?;
        Some(result.stdout_raw)
    }

    async fn update(&self, node: &Connection, key: u32, value: u64) -> Outcome {
        let value = Bytes::copy_from_slice(&value.to_be_bytes());
        let response = match self.value_key(key) {
            Some(key) => node.put_value(&key, value).await,
            None => self.update_result(node, key, value).await,
        };
        response
            .err()
            .map_or(Outcome::Ok, |rejection| rejection.outcome)
    }

    async fn update_result(&self, node: &Connection, key: u32, value: Bytes) -> CallResult<()> {
        let result = ActionResult {
            stdout_raw: value,
            ..Default::default()
        };
        let request = requests::update_result(self.action(key), result);
        node.update_result(request).await
    }
}
