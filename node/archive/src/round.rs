//! One round of archiving: the period during which a leader's view of the bucket can be relied on.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    fmt::Display,
    mem,
    sync::Arc,
    time::Duration,
};

use anyhow::{bail, ensure};
use tokio::time::Instant;
use weir_core::{Digest, types::printable::printable};
use weir_metadata::{
    ClusterState, Command, Ref, RefKey, Response,
    archive::{ArchiveConfig, ArchiveProgress, ArchiveStep, MAX_ERROR_BYTES, PackId},
};

use super::{
    Archive,
    backups::Backup,
    bucket::Bucket,
    closures::{closure_of, in_tree_order},
    marker,
    saver::RoundBackup,
    selection::closure_id,
    writer::{Gaps, PackWriter},
};

/// Number of refs in one Raft proposal. With the longest keys, a proposal takes 2 MiB.
pub(super) const REF_BATCH_SIZE: usize = 128;

pub(super) const RECONFIGURED: &str = "the archive was reconfigured meanwhile";

/// State of one round of archiving. See the [module](self).
pub(super) struct Round<'a> {
    pub(super) archive: &'a Archive,
    pub(super) config: &'a ArchiveConfig,
    pub(super) number: u64,
    /// The agreed state at the beginning of the round.
    pub(super) state: Arc<ClusterState>,
    pub(super) writer: PackWriter,
}

/// Refs whose closures have been written to packs and verified by reading them back.
#[derive(Default)]
pub(super) struct Written {
    /// The refs, with their revisions.
    pub(super) refs: BTreeMap<RefKey, u64>,
    /// `true` if refs were skipped because the round ran out of time.
    pub(super) has_more: bool,
}

/// Proposes a command, and returns its revision.
pub(super) async fn propose(archive: &Archive, command: Command) -> anyhow::Result<u64> {
    match archive.parts.consensus.propose(command).await? {
        Response::Done { revision } => Ok(revision),
        Response::Refused { reason } => bail!(reason),
    }
}

/// Returns a message that is made printable and truncated to fit into [`ArchiveProgress`].
pub(super) fn short_text(text: impl Display) -> String {
    let mut text = printable(&format!("{text:#}")).into_owned();
    while text.len() > MAX_ERROR_BYTES {
        text.pop();
    }
    text
}

/// Fails unless this cluster owns the bucket, and knows all its history. Returns the backups,
/// newest first.
pub(super) async fn check_bucket(
    archive: &Archive,
    bucket: &Bucket,
    config: &ArchiveConfig,
) -> anyhow::Result<Vec<Backup>> {
    let state = archive.state();
    marker::check_owner(bucket, config, &state).await?;
    let (listed, merged) = archive.check_history(bucket, config).await?;
    if let Some(sequence) = merged {
        // Whoever wrote those backups may have deleted packs that this state relies on.
        for step in [ArchiveStep::Settle { sequence }, ArchiveStep::Request] {
            propose(archive, Command::ChangeArchive { step }).await?;
        }
    }
    Ok(listed)
}

impl<'a> Round<'a> {
    /// Begins a round, which ends all earlier ones. `number` is set as soon as it is known.
    pub(super) async fn begin(
        archive: &'a Archive,
        config: &'a ArchiveConfig,
        number: &mut u64,
    ) -> anyhow::Result<Self> {
        // Check before proposing, so that retries during an outage do not fill the Raft log.
        check_bucket(
            archive,
            &archive.reader.bucket(&config.bucket).await?,
            config,
        )
        .await?;
        let step = ArchiveStep::Begin;
        *number = propose(archive, Command::ChangeArchive { step }).await?;
        // Read the state before listing, so that a deleted pack that this state no longer records
        // as retired is not listed.
        let state = archive.state();
        let catalog = archive.reader.refresh().await?;
        let is_current = state
            .archive
            .as_ref()
            .is_some_and(|archive| archive.config == *config);
        ensure!(is_current, RECONFIGURED);
        Ok(Self {
            archive,
            config,
            number: *number,
            writer: PackWriter::new(archive, Arc::clone(&state), catalog),
            state,
        })
    }

    /// Fails if another round has begun, so that a former leader stops writing.
    pub(super) fn check_current(&self) -> anyhow::Result<()> {
        let round = self
            .archive
            .state()
            .archive
            .as_ref()
            .map(|archive| archive.round);
        ensure!(
            round == Some(self.number),
            "another round of archiving has begun"
        );
        Ok(())
    }

    /// Runs [`check_bucket`] for this round's bucket.
    pub(super) async fn check_bucket(&self) -> anyhow::Result<Vec<Backup>> {
        check_bucket(self.archive, &self.writer.catalog.bucket, self.config).await
    }

    /// Writes the closures of refs. Those that cannot be completed are added to `incomplete`. No
    /// further ref is started after `write_time`, so that the progress gets recorded.
    pub(super) async fn write_refs(
        &mut self,
        refs: Vec<(RefKey, Ref)>,
        write_time: Duration,
        incomplete: &mut HashSet<(Digest, u8)>,
    ) -> anyhow::Result<Written> {
        let mut written = Written::default();
        let mut known = HashMap::new();
        let started = Instant::now();
        for (key, found) in refs {
            let id = closure_id(&found);
            let is_complete = match known.get(&id) {
                Some(is_complete) => *is_complete,
                None if started.elapsed() >= write_time => {
                    written.has_more = true;
                    continue;
                }
                None => {
                    let gaps = self.write_ref(&key, &found).await?;
                    if !gaps.is_empty() {
                        let lost = gaps.lost.map(|digest| digest.to_string());
                        let cause = &gaps.unavailable;
                        tracing::info!(uri = ?key.uri, lost, cause, "a ref cannot be archived yet");
                    }
                    gaps.is_empty()
                }
            };
            known.insert(id, is_complete);
            if is_complete {
                written.refs.insert(key, found.revision);
            } else {
                incomplete.insert(id);
            }
        }
        self.writer.flush().await?;
        Ok(written)
    }

    /// Writes the blobs of a ref's closure that are missing from the archive.
    pub(super) async fn write_ref(&mut self, key: &RefKey, found: &Ref) -> anyhow::Result<Gaps> {
        self.check_current()?;
        let blobs = &*self.archive.parts.blobs;
        let closure = match closure_of(blobs, &self.writer.catalog, found).await {
            Ok(closure) => closure,
            Err(error) => {
                let mut gaps = Gaps::default();
                gaps.note(error);
                return Ok(gaps);
            }
        };
        let mut missing = self.writer.missing(&closure).await?;
        drop(closure);
        if missing.len() > 1 {
            missing = in_tree_order(blobs, key, found, missing).await;
        }
        self.writer.add(&missing).await
    }

    /// Writes a backup in which these refs are archived, and then records that in Raft. Unless
    /// `is_forced` is set, the backup is skipped if its contents equal those of the newest backup.
    pub(super) async fn commit(
        &self,
        refs: &BTreeMap<RefKey, u64>,
        is_forced: bool,
        progress: &mut ArchiveProgress,
    ) -> anyhow::Result<()> {
        let round = self.number;
        let pinned = self.archive.state().retention.pinned;
        let backup = RoundBackup {
            round,
            refs,
            is_forced,
        };
        self.archive.save(self.config, Some(backup)).await?;
        self.archive.backup_cache.lock().note_backup(progress);
        progress.pinned = pinned;
        Ok(())
    }

    /// Retires packs, with the Unix time `at` as the start of their grace period.
    pub(super) async fn retire(&self, packs: Vec<PackId>, at: u64) -> anyhow::Result<()> {
        if !packs.is_empty() {
            let step = ArchiveStep::Retire {
                round: Some(self.number),
                packs,
                at,
            };
            propose(self.archive, Command::ChangeArchive { step }).await?;
        }
        Ok(())
    }

    /// Retires the packs in which the writer has found damage. Returns `true` if there were any,
    /// since other refs may depend on them.
    pub(super) async fn retire_damaged(&mut self) -> anyhow::Result<bool> {
        let packs = mem::take(&mut self.writer.damaged);
        let is_any = !packs.is_empty();
        self.retire(packs, self.archive.start_of_grace()).await?;
        Ok(is_any)
    }

    /// Records the number and total size of the packs in `progress`. Fails if some packs cannot be
    /// read.
    pub(super) fn finish(self, progress: &mut ArchiveProgress) -> anyhow::Result<()> {
        let catalog = self.writer.catalog;
        progress.packs = catalog.files().count() as u64;
        progress.pack_bytes = catalog.files().map(|file| file.size).sum();
        Ok(catalog.check_whole()?)
    }
}
