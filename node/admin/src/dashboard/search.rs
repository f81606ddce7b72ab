//! Search for operators: finds the refs, the blob and the action result that match a text.
//!
//! Refs are read from this node's applied state, so that a search works without a majority.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use tonic::Status;
use weir_cache::result_finder::ResultFinder;
use weir_core::{BlobHash, Digest, DigestFunction, Error, blob::CopyStatus};
use weir_listener::listen::caller::Connection;
use weir_metadata::{Ref, RefKey, refs::artifact_name::normal_element, releases::ReleaseReader};
use weir_proto::cluster::{ExplainResultRequest, ExplainResultResponse, RefRow, RemovedRef};
use weir_replication::retention::{ChunkStatus, RetentionAdmin};

use crate::{
    cluster_handle::ClusterHandle,
    refs::{self, Refs},
    results::Results,
    to_status,
};

/// Maximum number of refs on one page of search results.
const MAX_REFS: usize = 50;

/// Number of the newest releases that are shown for each ref.
const SHOWN_RELEASES: usize = 100;
const SCAN_TIMEOUT: Duration = Duration::from_secs(15);

/// The query parameters of a search.
#[derive(Default, serde::Deserialize)]
#[serde(default)]
pub(crate) struct Search {
    /// The search text: part of a ref's name or of a pin's name or note, an identity, or the hash
    /// of a blob or an action.
    #[serde(rename = "q")]
    pub(crate) text: String,
    /// Instance in which to look up the hash of a blob or an action.
    pub(crate) instance: String,
    /// `true` to find only pinned refs.
    pub(crate) pinned: bool,
    /// Number of matching refs to skip, because earlier pages have shown them.
    pub(crate) skip: usize,
}

/// The results of a [`Search`].
#[derive(Default)]
pub(crate) struct Findings {
    pub(crate) refs: Vec<RefRow>,
    /// Value of `skip` for the next page, if there is one.
    pub(crate) next: Option<usize>,
    /// `true` if more refs may match than the pages show.
    pub(crate) is_partial: bool,
    pub(crate) removed: Vec<RemovedRef>,
    /// The blob that was found, with the name and copy status of each node that holds it or should.
    pub(crate) blob: Option<(Digest, Vec<(String, CopyStatus)>)>,
    /// Status of the blob's chunks, if it is stored as chunks. The copies in `blob` are then those
    /// of its chunk list.
    pub(crate) chunks: Option<ChunkStatus>,
    pub(crate) action: Option<ExplainResultResponse>,
    /// Errors from the parts of the search that failed.
    pub(crate) failures: Vec<Status>,
}

/// Runs the dashboard's searches.
pub(crate) struct Searcher {
    pub(crate) cluster: ClusterHandle,
    pub(crate) finder: ResultFinder,
    pub(crate) refs: Arc<Refs>,
    pub(crate) results: Arc<Results>,
    pub(crate) retention: RetentionAdmin,
}

impl Search {
    /// Returns the hash if the search text has the form `HASH` or `HASH/SIZE`.
    pub(crate) fn hash(&self) -> Option<BlobHash> {
        BlobHash::parse(self.text.trim().split('/').next()?).ok()
    }

    fn names(&self) -> impl Fn(&RefKey) -> bool + use<> {
        let text = self.text.trim().to_owned();
        let is_element = text.ends_with(".bst") || !text.contains(':');
        let element = is_element.then(|| normal_element(&text));
        move |key| {
            element
                .iter()
                .chain([&text])
                .any(|text| key.uri.contains(text))
        }
    }
}

impl Searcher {
    /// Runs a search, limited to what this operator may see. It does not count as a use of any ref
    /// or blob.
    pub(crate) async fn search(&self, search: &Search, operator: &Connection) -> Findings {
        let mut found = Findings::default();
        let mut outcomes = vec![self.find_refs(search, operator, &mut found).await];
        if let Some(hash) = search.hash().filter(|_| operator.may_see(&search.instance)) {
            let blob = self.find_blob(hash, &search.instance, operator).await;
            outcomes.push(blob.map(|blob| found.blob = blob).map_err(to_status));
            if let Some((blob, _)) = found.blob {
                let chunks = self.retention.chunk_status(blob).await;
                outcomes.push(
                    chunks
                        .map(|status| found.chunks = status)
                        .map_err(to_status),
                );
            }
            let instance = search.instance.clone();
            let action = hash.to_string();
            let fallback = operator.visible_fallback(&instance);
            let explained = self
                .results
                .explain_result(
                    ExplainResultRequest { instance, action },
                    fallback.as_deref(),
                )
                .await;
            let is_known = |response: &ExplainResultResponse| {
                response.result.is_some() || !response.events.is_empty()
            };
            outcomes.push(explained.map(|action| found.action = Some(action).filter(is_known)));
        }
        found.failures = outcomes.into_iter().filter_map(Result::err).collect();
        found
    }

    async fn find_refs(
        &self,
        search: &Search,
        operator: &Connection,
        found: &mut Findings,
    ) -> Result<(), Status> {
        let names = search.names();
        let hash = search.hash();
        let begun = Instant::now();
        let now = self.cluster.now();
        let text = search.text.trim();
        let consensus = &*self.cluster.consensus;
        let sought = text.to_owned();
        let pins = ReleaseReader::matching(consensus, move |id, pin| {
            id.name.contains(&sought) || pin.note.contains(&sought)
        });
        let all_pins = ReleaseReader::new(consensus);
        let fits = |(key, row): &&(RefKey, Ref)| {
            (names(key)
                || row.value.pusher() == text
                || hash.is_some_and(|blob| blob.hash == row.value.digest.hash)
                || pins.has_any(key, row).unwrap_or(false))
                && (row.is_pinned_at(now) || !search.pinned)
                && operator.may_see(&key.instance)
        };
        let mut after = None;
        let mut to_skip = search.skip;
        while !found.is_partial && found.next.is_none() {
            let page = self
                .cluster
                .consensus
                .applied_refs(after.as_ref(), refs::PAGE_REFS);
            let mut page = page.await.map_err(to_status)?;
            let mut fitting: Vec<_> = page.iter().filter(fits).cloned().collect();
            to_skip -= fitting.drain(..to_skip.min(fitting.len())).count();
            fitting.truncate(MAX_REFS + 1);
            for (key, row) in &mut fitting {
                all_pins
                    .expand_newest(key, row, SHOWN_RELEASES)
                    .map_err(to_status)?;
            }
            if !fitting.is_empty() {
                let mut kept_by = self.refs.kept_by(&page).await?;
                found
                    .refs
                    .extend(fitting.into_iter().map(|(key, row)| RefRow {
                        kept_by: kept_by.remove(&key).unwrap_or_default(),
                        ..refs::row(key, row)
                    }));
            }
            let Some((last, _)) = page.pop() else { break };
            after = Some(last);
            found.next = (found.refs.len() > MAX_REFS).then(|| search.skip + MAX_REFS);
            found.is_partial = begun.elapsed() > SCAN_TIMEOUT;
        }
        found.refs.truncate(MAX_REFS);
        if !search.pinned && search.skip == 0 {
            found.removed = self
                .refs
                .removed_where(search.names(), operator.clone())
                .await?;
            found.is_partial |= found.removed.len() > MAX_REFS;
            found.removed.truncate(MAX_REFS);
        }
        Ok(())
    }

    async fn find_blob(
        &self,
        hash: BlobHash,
        instance: &str,
        operator: &Connection,
    ) -> Result<Option<(Digest, Vec<(String, CopyStatus)>)>, Error> {
        let caller = operator.caller(instance);
        let space = caller
            .map_err(|error| Error::Invalid(error.to_string()))?
            .keyspace();
        for function in DigestFunction::ALL {
            let hash = hash.within(space.hashed_by(function));
            if let Some(size) = self.finder.store.size_of(hash).await? {
                let blob = hash.with_size(size);
                let holdings = self.retention.locate(blob).await.into_iter();
                let mut named: Vec<_> = holdings
                    .map(|status| (self.results.name_of(status.node), status))
                    .collect();
                named.sort_by(|(one, _), (other, _)| one.cmp(other));
                return Ok(Some((blob, named)));
            }
        }
        Ok(None)
    }
}
