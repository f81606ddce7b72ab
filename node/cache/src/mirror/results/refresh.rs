//! The refresh of a mirrored action result.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::BoxFuture;
use prost::Message;
use weir_core::{BlobHash, Digest};
use weir_listener::listen::caller::Caller;
use weir_proto::cluster::{ActionRecord, Value};

use super::{ResultCopy, ResultMirror, Version, put_unless_changed, validate, version};
use crate::{
    closure_builder::ClosureBuilder,
    copy_error::CopyError,
    mirror::{
        Remote,
        refresh::{Copied, Removal},
    },
    result_finder::{Finding, ResultFinder, listed_in, packed},
    result_outputs::outputs,
    sources::{Miss, Reply},
    withdrawals::CopyDescription,
};

/// A mirrored result as it was when its refresh became due.
struct CopiedResult {
    finder: ResultFinder,
    closures: ClosureBuilder,
    max_bytes: u64,
    remote: Remote,
    action: BlobHash,
    action_size: Option<u64>,
    version: Version,
    /// Digest of the encoded result. The result itself may be too large to hold in a queue.
    content: Digest,
    /// The record that would replace the copy, still without a result. It is created now, so that
    /// any later removal of results applies to it.
    successor: ActionRecord,
}

impl ResultMirror {
    /// Compares a mirrored result with its upstream's, if that is due. If this returns a future,
    /// the caller awaits it and repeats its lookup.
    pub(crate) fn refresh(
        &self,
        caller: &Caller,
        action: BlobHash,
        action_size: Option<u64>,
        record: &ActionRecord,
        result: &[u8],
    ) -> Option<BoxFuture<'_, bool>> {
        let remote = Remote::of_writer(&self.sources, caller, &record.written_by)?;
        let key = (caller.instance().to_owned(), action);
        let age = self.finder.now().saturating_sub(record.written_at);
        if !self.refresher.is_due(&key, &remote, age, false) {
            return None;
        }
        let copy = CopiedResult {
            finder: self.finder.clone(),
            closures: self.closures.clone(),
            max_bytes: self.max_bytes,
            remote,
            action,
            action_size,
            version: version(record),
            content: Digest::of(result),
            successor: ActionRecord {
                written_by: record.written_by.clone(),
                ..self.finder.new_record(caller, action, String::new())
            },
        };
        Some(Box::pin(self.refresher.run(key, copy, age)))
    }
}

#[async_trait]
impl Copied for CopiedResult {
    type Entry = Bytes;

    fn remote(&self) -> &Remote {
        &self.remote
    }

    fn subject(&self) -> String {
        format!("the result of action {}", self.action)
    }

    fn memory_bytes(&self) -> usize {
        size_of::<Self>() + 4 * self.successor.instance.len()
    }

    fn is_failure(&self) -> bool {
        false
    }

    async fn compare(&self) -> Result<Reply<Option<Bytes>>, CopyError> {
        let reply = self
            .remote
            .upstream
            .find_result(self.action, self.action_size);
        // A build reads thousands of results, so an outage is neither retried nor logged for each.
        let reply = reply.await.unwrap_or(Err(Miss::Unconfirmed));
        Ok(reply.map(|result| {
            let result = Bytes::from(result.encode_to_vec());
            (Digest::of(&result) != self.content).then_some(result)
        }))
    }

    async fn replace(&self, result: Bytes) -> Result<(), CopyError> {
        let remote = self.remote.clone();
        let record = self.successor.clone();
        let found = validate(remote, self.action, result, record, self.max_bytes).await?;
        let copy = ResultCopy {
            finder: self.finder.clone(),
            closures: self.closures.clone(),
            found,
            replaced: Some(self.version.clone()),
            is_awaited: self.remote.upstream.config().drop_absent,
        };
        Arc::new(copy).run().await
    }

    async fn describe(&self) -> Result<CopyDescription, CopyError> {
        let mut blobs = Vec::new();
        let found = self
            .finder
            .find(&self.successor.instance, self.action)
            .await?;
        if let Finding::Complete { record, result } = found {
            blobs.extend(
                outputs(&result, self.action.space)?
                    .iter()
                    .map(|output| output.digest),
            );
            if let Some(manifest) = packed(&record.manifest)? {
                blobs.extend(
                    listed_in(&*self.finder.store, manifest)
                        .await?
                        .unwrap_or_default(),
                );
            }
        }
        Ok(CopyDescription {
            of_ref: None,
            action: Some(self.action),
            blobs: blobs.iter().map(|digest| digest.hash).collect(),
        })
    }

    /// Writes a tombstone, which lookups treat as an absent result.
    async fn remove(&self, removal: Removal) -> Result<(), CopyError> {
        let state = self.finder.consensus.state().borrow().clone();
        if removal == Removal::Absent && !self.remote.drops_absent(&state) {
            return Ok(());
        }
        let tombstone = ActionRecord {
            value: Some(Value {
                removed: true,
                ..Value::default()
            }),
            ..self.successor.clone()
        };
        let finder = &self.finder;
        let replaced = Some(&self.version);
        put_unless_changed(finder, &self.remote, self.action, replaced, tombstone, None).await
    }
}
