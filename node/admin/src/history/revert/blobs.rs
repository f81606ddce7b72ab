//! Checks that a value is complete before a revert restores or pins it.

use std::sync::Arc;

use tonic::Status;
use weir_cache::sources::BlobSource;
use weir_core::{Digest, Error};
use weir_metadata::Ref;
use weir_replication::retention::RulesSource;

use super::step::Step;
use crate::{
    history::HistoryService,
    refs::damage::{Checker, unreadable},
    to_status,
};

pub(super) struct BlobCheck<'a> {
    job: &'a HistoryService,
    checker: Checker<'a>,
    rules: RulesSource,
    /// `false` if the revert is only planned, in which case no blobs are marked or copied.
    is_confirmed: bool,
}

impl<'a> BlobCheck<'a> {
    pub(super) fn new(job: &'a HistoryService, is_confirmed: bool) -> Self {
        Self {
            job,
            checker: job.refs.checker(),
            rules: RulesSource::new(job.cluster.consensus.state()),
            is_confirmed,
        }
    }

    /// Returns the reason why the step cannot restore its value or pins, if there is one. Otherwise
    /// the blobs are now marked for retention, if a pin or a rule requires that. Fails if an outage
    /// prevents the check.
    pub(super) async fn obstacle(&self, step: &Step) -> Result<Option<String>, Status> {
        let is_pinned = !step.restored_pins.is_empty();
        let now = self.job.cluster.now();
        let lost = match (&step.previous, &step.current) {
            (Some(previous), _) => {
                if !is_pinned && previous.value.expire_at.is_some_and(|end| end <= now) {
                    return Ok(Some("the previous value has expired".into()));
                }
                let age = now.saturating_sub(previous.value.pushed_at);
                let is_retained = is_pinned || self.rules.rules().is_for(&step.key, age);
                self.lost_blob(previous, is_retained).await?
            }
            (None, Some(current)) if is_pinned && self.is_confirmed => {
                self.checker.keep(current).await?
            }
            (None, Some(current)) if is_pinned => self.lost_blob(current, true).await?,
            (None, _) => None,
        };
        Ok(lost.map(|blob| format!("the previous value has lost its blob {blob}")))
    }

    /// Looks for the blobs of a value on the nodes, and then in the archive.
    ///
    /// Archived blobs are copied back. Relying on the bucket would race with its garbage collection,
    /// which has seen no ref to them since the value was replaced.
    async fn lost_blob(&self, value: &Ref, is_retained: bool) -> Result<Option<Digest>, Status> {
        let on_nodes = self.lost_on_nodes(value, is_retained).await;
        if matches!(on_nodes, Ok(None)) || !self.job.state().is_archived(value) {
            return on_nodes;
        }
        let archive = &self.job.refs.archive;
        let Some(mut closure) = archive.closure(value).await.map_err(unreadable)? else {
            return Ok(value.value.manifest);
        };
        let absent = self.checker.archive().await?.absent(&closure, false).await;
        let lost = self.first_lost(absent.map_err(unreadable)?, false).await?;
        if lost.is_some() || !self.is_confirmed {
            return Ok(lost);
        }
        let source: Arc<dyn BlobSource> = archive.reader.clone();
        source.sort(&mut closure).await;
        let copied = self.job.transfers.copy(&source, &closure).await;
        copied.map_err(|error| {
            Status::unavailable(format!("cannot copy it from the archive: {error}"))
        })?;
        self.first_lost(closure, is_retained).await
    }

    async fn lost_on_nodes(
        &self,
        value: &Ref,
        is_retained: bool,
    ) -> Result<Option<Digest>, Status> {
        if value.value.index_only {
            return Ok(None);
        }
        match self.job.refs.retention.closure(value).await {
            Err(Error::NotFound(manifest)) => Ok(Some(manifest)),
            closure => {
                self.first_lost(closure.map_err(to_status)?, is_retained)
                    .await
            }
        }
    }

    async fn first_lost(
        &self,
        mut blobs: Vec<Digest>,
        marks: bool,
    ) -> Result<Option<Digest>, Status> {
        let retention = &self.job.refs.retention;
        let state = self.job.state();
        blobs.retain(|blob| !blob.is_empty_blob());
        // Check the purges explicitly, because a lagging node may still have a purged blob.
        if let Some(purged) = blobs
            .iter()
            .find(|digest| state.blob_purges.contains(&digest.hash))
        {
            return Ok(Some(*purged));
        }
        if marks && self.is_confirmed {
            return retention
                .mark(&blobs, state.retention.next_pass())
                .await
                .map_err(to_status);
        }
        let presence = retention.presence(blobs.iter().copied().collect()).await;
        match blobs.iter().find(|blob| !presence.idle.contains_key(blob)) {
            Some(blob) if presence.lost.is_empty() => Err(Status::unavailable(format!(
                "its blob {blob} may be on a node that does not respond"
            ))),
            _ => Ok(presence.lost.first().copied()),
        }
    }
}
