//! The long operations on the archive: sync, verify and remove. Each ends when its caller
//! disconnects.

use std::{mem, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tonic::Status;
use weir_archive::verify::{Finding, Repairs};
use weir_cache::sources::BlobSource;
use weir_core::types::printable::printable;
use weir_metadata::{
    ClusterState, Command, Ref, RefKey,
    archive::{ArchiveProgress, ArchiveStep, NO_ARCHIVE},
};
use weir_monitor::status::{count_phrase, count_text};
use weir_proto::cluster::{
    ArchiveUpdate, DamagedObject, IncompleteRef, VerifyArchiveRequest, VerifyArchiveResponse,
};

use super::failure;
use crate::{
    progress::{Updates, with_progress},
    sources::Sources,
    to_status,
};

/// Maximum number of findings in one message. With keys of the maximum length, that is 2 MiB.
const MAX_FINDINGS: usize = 128;

const HEALING_TIMEOUT: Duration = Duration::from_secs(10);

fn update(message: String) -> ArchiveUpdate {
    ArchiveUpdate {
        message,
        refs_left: 0,
    }
}

fn progress_of(state: &ClusterState) -> Result<&ArchiveProgress, Status> {
    let progress = state.archive.as_ref().map(|archive| &archive.progress);
    progress.ok_or_else(|| Status::failed_precondition(NO_ARCHIVE))
}

/// Returns a message with the totals so far, and moves the findings that were not sent yet into it.
fn take_findings(found: &Mutex<VerifyArchiveResponse>) -> VerifyArchiveResponse {
    let mut found = found.lock();
    VerifyArchiveResponse {
        damaged: mem::take(&mut found.damaged),
        incomplete: mem::take(&mut found.incomplete),
        ..*found
    }
}

/// Adds a finding to a message. Returns `true` if the message is now full.
fn add_finding(found: &mut VerifyArchiveResponse, finding: Finding) -> bool {
    match finding {
        Finding::Pack { of, bytes } => {
            (found.packs, found.total_packs) = (found.packs + 1, of);
            found.bytes += bytes;
        }
        Finding::Refs(count) => found.refs += count,
        Finding::Damaged { name, problem } => found.damaged.push(DamagedObject { name, problem }),
        Finding::Incomplete { key, missing_blobs } => found.incomplete.push(IncompleteRef {
            instance: key.instance,
            uri: key.uri,
            missing_blobs,
        }),
    }
    found.damaged.len() + found.incomplete.len() >= MAX_FINDINGS
}

impl Sources {
    pub(crate) fn sync_archive(self: &Arc<Self>) -> Updates<ArchiveUpdate> {
        let admin = Arc::clone(self);
        let state = self.cluster.consensus.state();
        let progress = move || {
            let waiting = progress_of(&state.borrow()).map_or(0, |progress| progress.waiting_refs);
            ArchiveUpdate {
                message: format!("{} waiting", count_phrase(waiting, "ref is", "refs are")),
                refs_left: waiting,
            }
        };
        with_progress(progress, |_| async move {
            let purge = admin.cluster.fresh_state().await?.blob_purges.latest();
            let done = admin.full_round().await?;
            let problem = match (done.waiting_refs, done.damaged_refs) {
                (0, 0) if done.erased_purge < purge => {
                    let reason = done.remains_of(purge).unwrap_or("see `weir blob purges`");
                    format!("purged blobs are not yet erased from the bucket: {reason}")
                }
                (0, 0) => {
                    admin.wait_until_healed().await;
                    let refs = done.archived_refs;
                    let packs = done.packs;
                    let garbage = done
                        .undeleted
                        .map(|reason| format!("; garbage stays: {reason}"));
                    let garbage = garbage.unwrap_or_default();
                    return Ok(update(format!(
                        "{} archived in {}{garbage}",
                        count_phrase(refs, "ref is", "refs are"),
                        count_text(packs, "pack")
                    )));
                }
                (waiting, 0) => {
                    format!(
                        "{} cannot be archived: a blob is lost, purged or unreachable; see `weir ref verify --pinned`",
                        count_text(waiting, "ref")
                    )
                }
                (_, damaged) => {
                    format!(
                        "{} damaged; run `weir archive verify`",
                        count_phrase(damaged, "archived ref is", "archived refs are")
                    )
                }
            };
            Err(Status::failed_precondition(problem))
        })
    }

    /// Waits for the leader to notice that archived refs are whole again. Until then, they are
    /// misses.
    async fn wait_until_healed(&self) {
        let mut states = self.cluster.consensus.state();
        let healed = async {
            loop {
                let state = states.borrow_and_update().clone();
                let is_archived = |key| matches!(self.cluster.applied(key), Ok(Some(found)) if state.is_archived(&found));
                if !state.retention.damaged.refs.keys().any(is_archived)
                    || states.changed().await.is_err()
                {
                    return;
                }
            }
        };
        // A ref may also have lost a blob that the archive does not cover.
        let _ = tokio::time::timeout(HEALING_TIMEOUT, healed).await;
    }

    /// Requests a full round, and waits for its end.
    async fn full_round(&self) -> Result<ArchiveProgress, Status> {
        let step = ArchiveStep::Request;
        progress_of(&*self.cluster.fresh_state().await?)?;
        self.cluster
            .propose(Command::ChangeArchive { step })
            .await?;
        let mut states = self.cluster.consensus.state();
        let requested = states
            .borrow()
            .archive
            .as_ref()
            .map(|archive| (archive.config.id, archive.requested));
        let has_ended = |state: &Arc<ClusterState>| match (&state.archive, requested) {
            (Some(now), Some((id, request))) => {
                now.config.id != id || now.progress.covered >= request
            }
            _ => true,
        };
        let state = states
            .wait_for(has_ended)
            .await
            .map(|state| Arc::clone(&state));
        let state = state.map_err(|_| Status::unavailable("the node is stopping"))?;
        let progress = progress_of(&state)?;
        match &progress.error {
            Some(error) => Err(Status::failed_precondition(error)),
            None => Ok(progress.clone()),
        }
    }

    pub(crate) fn verify_archive(
        self: &Arc<Self>,
        request: VerifyArchiveRequest,
    ) -> Updates<VerifyArchiveResponse> {
        let admin = Arc::clone(self);
        let found = Arc::<Mutex<_>>::default();
        let so_far = Arc::clone(&found);
        with_progress(
            move || take_findings(&so_far),
            |sender| async move {
                progress_of(&*admin.cluster.fresh_state().await?)?;
                let report = |finding| {
                    let is_full = add_finding(&mut found.lock(), finding);
                    let sender = &sender;
                    let message = is_full.then(|| take_findings(&found));
                    async move {
                        if let Some(message) = message {
                            sender.send(message).await;
                        }
                    }
                };
                let damaged = admin.archive.verify(!request.quick, report).await;
                let repairs = damaged.map_err(failure)?;
                if request.repair {
                    sender.send(take_findings(&found)).await;
                    admin.retire_damaged(repairs).await?;
                    admin.full_round().await?;
                    let acknowledged = admin.archive.acknowledge_rejected_backups().await;
                    acknowledged.map_err(failure)?;
                }
                Ok(take_findings(&found))
            },
        )
    }

    async fn retire_damaged(&self, repairs: Repairs) -> Result<(), Status> {
        let state = self.cluster.fresh_state().await?;
        // A pack whose table is unreadable may contain a purged blob, so it is retired while a
        // purge is pending.
        let is_purging = progress_of(&state)?.erased_purge < state.blob_purges.latest();
        let unreadable = if is_purging {
            repairs.unreadable
        } else {
            Vec::new()
        };
        for (packs, at) in [
            (repairs.damaged, self.archive.start_of_grace()),
            (unreadable, 0),
        ] {
            if !packs.is_empty() {
                let step = ArchiveStep::Retire {
                    round: None,
                    packs,
                    at,
                };
                self.cluster
                    .propose(Command::ChangeArchive { step })
                    .await?;
            }
        }
        Ok(())
    }

    pub(crate) fn remove_archive(self: &Arc<Self>, force: bool) -> Updates<ArchiveUpdate> {
        let admin = Arc::clone(self);
        let copied = Arc::new(Mutex::new(0_u64));
        let so_far = Arc::clone(&copied);
        let progress = move || {
            let refs = count_phrase(*so_far.lock(), "ref is", "refs are");
            update(format!("{refs} back on the nodes"))
        };
        with_progress(progress, |_| async move {
            let mut pass = None;
            // Marks last only until the next retention pass has ended, so copy again if one ended
            // meanwhile.
            loop {
                let state = admin.cluster.fresh_state().await?;
                progress_of(&state)?;
                let next = state.retention.next_pass();
                if force || pass.replace(next) == Some(next) {
                    break;
                }
                *copied.lock() = 0;
                let mut pages = admin.archive.pages();
                while let Some(page) = pages.next().await.map_err(to_status)? {
                    for (key, found) in page.iter().filter(|(_, value)| state.is_archived(value)) {
                        admin.copy_to_nodes(key, found, next).await?;
                        *copied.lock() += 1;
                    }
                }
            }
            let step = ArchiveStep::Remove { pass };
            admin
                .cluster
                .propose(Command::ChangeArchive { step })
                .await?;
            Ok(update(
                "the archive is turned off; the bucket was not changed".into(),
            ))
        })
    }

    /// Copies the closure of an archived ref to the nodes, and marks it for a retention pass.
    async fn copy_to_nodes(&self, key: &RefKey, found: &Ref, pass: u32) -> Result<(), Status> {
        let archive = &self.archive;
        let copy = async {
            let closure = archive.closure(found).await?;
            let mut closure = closure.ok_or_else(|| anyhow::anyhow!("its manifest is lost"))?;
            let source: Arc<dyn BlobSource> = archive.reader.clone();
            source.sort(&mut closure).await;
            self.transfers.copy(&source, &closure).await?;
            match self.retention.mark(&closure, pass).await? {
                Some(blob) => anyhow::bail!("no node has its blob {blob}"),
                None => Ok(()),
            }
        };
        copy.await.map_err(|error: anyhow::Error| {
            Status::failed_precondition(format!(
                "{} cannot be copied back to the nodes: {error:#}; the archive was not removed. \
                 Add --force to remove it anyway and lose such refs",
                printable(&key.uri)
            ))
        })
    }
}
