//! Finds out whether clients can get a ref, and keeps the record of damaged refs current.

use std::{sync::Weak, time::Duration};

use tokio::{sync::OnceCell, time::Instant};
use tonic::Status;
use weir_archive::Snapshot;
use weir_auth::access::Access;
use weir_cache::refs::visibility::{Hidden, Viewpoint, matches_checksum};
use weir_core::{Digest, background::Task, throttle::DutyCycle};
use weir_metadata::{
    Command, Ref, RefKey,
    archive::ArchiveStep,
    damage::Damage,
    leader_loop::{LeaderLoop, Turn},
};
use weir_monitor::hidden_pins::access_rules;
use weir_replication::retention::{RulesSource, report_damage};

use crate::{refs::Refs, to_status};

/// Duty cycle of the background checks of damaged refs.
const CHECK_DUTY_CYCLE: DutyCycle =
    DutyCycle::new(9.0, Duration::from_secs(60)).at_least(Duration::from_secs(2));

/// Checks refs against the nodes and the archive. It lists the bucket at most once, and only when
/// needed.
pub(crate) struct Checker<'a> {
    job: &'a Refs,
    archive: OnceCell<Snapshot<'a>>,
    access: OnceCell<Access>,
}

/// The reason why a pin could not make a ref available to clients.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(crate) enum Obstacle {
    #[error("no node has its blob {0}")]
    Lost(Digest),
    #[error("it is a miss for clients: {0}")]
    Hidden(Hidden),
    #[error("retained blobs take all the space that build_reserve allows; see `weir status`")]
    OverLimit,
}

impl Refs {
    pub(crate) fn checker(&self) -> Checker<'_> {
        Checker {
            job: self,
            archive: OnceCell::new(),
            access: OnceCell::new(),
        }
    }

    /// Reports the archived refs that have lost a blob. Garbage collection does that too, but runs
    /// only where the cluster may write to the bucket.
    async fn find_damaged_in_archive(&self) -> Result<(), Status> {
        let checker = self.checker();
        let mut pages = self.archive.pages();
        checker.archive().await?;
        while let Some(page) = pages.next().await.map_err(to_status)? {
            let state = self.cluster.consensus.state().borrow().clone();
            let mut damaged = Vec::new();
            for (key, found) in page {
                if state.relies_on_archive(&key, &found)
                    && let Ok(Some(blob)) = checker.keep(&found).await
                {
                    let revision = found.revision;
                    damaged.push((key, Damage { revision, blob }));
                }
            }
            let reported = report_damage(&*self.cluster.consensus, damaged).await;
            reported.map_err(to_status)?;
        }
        Ok(())
    }

    /// Reports the damaged refs that are complete again, removed, or no longer protected. The
    /// bucket is queried only if its packs may have changed.
    async fn find_healed(&self, packs_changed: bool) -> Result<(), Status> {
        let state = self.cluster.consensus.state().borrow().clone();
        let now = self.cluster.now();
        let rules = RulesSource::new(self.cluster.consensus.state()).rules();
        let recorded = &state.retention.damaged.refs;
        let blobs = recorded.values().map(|damage| damage.blob).collect();
        let on_nodes = self.retention.presence(blobs).await.idle;
        let checker = self.checker();
        let mut healed = Vec::new();
        let mut damaged = Vec::new();
        let mut concerns_archive = false;
        for (key, damage) in recorded {
            let found = self
                .cluster
                .applied(key)?
                .filter(|value| value.revision == damage.revision);
            let is_archived = found.as_ref().is_some_and(|value| state.is_archived(value));
            let is_protected =
                |value: &Ref| value.is_pinned_at(now) || (is_archived && rules.keep_new(key));
            let lost = match found.filter(is_protected) {
                None => None,
                Some(found)
                    if on_nodes.contains_key(&damage.blob) || (is_archived && packs_changed) =>
                {
                    checker
                        .keep_all(key, &found)
                        .await
                        .unwrap_or(Some(damage.blob))
                }
                Some(_) => continue,
            };
            match lost {
                None => healed.push(key.clone()),
                Some(blob) if blob == damage.blob => continue,
                Some(blob) => damaged.push((key.clone(), Damage { blob, ..*damage })),
            }
            concerns_archive |= is_archived && lost.is_none();
        }
        // The state limits the size of these keys, so they fit into one proposal.
        if !healed.is_empty() || !damaged.is_empty() {
            tracing::info!(
                healed = healed.len(),
                "the record of damaged refs has changed"
            );
            self.cluster
                .propose(Command::ReportDamage { damaged, healed })
                .await?;
        }
        if concerns_archive {
            let step = ArchiveStep::Request;
            self.cluster
                .propose(Command::ChangeArchive { step })
                .await?;
        }
        Ok(())
    }
}

impl<'a> Checker<'a> {
    pub(crate) async fn archive(&self) -> Result<&Snapshot<'a>, Status> {
        let snapshot = self.archive.get_or_try_init(|| self.job.archive.snapshot());
        snapshot.await.map_err(unreadable)
    }

    /// Returns the reason why a client of the ref's instance would get a miss even if the ref is
    /// complete.
    pub(crate) async fn hidden(&self, key: &RefKey, found: &Ref) -> Result<Option<Hidden>, Status> {
        let cluster = &self.job.cluster;
        let state = cluster.consensus.state().borrow().clone();
        let access = self
            .access
            .get_or_try_init(|| async { access_rules(&state) })
            .await?;
        let viewpoint = Viewpoint::of_client(&state, access, key, found, cluster.now());
        let hidden = viewpoint.check(key, found).err();
        // A pin overrides an expiry, so an expiry must not conceal a wrong checksum.
        if matches!(hidden, None | Some(Hidden::Expired)) && viewpoint.must_read_target(key, found)
        {
            let bytes = self.job.read_blob(found.value.digest).await?;
            if !matches_checksum(key, found, bytes).await? {
                return Ok(Some(Hidden::WrongChecksum));
            }
        }
        Ok(hidden)
    }

    /// Marks all blobs of a ref for retention, and checks that clients will get the ref once it is
    /// pinned.
    pub(crate) async fn prepare_pin(
        &self,
        key: &RefKey,
        found: &Ref,
    ) -> Result<Option<Obstacle>, Status> {
        if let Some(blob) = self.keep_all(key, found).await? {
            return Ok(Some(Obstacle::Lost(blob)));
        }
        let hidden = self.hidden(key, found).await?;
        Ok(hidden
            .filter(|hidden| *hidden != Hidden::Expired)
            .map(Obstacle::Hidden))
    }

    /// Marks blobs like [`Self::keep`], and also those that the ref's push did not list.
    async fn keep_all(&self, key: &RefKey, found: &Ref) -> Result<Option<Digest>, Status> {
        if let Some(lost) = self.keep(found).await? {
            return Ok(Some(lost));
        }
        let unlisted = self.job.unlisted(key, found).await.map_err(to_status)?;
        self.job.keep_unlisted(&unlisted).await.map_err(to_status)
    }

    /// Marks for retention the blobs that a ref needs on the nodes. Returns a blob that clients
    /// cannot get, if there is one. Fails if that cannot be determined now.
    pub(crate) async fn keep(&self, found: &Ref) -> Result<Option<Digest>, Status> {
        let job = self.job;
        let state = self.job.cluster.consensus.state().borrow().clone();
        let pass = state.retention.next_pass();
        if !state.is_archived(found) {
            return job.retention.keep(found, pass).await.map_err(to_status);
        }
        let absent = match self.absent_from_archive(found).await {
            Ok(Some(absent)) => absent,
            Ok(None) => return Ok(found.value.manifest),
            // An outage of the bucket does not matter if the nodes have everything.
            Err(outage) => {
                let unarchived = Ref {
                    archive: None,
                    ..found.clone()
                };
                let lost_blob = job.retention.keep(&unarchived, pass).await;
                return lost_blob.ok().filter(Option::is_none).ok_or(outage);
            }
        };
        if absent.is_empty() {
            return Ok(None);
        }
        // The archive's next garbage collection rewrites these blobs before their marks expire.
        let step = ArchiveStep::Request;
        let lost = job.retention.mark(&absent, pass).await.map_err(to_status)?;
        let can_collect = state
            .archive
            .iter()
            .all(|archive| archive.progress.error.is_none());
        if lost.is_none() && can_collect {
            self.job
                .cluster
                .propose(Command::ChangeArchive { step })
                .await?;
        }
        Ok(lost)
    }

    /// Returns the blobs of a ref that are missing from the archive, or `None` if its manifest is
    /// lost.
    pub(crate) async fn absent_from_archive(
        &self,
        found: &Ref,
    ) -> Result<Option<Vec<Digest>>, Status> {
        let archive = self.archive().await?;
        let closure = self.job.archive.closure(found).await;
        let Some(closure) = closure.map_err(unreadable)? else {
            return Ok(None);
        };
        archive
            .absent(&closure, false)
            .await
            .map(Some)
            .map_err(unreadable)
    }
}

pub(crate) fn unreadable(error: anyhow::Error) -> Status {
    Status::unavailable(format!("the archive cannot be checked: {error:#}"))
}

/// Checks the damaged refs while this node is the leader. Ends when the admin listener is dropped.
pub(crate) async fn watch_in_background(weak: Weak<Refs>, task: Task) {
    let mut turns = LeaderLoop::new(weak, CHECK_DUTY_CYCLE.pause(Duration::ZERO));
    let mut seen = None;
    let mut searched = None;
    while let Some(Turn { job, state, .. }) = turns.next().await {
        let begun = Instant::now();
        let archive = state.archive.as_ref();
        let failed = archive.filter(|archive| archive.progress.error.is_some());
        if let Some(request) = failed.map(|archive| archive.progress.covered)
            && searched.replace(request) != Some(request)
            && let Err(status) = task.run(job.find_damaged_in_archive()).await
        {
            tracing::debug!(%status, "cannot check the archived refs");
        }
        if !state.retention.damaged.refs.is_empty() {
            let round = archive.map(|archive| (archive.round, archive.progress.covered));
            match task.run(job.find_healed(round != seen)).await {
                Ok(()) => seen = round,
                Err(status) => {
                    tracing::debug!(%status, "cannot check the damaged refs; will retry");
                }
            }
        }
        turns.pause(CHECK_DUTY_CYCLE.pause(begun.elapsed()));
    }
}
