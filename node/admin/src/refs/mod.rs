//! Refs for operators: select, list and remove those that match a filter.

pub(crate) mod damage;
pub(crate) mod filter;
pub mod keys;
mod over_limit;
pub(crate) mod pins;
pub(crate) mod read_blobs;
pub(crate) mod replaced;
pub(crate) mod restore;
mod selection;
pub(crate) mod sweeps;
pub(crate) mod unpushed;
pub(crate) mod upgrade;
pub(crate) mod verify;

use std::{collections::HashMap, pin::pin, sync::Arc};

use futures::{Stream, StreamExt, TryStreamExt, stream};
use tokio::sync::Semaphore;
use tonic::Status;
use weir_archive::Archive;
use weir_auth::access::Permission;
use weir_cache::{
    refs::{RefFinder, aliases::stored},
    removals::RemovalLog,
};
use weir_core::NodeId;
use weir_listener::listen::caller::Connection;
use weir_metadata::{
    Command, Ref, RefKey, consensus::Consensus, history::visible_reason, leader_loop::LeaderJob,
    refs::artifact_name::ArtifactName,
};
use weir_monitor::{Monitor, hidden_pins::access_rules};
use weir_proto::cluster::{RefFilter, RefRow, RemovedRef};
use weir_replication::retention::{RetentionAdmin, RulesSource};

use self::filter::Filter;
use crate::{
    cluster_handle::ClusterHandle, guard::Consent, privacy::hide_pin_details, refs::pins::Actor,
    to_status,
};

pub(crate) use self::selection::{Selected, Selection};
pub(crate) use weir_metadata::refs::rows::row;

/// Number of refs that are read per page.
pub(crate) const PAGE_REFS: usize = 2_000;

/// Number of refs in one Raft proposal. With the longest keys, a proposal takes 2 MiB.
pub(crate) const REF_BATCH_SIZE: usize = 128;

/// Admin operations on refs and their pins.
pub(crate) struct Refs {
    pub(crate) cluster: ClusterHandle,
    pub(crate) archive: Arc<Archive>,
    pub(crate) removal_log: RemovalLog,
    pub(crate) retention: RetentionAdmin,
    pub(crate) client_permits: Semaphore,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) finder: Option<RefFinder>,
}

impl LeaderJob for Refs {
    fn node(&self) -> (NodeId, &dyn Consensus) {
        (self.cluster.me, &*self.cluster.consensus)
    }
}

impl Refs {
    /// Removes the refs that match a filter, recording the given reason, and streams them in key
    /// order. Refs that are pinned, or pushed again in the meantime, are left unchanged.
    ///
    /// The work is lazy: nothing happens before the stream is polled, or after it is dropped.
    pub(crate) async fn remove(
        self: &Arc<Self>,
        mut filter: RefFilter,
        why: String,
        consent: Consent,
    ) -> Result<impl Stream<Item = Result<RefRow, Status>> + Send + use<>, Status> {
        filter.stale = false;
        let judged = filter.judged;
        let names_refs =
            !filter.keys.is_empty() || !(filter.uri.is_empty() || filter.uri.contains('*'));
        let selection = self.selection(filter, Actor::Operator).await?;
        let job = Arc::clone(self);
        let checked = async move {
            job.check_selection(&selection, None).await?;
            if !names_refs && consent != Consent::Confirmed {
                consent.require(job.retained_among(&selection).await?.as_slice())?;
            }
            Ok::<_, Status>(job.pages(&selection, judged))
        };
        let job = Arc::clone(self);
        let pages = stream::once(checked).try_flatten();
        let pages = pages.and_then(move |mut page| {
            let job = Arc::clone(&job);
            let why = why.clone();
            async move {
                job.remove_unpinned(&mut page, &why).await?;
                Ok(stream::iter(page.into_iter().map(Selected::into_row)))
            }
        });
        Ok(pages.try_flatten())
    }

    /// Describes the first selected ref that a retention rule keeps, and that no pin protects.
    async fn retained_among(
        self: &Arc<Self>,
        selection: &Arc<Selection>,
    ) -> Result<Option<String>, Status> {
        let mut pages = pin!(self.pages(selection, true));
        while let Some(page) = pages.try_next().await? {
            let now = self.cluster.now();
            let mut removable = page
                .iter()
                .filter(|selected| !selected.found.is_pinned_at(now));
            if let Some(rule) = removable.find_map(|selected| selected.kept_by.first()) {
                return Ok(Some(format!(
                    "refs that the retention rule {rule:?} keeps are removed"
                )));
            }
        }
        Ok(None)
    }

    /// Streams the refs that match a filter, as far as the viewer may see them.
    pub(crate) async fn list(
        self: &Arc<Self>,
        filter: RefFilter,
        viewer: Connection,
    ) -> Result<impl Stream<Item = Result<RefRow, Status>> + Send + use<>, Status> {
        let judged = filter.judged;
        let operator = viewer.check_operator(Permission::Pull);
        if !filter.pin.is_empty() {
            // This condition would reveal the notes of pins.
            operator.clone()?;
        }
        self.wait_for_refs(&filter).await?;
        let filter = Filter::for_viewer(filter, self.cluster.now(), &viewer)?;
        let selection = Selection::new(&self.cluster.consensus, filter, Actor::Observer(viewer));
        let pages = self.pages(&selection, judged);
        let rows = pages.map_ok(|page| stream::iter(page).map(Selected::into_row));
        Ok(rows.try_flatten().map_ok(move |mut row| {
            if operator.is_err() {
                row.pins.iter_mut().for_each(hide_pin_details);
                row.pin.iter_mut().for_each(|pin| pin.note.clear());
            }
            row
        }))
    }

    /// Prepares a selection.
    pub(crate) async fn selection(
        &self,
        filter: RefFilter,
        actor: Actor,
    ) -> Result<Arc<Selection>, Status> {
        self.wait_for_refs(&filter).await?;
        let filter = Filter::new(filter, self.cluster.now())?;
        Ok(Selection::new(&self.cluster.consensus, filter, actor))
    }

    /// Prepares a selection of refs to pin or to verify. See [`Filter::for_releases`].
    pub(crate) async fn release_selection(
        &self,
        filter: RefFilter,
        actor: Actor,
    ) -> Result<Arc<Selection>, Status> {
        self.wait_for_refs(&filter).await?;
        let access = access_rules(&self.cluster.consensus.state().borrow())?;
        let filter = Filter::new(filter, self.cluster.now())?.for_releases(access);
        Ok(Selection::new(&self.cluster.consensus, filter, actor))
    }

    /// Waits until this node's refs are current, unless the filter accepts stale ones.
    async fn wait_for_refs(&self, filter: &RefFilter) -> Result<(), Status> {
        let opened = self.cluster.consensus.opened().await;
        opened.map_err(to_status)?;
        if !filter.stale {
            self.cluster.fresh_state().await?;
        }
        Ok(())
    }

    /// Streams the selected refs page by page, in key order. If `judged` is set, also fills in
    /// [`Selected::kept_by`].
    pub(crate) fn pages(
        self: &Arc<Self>,
        selection: &Arc<Selection>,
        judged: bool,
    ) -> impl Stream<Item = Result<Vec<Selected>, Status>> + Send + use<> {
        let job = Arc::clone(self);
        let selection = Arc::clone(selection);
        stream::try_unfold(None, move |after: Option<RefKey>| {
            let job = Arc::clone(&job);
            let selection = Arc::clone(&selection);
            async move {
                let _permit = job.client_permit(&selection.actor).await;
                let consensus = &job.cluster.consensus;
                let page = consensus.applied_refs(after.as_ref(), PAGE_REFS).await;
                let mut page = page.map_err(to_status)?;
                let mut selected = Vec::new();
                for (key, found) in &page {
                    selected.extend(selection.select(key, found).map_err(to_status)?);
                }
                let only_failures = selection.filter.only_failures;
                if only_failures || judged {
                    job.inspect_selected(&mut selected).await;
                    selected.retain(|one| !only_failures || one.found.is_failure());
                }
                if selection.filter.with_sources {
                    selected = job.with_sources(selected).await?;
                }
                if judged && !selected.is_empty() {
                    let mut kept_by = job.kept_by(&page).await?;
                    for one in &mut selected {
                        one.kept_by = kept_by.remove(&one.key).unwrap_or_default();
                    }
                }
                Ok(page.pop().map(|(last, _)| (selected, Some(last))))
            }
        })
    }

    /// Returns the refs that contain sources. Fails if that cannot be determined for one of them.
    async fn with_sources(&self, page: Vec<Selected>) -> Result<Vec<Selected>, Status> {
        let reads = stream::iter(page).map(|mut one| async move {
            let parts = self.archive.source_parts(&one.key, &one.found).await;
            let parts = parts.map_err(|error| Status::unavailable(error.to_string()))?;
            one.source_parts = parts.iter().map(|part| part.name().into()).collect();
            Ok::<_, Status>((!parts.is_empty()).then_some(one))
        });
        let read: Vec<_> = reads
            .buffered(upgrade::MAX_CONCURRENT_READS)
            .try_collect()
            .await?;
        Ok(read.into_iter().flatten().collect())
    }

    /// Completes the flags of the refs that an earlier cluster version wrote.
    async fn inspect_selected(&self, page: &mut [Selected]) {
        self.inspect(
            page.iter_mut()
                .map(|one| (&one.key, &mut one.found))
                .collect(),
        )
        .await;
    }

    /// Validates a selection before anything is changed. Each abbreviated key must be unambiguous,
    /// and at most `limit` refs may be selected.
    pub(crate) async fn check_selection(
        self: &Arc<Self>,
        selection: &Arc<Selection>,
        limit: Option<usize>,
    ) -> Result<(), Status> {
        let keys = &selection.filter.keys;
        if !keys.has_abbreviations() && limit.is_none() {
            return Ok(());
        }
        let mut count = 0;
        let mut full_keys = HashMap::new();
        let mut pages = pin!(self.pages(selection, false));
        while let Some(page) = pages.try_next().await? {
            count += page.len();
            if let Some(limit) = limit.filter(|limit| count > *limit) {
                return Err(Status::resource_exhausted(format!(
                    "nothing was changed: a client may pin at most {limit} refs with one command"
                )));
            }
            for name in page.iter().filter_map(|one| ArtifactName::of(&one.key)) {
                for entry in keys.matching(name) {
                    let first = full_keys.entry(entry).or_insert(name.key.to_owned());
                    if *first != name.key {
                        return Err(Status::invalid_argument(format!(
                            "nothing was changed: the key {entry} is ambiguous, it abbreviates \
                             {first} and {}; use bst show --format '%{{full-key}}'",
                            name.key
                        )));
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns the removed refs that do not exist now, as far as the viewer may see them. Only the
    /// filter's conditions on names apply.
    pub(crate) async fn removed_refs(
        &self,
        filter: RefFilter,
        viewer: Connection,
    ) -> Result<Vec<RemovedRef>, Status> {
        let filter = Filter::for_viewer(filter, self.cluster.now(), &viewer)?;
        self.removed_where(move |key| filter.matches_key(key), viewer)
            .await
    }

    /// Like [`Self::removed_refs`], for the keys that `fits` accepts.
    pub(crate) async fn removed_where(
        &self,
        fits: impl Fn(&RefKey) -> bool + Send + Sync + 'static,
        viewer: Connection,
    ) -> Result<Vec<RemovedRef>, Status> {
        let consensus = &*self.cluster.consensus;
        let is_admin = viewer.check_operator(Permission::Admin).is_ok();
        let _permit = self.client_permit(&Actor::Observer(viewer.clone())).await;
        let fits = move |key: &RefKey| fits(key) && viewer.may_list(key);
        let removals = self.removal_log.find(consensus, fits).await;
        let mut removed = Vec::new();
        for (key, mut removals) in removals.map_err(to_status)? {
            let is_absent = stored(consensus, &key).map_err(to_status)?.is_empty();
            removed.extend(removals.pop().filter(|_| is_absent).map(|last| RemovedRef {
                instance: key.instance,
                uri: key.uri,
                at: last.at,
                why: visible_reason(&last.why, is_admin).into(),
            }));
        }
        Ok(removed)
    }

    /// Removes the refs that have no active pin. Afterwards, the refs in `page` that have pins are
    /// those that were not removed.
    async fn remove_unpinned(&self, page: &mut [Selected], why: &str) -> Result<(), Status> {
        for chunk in page.chunks_mut(REF_BATCH_SIZE) {
            let now = self.cluster.now();
            let mut refs = Vec::new();
            for Selected { key, found, .. } in chunk {
                found.retain_pins(|_, pin| pin.holds_at(now));
                if !found.is_pinned_at(now) {
                    *found = found.without_pins();
                    refs.push((key.clone(), found.revision));
                }
            }
            if !refs.is_empty() {
                self.cluster.consensus.compacted().await;
                self.cluster
                    .propose(Command::removal(refs, why, Some(now)))
                    .await?;
            }
        }
        Ok(())
    }

    /// Returns the names of the retention rules that retain each ref of a page.
    pub(crate) async fn kept_by(
        &self,
        page: &[(RefKey, Ref)],
    ) -> Result<HashMap<RefKey, Vec<String>>, Status> {
        let consensus = &*self.cluster.consensus;
        let rules = RulesSource::new(consensus.state()).rules();
        let judged = self
            .retention
            .evaluate(consensus, &rules, page, self.cluster.now());
        let judged = judged.await.map_err(to_status)?;
        let names = judged.into_iter().map(|kept| {
            let names = kept.by.iter().map(|index| rules.name(index).to_owned());
            names.collect()
        });
        let keys = page.iter().map(|(key, _)| key.clone());
        Ok(keys.zip(names).collect())
    }
}
