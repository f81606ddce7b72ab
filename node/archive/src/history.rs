//! Detects later history: backups in the bucket with archived refs that this cluster has never
//! seen.
//!
//! A cluster encounters such backups after a start from a snapshot, after a recovery from a lagging
//! node, and as a standby. Its garbage collection would delete their packs, and its own backups
//! would hide them, so it does neither until an operator has merged or discarded them.
//!
//! The cluster's state holds the ids of its own backups. Any other backup is compared by content,
//! so a merge does not have to be recorded, and can also come from a file.

use std::{mem, sync::Arc};

use anyhow::bail;
use weir_core::{
    task::spawn_blocking,
    types::printable::{printable, shell_word},
};
use weir_metadata::{
    ClusterState, RefFlags, RefKey,
    archive::{ArchiveConfig, ArchiveId, ArchiveProgress},
    blocks,
};

use super::{
    Archive,
    audit::Readings,
    authenticity::Authenticator,
    backup_format::Summary,
    backups::{self, ArchivedRef, Backup, Contents},
    bucket::Bucket,
    comparison::Comparison,
};
use crate::{
    backup_format::{LineId, Overlay},
    backups::Chain,
    bucket::Object,
};

/// This node's cached knowledge of the backups in the bucket, which avoids downloading them again.
#[derive(Default)]
pub(super) struct BackupCache {
    /// The last backup that this node wrote, and its contents.
    pub(super) written: Option<(Backup, Arc<Contents>)>,
    /// The objects that the last written backup consists of.
    pub(super) chain: Chain,
    /// `true` if an earlier process wrote that backup. The state may have been replaced since.
    pub(super) is_from_disk: bool,
    /// Time of the last written backup, until the archiver includes it in a progress report.
    pub(super) unreported: Option<u64>,
    /// `true` if the newest backup has been altered or deleted since it was written.
    pub(super) is_newest_lost: bool,
    /// `true` if the last attempt to back up changes between rounds has failed.
    pub(super) has_unsaved_changes: bool,
    pub(super) readings: Readings,
    unmerged: Option<Arc<Unmerged>>,
}

impl BackupCache {
    /// Returns the last backup that this node wrote, unless it is known to be lost.
    pub(super) fn newest(&self) -> Option<(Backup, Arc<Contents>)> {
        self.written.clone().filter(|_| !self.is_newest_lost)
    }

    /// `true` if the archiver has something to report about backups.
    pub(super) fn has_news(&self) -> bool {
        self.unreported.is_some() || self.has_unsaved_changes
    }

    pub(super) fn note_backup(&mut self, progress: &mut ArchiveProgress) {
        progress.backup_at = self.unreported.take().unwrap_or(progress.backup_at);
    }
}

/// The archived refs of a backup that were missing from the cluster when the backup was read.
struct Unmerged {
    backup: Backup,
    /// The listing of the backup and its bases when they were read. If an object is overwritten, a
    /// restore no longer finds these refs.
    objects: Vec<Object>,
    /// The backup and its bases, newest first, each with the refs that it contributes.
    parts: Vec<(Summary, Vec<ArchivedRef>)>,
    /// A base with unknown history that is missing or damaged.
    gap: Option<String>,
}

impl Archive {
    /// Lists the backups, newest first, and fails if the bucket has later history. If the state
    /// needs to record backups as merged, also returns the highest sequence number to record.
    pub async fn check_history(
        &self,
        bucket: &Bucket,
        config: &ArchiveConfig,
    ) -> anyhow::Result<(Vec<Backup>, Option<u64>)> {
        let listed = backups::list(bucket).await?;
        // The barrier follows the listing, because the state records each backup's id before the
        // backup reaches the bucket.
        self.parts.consensus.barrier().await?;
        let state = self.state();
        let written = {
            let cache = self.backup_cache.lock();
            cache.written.clone().filter(|_| !cache.is_from_disk)
        };
        let written = written.map(|(backup, _)| backup);
        let is_foreign = |backup: &&Backup| {
            Some(*backup) != written.as_ref() && !is_own(&state, config.id, backup)
        };
        let foreign: Vec<_> = listed.iter().filter(is_foreign).collect();
        let Some(sequence) = foreign.first().map(|newest| newest.id.sequence) else {
            return Ok((listed, None));
        };
        let url = shell_word(&config.bucket.url);
        let unmerged = self.unmerged(bucket, config, &foreign).await?;
        let discard =
            format!("to discard it, add --discard-later-history to `weir archive set {url}`");
        let Some(unmerged) = unmerged else {
            bail!(
                "the bucket may have later history than this cluster, in damaged backups; {discard}"
            );
        };
        if let Some(gap) = &unmerged.gap {
            bail!(
                "{} is missing or damaged, so the bucket may have later history than this cluster, \
                 and nothing is written or deleted there. Put it back and run `weir restore {url}`; \
                 {discard}",
                printable(gap)
            );
        }
        if let Some(key) = self.first_missing(&unmerged).await? {
            let backup = &unmerged.backup;
            let seal = &unmerged.parts[0].0.seal;
            if state
                .archive
                .as_ref()
                .is_some_and(|archive| archive.config.id == config.id)
                && let Err(problem) = self.authenticator().await?.check(Some(backup), seal)
            {
                bail!(
                    "{} claims later history than this cluster has, but {problem}. Nothing is \
                     written or deleted in the bucket. If you trust that backup, restore it with \
                     its --fingerprint; {discard}",
                    backup.name
                );
            }
            bail!(
                "the bucket has later history than this cluster, so nothing is written or deleted \
                 there: {} has {}, which is missing or less protected here. To merge it, run `weir \
                 restore {url}`; {discard}",
                unmerged.backup.name,
                printable(&key.uri).chars().take(200).collect::<String>(),
            );
        }
        self.backup_cache.lock().unmerged = None;
        Ok((listed, Some(sequence)))
    }

    /// Returns the unmerged refs of the newest intact backup among these.
    async fn unmerged(
        &self,
        bucket: &Bucket,
        config: &ArchiveConfig,
        newest_first: &[&Backup],
    ) -> anyhow::Result<Option<Arc<Unmerged>>> {
        let (listed, objects): (Vec<_>, Vec<_>) =
            backups::objects(bucket).await?.into_iter().unzip();
        for &backup in newest_first {
            let chain = backups::with_bases(&listed, &[backup].into());
            let objects = objects
                .iter()
                .filter(|object| chain.iter().any(|link| link.name == object.name));
            let objects: Vec<_> = objects.cloned().collect();
            let known = self.backup_cache.lock().unmerged.clone();
            if let Some(known) =
                known.filter(|unmerged| unmerged.backup == *backup && unmerged.objects == objects)
            {
                return Ok(Some(known));
            }
            let mut parts = Vec::new();
            let mut overlay = Overlay::default();
            let mut next = Some(backup.name.clone());
            for link in chain {
                if next.as_ref() == Some(&link.name)
                    && let Some((mut summary, mut refs)) = self.unmerged_in(bucket, link).await?
                {
                    refs.retain(|archived| {
                        !LineId::of_ref(&archived.key)
                            .is_ok_and(|id| overlay.hides(parts.len(), id))
                    });
                    overlay.add(parts.len(), mem::take(&mut summary.overrides));
                    next.clone_from(&summary.head.base);
                    parts.push((summary, refs));
                }
            }
            if !parts.is_empty() {
                let is_known = |name: &String| {
                    Backup::parse(name)
                        .is_some_and(|backup| is_own(&self.state(), config.id, &backup))
                };
                let backup = backup.clone();
                let gap = next.filter(|name| !is_known(name));
                let unmerged = Some(Arc::new(Unmerged {
                    backup,
                    objects,
                    parts,
                    gap,
                }));
                self.backup_cache.lock().unmerged.clone_from(&unmerged);
                return Ok(unmerged);
            }
        }
        Ok(None)
    }

    /// Reads the unmerged refs of one object. Returns `None` if it is damaged.
    async fn unmerged_in(
        &self,
        bucket: &Bucket,
        backup: &Backup,
    ) -> anyhow::Result<Option<(Summary, Vec<ArchivedRef>)>> {
        let mut comparison = self.comparison(false);
        let is_new = move |saved: &_, table: &_| !comparison.is_merged(saved, table);
        let read = backups::archived_refs(bucket, &backup.name, is_new).await?;
        let read = read.and_then(|(summary, refs)| {
            Authenticator::default().check(Some(backup), &summary.seal)?;
            Ok((summary, refs))
        });
        Ok(read
            .inspect_err(|damage| tracing::warn!(backup.name, %damage, "a backup is damaged"))
            .ok())
    }

    async fn first_missing<'a>(
        &self,
        unmerged: &'a Arc<Unmerged>,
    ) -> anyhow::Result<Option<&'a RefKey>> {
        let has_rules = self.state().retention.rules.text == unmerged.parts[0].0.head.retention;
        for (depth, (_, refs)) in unmerged.parts.iter().enumerate() {
            let mut comparison = self.comparison(has_rules);
            let shared = Arc::clone(unmerged);
            let merged: Vec<bool> = spawn_blocking(move || {
                let (summary, refs) = &shared.parts[depth];
                refs.iter()
                    .map(|saved| comparison.is_merged(saved, &summary.releases))
                    .collect()
            })
            .await?;
            for (saved, is_merged) in refs.iter().zip(merged) {
                if !is_merged && !self.is_left_out(saved).await? {
                    return Ok(Some(&saved.key));
                }
            }
        }
        Ok(None)
    }

    /// Returns `true` if a restore would skip this ref, so that there is no point in waiting for a
    /// restore.
    async fn is_left_out(&self, saved: &ArchivedRef) -> anyhow::Result<bool> {
        let consensus = &self.parts.consensus;
        let key = &saved.key;
        let saved = &saved.found;
        if blocks::bars_restore(&**consensus, key, saved)? {
            tracing::warn!(uri = ?key.uri, "a ref of a later backup is blocked, and is not merged");
            return Ok(true);
        }
        if let Some(found) = consensus.applied_ref(key)?
            && found.value.digest != saved.value.digest
            && self.flags_of(key, saved).await?.contains(RefFlags::FAILED)
            && !self.flags_of(key, &found).await?.contains(RefFlags::FAILED)
        {
            return Ok(true);
        }
        let state = self.state();
        let purges = &state.blob_purges;
        let closure = if purges.is_empty() {
            None
        } else {
            self.closure(saved).await.ok().flatten()
        };
        Ok(closure.is_some_and(|all| all.iter().any(|blob| purges.contains(&blob.hash))))
    }

    fn comparison(&self, has_rules: bool) -> Comparison {
        Comparison::new(Arc::clone(&self.parts.consensus), self.now(), has_rules)
    }
}

fn is_own(state: &ClusterState, id: ArchiveId, backup: &Backup) -> bool {
    let Some(archive) = state
        .archive
        .as_ref()
        .filter(|archive| archive.config.id == id)
    else {
        return false;
    };
    if archive.history.is_empty() {
        // Earlier cluster versions record only the time of the last backup.
        backup.id.sequence == 0 && backup.taken_at <= archive.progress.backup_at
    } else {
        archive.history.contains(backup.id)
    }
}
