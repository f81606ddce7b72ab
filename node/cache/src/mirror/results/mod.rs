//! Mirroring of action results: lookup at upstreams, background copy, and refresh.

mod refresh;

use std::{future::ready, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::FutureExt;
use prost::Message;
use tokio::time::timeout;
use weir_core::{
    BlobHash, Digest,
    blob::{Verified, put_blob},
};
use weir_listener::{config::ApiConfig, listen::caller::Caller};
use weir_metadata::upstreams::identity;
use weir_proto::cluster::ActionRecord;

use super::{Remote, lookups::Lookups, refresh::Refresher, with_check_timeout};
use crate::{
    action_results::check_entries,
    closure_builder::{ClosureBuilder, Roots},
    copy_error::CopyError,
    jobs::{Job, Jobs},
    read_through::Sources,
    record_reads::RECORD_BYTES,
    result_finder::{Finding, ResultFinder},
    result_outputs::outputs,
    sources::{Miss, Reply},
};

/// Timeout for the copy of a result that can be served only after it has been stored.
const COPY_TIMEOUT: Duration = Duration::from_secs(30);

/// Key of a result: the instance name and the action's hash.
type Key = (String, BlobHash);

/// Time and writer of a record, which identify its version.
type Version = (u64, String);

/// Serves and copies the action results of upstreams.
pub(crate) struct ResultMirror {
    sources: Sources,
    finder: ResultFinder,
    closures: ClosureBuilder,
    max_bytes: u64,
    lookups: Lookups<Key, Arc<UpstreamResult>>,
    /// Background copies of hits that are already served but not yet stored.
    copies: Jobs<Key, Arc<UpstreamResult>>,
    refresher: Refresher<Key>,
}

/// A result that was found at an upstream and passed validation.
struct UpstreamResult {
    remote: Remote,
    action: BlobHash,
    /// The record to store. It is created at the time of the lookup, so that any later removal of
    /// results applies to it.
    record: ActionRecord,
}

impl ResultMirror {
    pub(crate) fn new(
        sources: Sources,
        finder: ResultFinder,
        closures: ClosureBuilder,
        config: &ApiConfig,
    ) -> Arc<Self> {
        Arc::new(Self {
            sources,
            finder,
            closures,
            max_bytes: config.max_result_bytes,
            lookups: Lookups::new(),
            copies: Jobs::new(config),
            refresher: Refresher::new(config),
        })
    }

    /// Queries the upstreams after a miss, and queues a background copy of a hit. `incomplete` is
    /// the local record, if there is one, which the copy may replace.
    ///
    /// HTTP clients do not send blob sizes, so their reads cannot fall back to an upstream. They
    /// get a hit only once the outputs are stored.
    pub(crate) async fn find(
        &self,
        caller: &Caller,
        action: BlobHash,
        action_size: Option<u64>,
        incomplete: Option<ActionRecord>,
    ) -> Reply<Bytes> {
        let replaced = incomplete.map(|record| version(&record));
        let remotes = Remote::all(&self.sources, caller);
        if remotes.is_empty() {
            return Err(Miss::Absent);
        }
        let key = (caller.instance().to_owned(), action);
        let found = match self.copies.pending(&key) {
            Some(found) => found,
            None => {
                let record = self.finder.new_record(caller, action, String::new());
                let query_upstream = |remote| {
                    let record = record.clone();
                    let max_bytes = self.max_bytes;
                    look_up(remote, action, action_size, record, max_bytes).boxed()
                };
                self.lookups
                    .find(key.clone(), remotes, query_upstream)
                    .await?
            }
        };
        if self.finder.is_removed(&found.record) || !found.remote.is_configured() {
            return Err(Miss::Unconfirmed);
        }
        let copy = Arc::new(ResultCopy {
            finder: self.finder.clone(),
            closures: self.closures.clone(),
            found: Arc::clone(&found),
            replaced,
            is_awaited: action_size.is_none(),
        });
        let job = Job {
            subject: format!("the result of action {action}"),
            value: Arc::clone(&found),
            bytes: found.record.result.len(),
            delay: match action_size {
                Some(_) => self.sources.transfers.activity.quiet(),
                None => ready(()).boxed(),
            },
            attempt: Box::new(move || Arc::clone(&copy).run().boxed()),
        };
        self.copies.submit(key.clone(), job);
        if action_size.is_some() {
            return Ok(found.record.result.clone());
        }
        timeout(COPY_TIMEOUT, self.copies.attempted(&key))
            .await
            .map_err(|_| Miss::Unconfirmed)?;
        let stored = self.finder.find(caller.instance(), action).await;
        stored
            .ok()
            .and_then(Finding::into_result)
            .ok_or(Miss::Unconfirmed)
    }
}

/// Queries one upstream for a result, and validates it.
async fn look_up(
    remote: Remote,
    action: BlobHash,
    action_size: Option<u64>,
    record: ActionRecord,
    max_bytes: u64,
) -> Result<Reply<Arc<UpstreamResult>>, CopyError> {
    let result = match remote.upstream.find_result(action, action_size).await? {
        Ok(result) => result.encode_to_vec().into(),
        Err(miss) => return Ok(Err(miss)),
    };
    validate(remote, action, result, record, max_bytes)
        .await
        .map(Ok)
}

/// Checks the limits and the outputs of an upstream's result, and puts it into a new record.
async fn validate(
    remote: Remote,
    action: BlobHash,
    result: Bytes,
    mut record: ActionRecord,
    max_bytes: u64,
) -> Result<Arc<UpstreamResult>, CopyError> {
    if result.len() as u64 > max_bytes {
        let problem = format!("the result exceeds {max_bytes} bytes (api.max_result_bytes)");
        return Err(CopyError::Permanent(problem));
    }
    check_entries(&result).map_err(|error| CopyError::Permanent(error.to_string()))?;
    let (roots, _) = split_outputs(&result, action)?;
    let named = [roots.blobs, roots.directories].concat();
    with_check_timeout(async { Ok(remote.check_present(&named).await?) }).await?;
    record.written_by = identity(remote.upstream.name());
    record.result = result;
    Ok(Arc::new(UpstreamResult {
        remote,
        action,
        record,
    }))
}

/// Splits the outputs of a result into those that it references by digest and those that it
/// contains inline. The inline outputs are verified.
fn split_outputs(result: &Bytes, action: BlobHash) -> Result<(Roots, Vec<Verified>), CopyError> {
    let mut roots = Roots::default();
    let mut inline = Vec::new();
    for output in outputs(result, action.space)? {
        if output.is_directory {
            roots.directories.push(output.digest);
        } else if output.contents.is_empty() {
            roots.blobs.push(output.digest);
        } else {
            inline.push(Verified::check(output.digest, output.contents)?);
        }
    }
    Ok((roots, inline))
}

fn version(record: &ActionRecord) -> Version {
    (record.written_at, record.written_by.clone())
}

/// The background copy of one result.
struct ResultCopy {
    finder: ResultFinder,
    closures: ClosureBuilder,
    found: Arc<UpstreamResult>,
    replaced: Option<Version>,
    is_awaited: bool,
}

impl ResultCopy {
    async fn run(self: Arc<Self>) -> Result<(), CopyError> {
        let UpstreamResult {
            remote,
            action,
            record,
        } = &*self.found;
        let (roots, inline) = split_outputs(&record.result, *action)?;
        let mut remote = remote.clone();
        remote.source.is_awaited = self.is_awaited;
        remote.copy(&self.closures, &roots).await?;
        for blob in inline {
            put_blob(&*self.finder.store, blob).await?;
        }
        let manifest = if roots.directories.is_empty() {
            None
        } else {
            Some(self.closures.list(action.space, roots.directories).await?)
        };
        put_unless_changed(
            &self.finder,
            &remote,
            *action,
            self.replaced.as_ref(),
            record.clone(),
            manifest,
        )
        .await
    }
}

/// Stores a record, unless a result other than `replaced` has appeared, or an operator has removed
/// the record or its upstream.
async fn put_unless_changed(
    finder: &ResultFinder,
    remote: &Remote,
    action: BlobHash,
    replaced: Option<&Version>,
    record: ActionRecord,
    manifest: Option<Digest>,
) -> Result<(), CopyError> {
    let share = remote.transfers.limits.responses.for_the_node();
    let memory = share.acquire(RECORD_BYTES).await;
    let _memory = memory.map_err(|error| CopyError::Transient(error.to_string()))?;
    let is_tombstone =
        |record: &ActionRecord| record.value.as_ref().is_some_and(|value| value.removed);
    let newest = finder.newest(&record.instance, action).await?;
    let has_appeared =
        newest.is_some_and(|record| !is_tombstone(&record) && Some(&version(&record)) != replaced);
    let is_removed = !is_tombstone(&record) && finder.is_removed(&record);
    if has_appeared || is_removed || !remote.is_configured() {
        return Ok(());
    }
    Ok(finder.put(action, record, manifest).await?)
}
