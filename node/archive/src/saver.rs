//! Writes backups to the bucket, both as part of rounds and soon after rules or pins have changed.
//!
//! A round can spend hours on one large ref or on garbage collection, and the backup of a token's
//! revocation must not wait for that. So a separate task watches for such changes. A lock keeps its
//! backups from overlapping with those of rounds.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use anyhow::{Context, ensure};
use tokio::time::Instant;
use weir_core::{background::Task, throttle::DutyCycle};
use weir_metadata::{
    ClusterState, Command, RefKey,
    archive::{ArchiveConfig, ArchiveStep, BackupId, NO_ARCHIVE, signing::Fingerprint},
    leader_loop::{LeaderLoop, Turn},
};

use crate::{
    Archive,
    backup_format::Seal,
    backups::{self, Backup, Composer, decisions_hash},
    keys::Inherit,
    round::{RECONFIGURED, REF_BATCH_SIZE, check_bucket, propose},
};

/// Duty cycle of the checks for changes. A change is guaranteed to be backed up within a minute,
/// and the longest pause leaves 40 s of that for the backup itself.
const DUTY_CYCLE: DutyCycle =
    DutyCycle::new(9.0, Duration::from_secs(20)).at_least(Duration::from_secs(10));

/// Parameters of a backup that a round requests.
pub(super) struct RoundBackup<'a> {
    pub(super) round: u64,
    /// The refs that become archived with this backup, and their revisions.
    pub(super) refs: &'a BTreeMap<RefKey, u64>,
    /// `true` to write the backup even if its contents equal those of the newest backup.
    pub(super) is_forced: bool,
}

/// Backs up changes while this node is the leader. Runs until the node stops.
pub(super) async fn run(archive: Arc<Archive>, task: Task) {
    let mut turns = LeaderLoop::new(Arc::downgrade(&archive), DUTY_CYCLE.pause(Duration::ZERO));
    let mut checked = None;
    while let Some(Turn { state, roles, .. }) = turns.next().await {
        let applied = Some(roles.last_applied);
        let started = Instant::now();
        let has_news = applied != checked || archive.backup_cache.lock().is_newest_lost;
        if has_news && state.archive.is_some() {
            let saved = task.run(archive.save_changes()).await;
            if let Err(error) = &saved {
                tracing::debug!(%error, "cannot back up the latest changes; will retry");
            }
            archive.backup_cache.lock().has_unsaved_changes = saved.is_err();
            checked = applied.filter(|_| saved.is_ok());
            turns.pause(DUTY_CYCLE.pause(started.elapsed()));
        }
    }
}

impl Archive {
    /// Writes a backup if the newest one is lost, or is missing a decision of an operator or a pin.
    pub(super) async fn save_changes(&self) -> anyhow::Result<()> {
        let state = self.state();
        let config = &state.archive.as_ref().context(NO_ARCHIVE)?.config;
        let decisions = decisions_hash(&*self.parts.consensus)?;
        let newest = self.backup_cache.lock().newest();
        if newest.is_some_and(|(_, saved)| saved.decisions == decisions) {
            return Ok(());
        }
        self.save(config, None).await
    }

    /// Writes a backup, unless its contents would equal those of the newest one. Then records the
    /// refs of the round as archived.
    pub(super) async fn save(
        &self,
        config: &ArchiveConfig,
        of_round: Option<RoundBackup<'_>>,
    ) -> anyhow::Result<()> {
        // Hold the lock until the refs are recorded. Otherwise the next backup could list them as
        // not archived.
        let _permit = self.saving.lock().await;
        let bucket = self.reader.bucket(&config.bucket).await?;
        let listed = check_bucket(self, &bucket, config).await?;
        let state = self.state();
        let now = self.now();
        let agreed = state.archive.as_ref().context(NO_ARCHIVE)?;
        ensure!(agreed.config == *config, RECONFIGURED);
        let round = of_round.as_ref().map(|backup| backup.round);
        ensure!(
            round.is_none_or(|round| round == agreed.round),
            "another round of archiving has begun"
        );
        if agreed.signing_key().is_none() {
            self.establish_key(&bucket, Inherit::Everything, false)
                .await?;
        }
        let last = listed.first().map_or(0, |backup| backup.id.sequence);
        let sequence = last.max(agreed.history.last()).checked_add(1);
        let id = BackupId {
            sequence: sequence.context("a backup in the bucket has the last sequence number")?,
            token: rand::random(),
        };
        let newest = self.backup_cache.lock().newest();
        let newest = newest.filter(|(backup, _)| listed.first() == Some(backup));
        let newest = newest.map(|(_, contents)| contents);

        let taken_at = self.start_of_grace();
        let signer = signer_of(&self.state());
        let chain = newest
            .as_ref()
            .map(|_| self.backup_cache.lock().chain.clone());
        let mut chain = chain
            .unwrap_or_default()
            .to_continue(&listed, signer.clone(), taken_at);
        let consensus = Arc::clone(&self.parts.consensus);
        let mut composer = Composer::begin_on(consensus, taken_at, false, Some(&chain))?;
        ensure!(composer.state.version == state.version, RECONFIGURED);
        composer.archived = Some(
            of_round
                .as_ref()
                .map(|backup| backup.refs.clone())
                .unwrap_or_default(),
        );
        let base = chain.links.last().map(|backup| backup.id.sequence);
        let name = |contents: &backups::Contents| match &newest {
            Some(newest) => Ok(Backup::new(id, taken_at, contents.drops(newest))?.on(base)),
            None => Backup::new(id, taken_at, !listed.is_empty()),
        };
        let (
            draft,
            backup,
            Composer {
                contents, lines, ..
            },
        ) = backups::compose(composer, &self.parts.spool, name).await?;
        if of_round.as_ref().is_some_and(|backup| backup.is_forced)
            || newest.as_deref() != Some(&contents)
        {
            self.reserve(config, round, id).await?;
            ensure!(signer_of(&self.state()) == signer, RECONFIGURED);
            let tag = draft.upload(&bucket, &backup.name).await?;
            let mut backup_cache = self.backup_cache.lock();
            if let Some(signer) = signer {
                let seal = Seal::Signed {
                    signer,
                    name: backup.name.clone(),
                };
                backup_cache
                    .readings
                    .insert(backup.clone(), (tag, Ok(seal)));
            }
            chain.links.push(backup.clone());
            chain.lines = Arc::new(lines);
            (backup_cache.chain, backup_cache.is_from_disk) = (chain, false);
            backup_cache.written = Some((backup, Arc::new(contents)));
            (backup_cache.unreported, backup_cache.is_newest_lost) = (Some(now), false);
            self.notes_changed.notify_one();
        }
        self.backup_cache.lock().has_unsaved_changes = false;
        let refs = of_round.map(|backup| Vec::from_iter(backup.refs.clone()));
        for refs in refs.unwrap_or_default().chunks(REF_BATCH_SIZE) {
            let refs = refs.to_vec();
            let archive = config.id;
            propose(
                self,
                Command::ArchiveRefs {
                    refs,
                    archive,
                    round,
                },
            )
            .await?;
        }
        Ok(())
    }

    /// Records the id of a backup in Raft. A backup that is not part of a round relies on no new
    /// pack, so it stays valid when another round begins.
    async fn reserve(
        &self,
        config: &ArchiveConfig,
        round: Option<u64>,
        backup: BackupId,
    ) -> anyhow::Result<()> {
        self.parts.consensus.barrier().await?;
        let state = self.state();
        let agreed = state.archive.as_ref().context(NO_ARCHIVE)?;
        ensure!(agreed.config == *config, RECONFIGURED);
        ensure!(
            agreed.history.last() < backup.sequence,
            "another backup has been written meanwhile"
        );
        let round = round.unwrap_or(agreed.round);
        let step = ArchiveStep::Reserve { round, backup };
        propose(self, Command::ChangeArchive { step }).await?;
        Ok(())
    }
}

fn signer_of(state: &ClusterState) -> Option<Fingerprint> {
    Some(
        state
            .archive
            .as_ref()?
            .signing
            .as_ref()?
            .trust
            .signer
            .clone(),
    )
}
