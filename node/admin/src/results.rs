//! Action results for operators: lists and removes them, and explains why one is missing.

use std::{collections::BTreeSet, sync::Arc};

use futures::{Stream, TryFutureExt, TryStreamExt, stream};
use tonic::Status;
use weir_auth::access::Access;
use weir_cache::result_finder::{Finding, ResultFinder, find_with_fallback};
use weir_core::{BlobHash, DigestFunction, Error, NodeId, types::key::ActionKey};
use weir_metadata::{
    Command,
    action_records::{
        ResultEvent,
        codec::{event_messages, filter_of},
        written,
    },
    identity::displayed,
};
use weir_proto::cluster::{
    ActionRecord, ExplainResultRequest, ExplainResultResponse, ResultFilter, ResultRow,
};

use crate::{cluster_handle::ClusterHandle, to_status};

/// Admin operations on the results in the action cache.
pub(crate) struct Results {
    pub(crate) cluster: ClusterHandle,
    pub(crate) finder: ResultFinder,
}

impl Results {
    /// Streams the results that match a filter. Each member that does not respond is reported in a
    /// row of its own.
    pub(crate) async fn results(
        self: &Arc<Self>,
        filter: ResultFilter,
    ) -> Result<impl Stream<Item = Result<ResultRow, Status>> + use<>, Status> {
        let filter = filter_of(filter).map_err(to_status)?;
        self.cluster.fresh_state().await?;
        let admin = Arc::clone(self);
        let filter = Arc::new(filter);
        let begin = Some((None, BTreeSet::new()));
        let pages = stream::try_unfold(begin, move |at: Option<(_, BTreeSet<NodeId>)>| {
            let admin = Arc::clone(&admin);
            let filter = Arc::clone(&filter);
            async move {
                let Some((after, mut silent)) = at else {
                    return Ok(None);
                };
                let results = &admin.finder;
                let found = results.cache.find(&filter, after).await;
                let records = found.page.found.into_values().map(|found| found.record);
                let records = records.filter(|record| !results.is_removed(record));
                let mut rows: Vec<_> = records.map(|record| Ok(row(record))).collect();
                let silent_now = found.silent.into_iter();
                rows.extend(silent_now.filter(|node| silent.insert(*node)).map(|node| {
                    Ok(ResultRow {
                        silent: admin.name_of(node),
                        ..ResultRow::default()
                    })
                }));
                let next = found.page.next.map(|next| (Some(next), silent));
                Ok::<_, Status>(Some((stream::iter(rows), next)))
            }
        });
        Ok(pages.try_flatten())
    }

    /// Removes the results that match a filter and were written before now.
    pub(crate) async fn purge_results(&self, filter: ResultFilter) -> Result<String, Status> {
        let results = filter_of(filter).map_err(to_status)?;
        self.cluster.fresh_state().await?;
        let purge = Command::PurgeResultsAt {
            results,
            at: self.cluster.now(),
        };
        self.cluster.propose(purge).await?;
        Ok("the results are removed: clients run these actions again".into())
    }

    /// Explains whether clients that request the result of an action get a hit or a miss, and why.
    /// `fallback` is the instance's fallback, if the caller may see that.
    pub(crate) async fn explain_result(
        &self,
        request: ExplainResultRequest,
        fallback: Option<&str>,
    ) -> Result<ExplainResultResponse, Status> {
        let state = self.cluster.fresh_state().await?;
        let access = Access::read(&state.access.text);
        let access = access.map_err(|error| Status::failed_precondition(error.to_string()))?;
        let ExplainResultRequest { instance, action } = request;
        let action = BlobHash::parse(&action);
        let action = action.map_err(|error| Status::invalid_argument(error.to_string()))?;
        // The request does not name the client's digest function, so try the instance's default
        // first.
        let space = access.keyspace(&instance);
        let (mut events, mut found) = self
            .look_up(&instance, fallback, action.within(space))
            .await;
        for function in DigestFunction::ALL {
            let is_unknown = events.is_empty() && matches!(found, Ok(Finding::Absent));
            if is_unknown && function != space.function {
                let action = action.within(space.hashed_by(function));
                (events, found) = self.look_up(&instance, fallback, action).await;
            }
        }
        let is_found = matches!(found, Ok(Finding::Complete { .. }));
        let (why, record) = match found {
            Ok(Finding::Complete { record, .. }) => {
                let why = "a hit: all blobs that it refers to are present";
                (why.into(), Some(record))
            }
            Ok(Finding::Removed { record }) => {
                let why = "a miss: an operator has removed it (weir ac rm, weir ac purge, weir blob purge)";
                (why.into(), Some(record))
            }
            Ok(Finding::Incomplete { record, blob }) => {
                let why = format!("a miss: no node has blob {blob}, which it refers to");
                (why, Some(record))
            }
            Ok(Finding::Absent) => {
                let why = match events.last().map(|event| event.refused.is_some()) {
                    None => "a miss: no node has a result of this action, or a record of one",
                    Some(false) => {
                        "a miss: it was evicted to free space for more recently used data"
                    }
                    Some(true) => {
                        "a miss: the client that ran the action has no permission to store results"
                    }
                };
                (why.into(), None)
            }
            Err(error) => (
                format!("a miss, while too few nodes respond: {error}"),
                None,
            ),
        };
        Ok(ExplainResultResponse {
            result: record.map(row),
            found: is_found,
            why,
            events: event_messages(events),
        })
    }

    /// Looks up the result of an action on all nodes, with the events that they remember.
    async fn look_up(
        &self,
        instance: &str,
        fallback: Option<&str>,
        action: BlobHash,
    ) -> (Vec<ResultEvent>, Result<Finding, Error>) {
        let results = &self.finder;
        let mut events = Vec::new();
        for instance in fallback.into_iter().chain([instance]) {
            events.extend(results.cache.events(ActionKey::of(instance, action)).await);
        }
        events.sort_by_key(|event| event.at);
        let find = |instance| {
            results
                .find(instance, action)
                .map_ok(|finding| (finding, ()))
        };
        let found = find_with_fallback(instance, fallback, find).await;
        (events, found.map(|(finding, ())| finding))
    }

    pub(crate) fn name_of(&self, node: NodeId) -> String {
        let state = self.cluster.consensus.state().borrow().clone();
        let member = state.members.get(&node);
        member.map_or_else(|| node.to_string(), |member| member.name.clone())
    }
}

fn row(record: ActionRecord) -> ResultRow {
    let action = written(&record).map(|written| written.action.to_string());
    ResultRow {
        action: action.unwrap_or_default(),
        instance: record.instance,
        written_at: record.written_at,
        written_by: displayed(&record.written_by).into(),
        tool: record.tool,
        silent: String::new(),
        value_bytes: record.value.map(|value| value.size),
    }
}
