//! Mirroring of action results: lookup at upstreams, and background copy.

use std::{future::ready, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::FutureExt;
use prost::Message;
use tokio::time::timeout;
use weir_core::{
    BlobHash,
    blob::{Verified, put_blob},
};
use weir_proto::cluster::ActionRecord;
use weir_server::{config::ApiConfig, listen::caller::Caller};
use weir_state::upstreams::identity;

use super::{Remote, in_time, lookups::Lookups};
use crate::{
    action_results::check_entries,
    closure_builder::{ClosureBuilder, Roots},
    copy_error::CopyError,
    jobs::{Job, Jobs},
    read_through::Sources,
    record_reads::RECORD_BYTES,
    result_finder::ResultFinder,
    result_outputs::outputs,
};

/// Longest wait for the copy of a result that can only be served once it is stored.
const COPY_WAIT: Duration = Duration::from_secs(30);

/// Size that is sent for an action whose size is unknown. Weir and bazel-remote ignore it, but
/// reject zero.
const UNKNOWN_SIZE: u64 = 1;

/// An instance and an action.
type Key = (String, BlobHash);

/// Time and writer of a record, which identify its version.
type Version = (u64, String);

/// Serves and copies the action results of upstreams.
pub(crate) struct ResultMirror {
    sources: Sources,
    finder: ResultFinder,
    closures: ClosureBuilder,
    max_bytes: u64,
    lookups: Lookups<Key, Arc<Found>>,
    /// Hits that are served but not stored yet.
    copies: Jobs<Key, Arc<Found>>,
}

/// A result of an upstream that passed the checks.
struct Found {
    remote: Remote,
    action: BlobHash,
    /// Created at the lookup, so that any later removal of results covers it.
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
        })
    }

    /// Asks the upstreams after a miss, and queues the copy of a hit. `incomplete` is the local
    /// record, if there is one, which the copy may replace.
    ///
    /// A client that knows no sizes (HTTP) cannot read outputs through. It gets a hit only once
    /// they are stored.
    pub(crate) async fn find(
        &self,
        caller: &Caller,
        action: BlobHash,
        action_size: Option<u64>,
        incomplete: Option<ActionRecord>,
    ) -> Option<Bytes> {
        let replaced = incomplete.map(version);
        let remotes = Remote::all(&self.sources, caller);
        if remotes.is_empty() {
            return None;
        }
        let key = (caller.instance().to_owned(), action);
        let found = match self.copies.pending(&key) {
            Some(found) => found,
            None => {
                let record = self.finder.new_record(caller, action, String::new());
                let ask = |remote| {
                    let (record, max_bytes) = (record.clone(), self.max_bytes);
                    look_up(remote, action, action_size, record, max_bytes).boxed()
                };
                self.lookups.find(key.clone(), remotes, ask).await?
            }
        };
        if self.finder.is_removed(&found.record) || !found.remote.is_configured() {
            return None;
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
            return Some(found.record.result.clone());
        }
        timeout(COPY_WAIT, self.copies.attempted(&key)).await.ok()?;
        let stored = self.finder.find(caller.instance(), action).await.ok()?;
        stored.into_result()
    }
}

/// Asks one upstream for a result, and validates it.
async fn look_up(
    remote: Remote,
    action: BlobHash,
    action_size: Option<u64>,
    mut record: ActionRecord,
    max_bytes: u64,
) -> Result<Option<Arc<Found>>, CopyError> {
    let digest = action.with_size(action_size.unwrap_or(UNKNOWN_SIZE));
    let Some(result) = remote.upstream.find_result(digest).await? else {
        return Ok(None);
    };
    let result = Bytes::from(result.encode_to_vec());
    if result.len() as u64 > max_bytes {
        let problem = format!("the result exceeds {max_bytes} bytes (api.max_result_bytes)");
        return Err(CopyError::Permanent(problem));
    }
    check_entries(&result).map_err(|error| CopyError::Permanent(error.to_string()))?;
    let (roots, _) = split_outputs(&result, action)?;
    let named = [roots.blobs, roots.directories].concat();
    in_time(async { Ok(remote.check_present(&named).await?) }).await?;
    record.written_by = identity(remote.upstream.name());
    record.result = result;
    Ok(Some(Arc::new(Found {
        remote,
        action,
        record,
    })))
}

/// The outputs that a result names, and those that it contains, verified.
fn split_outputs(result: &Bytes, action: BlobHash) -> Result<(Roots, Vec<Verified>), CopyError> {
    let (mut roots, mut inline) = (Roots::default(), Vec::new());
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

fn version(record: ActionRecord) -> Version {
    (record.written_at, record.written_by)
}

/// The background copy of one result.
struct ResultCopy {
    finder: ResultFinder,
    closures: ClosureBuilder,
    found: Arc<Found>,
    replaced: Option<Version>,
    is_awaited: bool,
}

impl ResultCopy {
    async fn run(self: Arc<Self>) -> Result<(), CopyError> {
        let Found {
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
        let manifest = match roots.directories.is_empty() {
            true => None,
            false => Some(self.closures.list(action.space, roots.directories).await?),
        };
        let share = remote.transfers.limits.responses.for_the_node();
        let memory = share.acquire(RECORD_BYTES).await;
        let _memory = memory.map_err(|error| CopyError::Transient(error.to_string()))?;
        let newest = self.finder.newest(&record.instance, *action).await?;
        let has_appeared = newest.is_some_and(|it| Some(version(it)) != self.replaced);
        if has_appeared || self.finder.is_removed(record) || !remote.is_configured() {
            return Ok(());
        }
        Ok(self.finder.put(*action, record.clone(), manifest).await?)
    }
}
