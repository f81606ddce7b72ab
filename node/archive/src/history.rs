//! Later history: backups in the bucket with archived refs that this cluster has never seen.
//!
//! A cluster finds them after a start from a snapshot, after a recovery from a node that lagged, and
//! as a standby. Its garbage collection would delete their packs, and its backups would hide them,
//! so it does neither until an operator has merged or discarded them.
//!
//! The ids of its own backups are in its state. Any other backup is compared by content, so a merge
//! needs no record of its own, and can come from a file too.

use std::sync::Arc;

use anyhow::bail;
use weir_core::types::printable::printable;
use weir_state::{
    ClusterState, Ref, RefKey,
    archive::{ArchiveConfig, ArchiveId},
    consensus::{Consensus, cluster_now},
};

use super::{
    Archive,
    backups::{self, Backup, Contents},
    bucket::{Bucket, Tag},
};

/// What this node remembers of backups, to spare downloads.
#[derive(Default)]
pub(super) struct Recollection {
    /// The backup that it wrote last.
    pub(super) written: Option<(Backup, Arc<Contents>)>,
    unmerged: Option<Arc<Unmerged>>,
}

/// The archived refs of a backup that the cluster lacked when it was read.
struct Unmerged {
    backup: Backup,
    /// The version that was read. If it is overwritten, a restore no longer finds these refs.
    tag: Option<Tag>,
    /// The retention rules of the backup.
    rules: String,
    refs: Vec<(RefKey, Ref)>,
}

impl Archive {
    /// Lists the backups, newest first. Fails if the bucket has later history. Otherwise also returns
    /// the sequence number up to which the state should record them as merged, if it has to.
    pub async fn check_history(
        &self,
        bucket: &Bucket,
        config: &ArchiveConfig,
    ) -> anyhow::Result<(Vec<Backup>, Option<u64>)> {
        let listed = backups::list(bucket).await?;
        // In this order: the state has the id of each of this cluster's backups before the bucket.
        self.parts.consensus.barrier().await?;
        let state = self.state();
        let written = self.recollection.lock().written.clone();
        let written = written.map(|(backup, _)| backup);
        let is_foreign =
            |it: &&Backup| Some(*it) != written.as_ref() && !is_own(&state, config.id, it);
        let foreign: Vec<_> = listed.iter().filter(is_foreign).collect();
        let Some(sequence) = foreign.first().map(|newest| newest.id.sequence) else {
            return Ok((listed, None));
        };
        let (url, unmerged) = (&config.bucket.url, self.unmerged(bucket, &foreign).await?);
        let discard =
            format!("to give it up, add --discard-later-history to `weir archive set {url}`");
        let Some(unmerged) = unmerged else {
            bail!(
                "the bucket may have later history than this cluster, in damaged backups; {discard}"
            );
        };
        if let Some(key) = self.first_missing(&unmerged).await? {
            bail!(
                "the bucket has later history than this cluster, so nothing is written or deleted \
                 there: {} has {}, which is missing or less protected here. To merge it, run `weir \
                 restore {url}`; {discard}",
                unmerged.backup.name,
                printable(&key.uri).chars().take(200).collect::<String>(),
            );
        }
        self.recollection.lock().unmerged = None;
        Ok((listed, Some(sequence)))
    }

    /// Reads the first of these backups that is intact.
    async fn unmerged(
        &self,
        bucket: &Bucket,
        newest_first: &[&Backup],
    ) -> anyhow::Result<Option<Arc<Unmerged>>> {
        let tags = backups::tags(bucket).await?;
        for backup in newest_first {
            let tag = tags.get(&backup.name).copied();
            let known = self.recollection.lock().unmerged.clone();
            if let Some(known) = known.filter(|it| it.backup == **backup && it.tag == tag) {
                return Ok(Some(known));
            }
            let (consensus, now) = (Arc::clone(&self.parts.consensus), self.now());
            let is_new = move |key: &_, saved: &_| !is_merged(&*consensus, key, saved, now, false);
            match backups::archived_refs(bucket, &backup.name, is_new).await? {
                Ok((head, refs)) => {
                    let (backup, rules) = ((*backup).clone(), head.retention);
                    let unmerged = Some(Arc::new(Unmerged {
                        backup,
                        tag,
                        rules,
                        refs,
                    }));
                    self.recollection.lock().unmerged.clone_from(&unmerged);
                    return Ok(unmerged);
                }
                Err(damage) => tracing::warn!(backup.name, %damage, "a backup is damaged"),
            }
        }
        Ok(None)
    }

    async fn first_missing<'a>(
        &self,
        unmerged: &'a Unmerged,
    ) -> anyhow::Result<Option<&'a RefKey>> {
        let (state, now) = (self.state(), self.now());
        let has_rules = state.retention.rules.text == unmerged.rules;
        for (key, saved) in &unmerged.refs {
            if is_merged(&*self.parts.consensus, key, saved, now, has_rules) {
                continue;
            }
            // A restore leaves out what contains a purged blob.
            let purges = &state.blob_purges;
            let closure = match purges.is_empty() {
                true => None,
                false => self.closure(saved).await.ok().flatten(),
            };
            if !closure.is_some_and(|all| all.iter().any(|blob| purges.contains(&blob.hash))) {
                return Ok(Some(key));
            }
        }
        Ok(None)
    }

    pub(super) fn now(&self) -> u64 {
        cluster_now(&*self.parts.consensus)
    }
}

fn is_own(state: &ClusterState, id: ArchiveId, backup: &Backup) -> bool {
    let Some(archive) = state.archive.as_ref().filter(|it| it.config.id == id) else {
        return false;
    };
    match archive.history.is_empty() {
        // Earlier cluster versions record only the time of the last backup.
        true => backup.id.sequence == 0 && backup.taken_at <= archive.progress.backup_at,
        false => archive.history.contains(backup.id),
    }
}

/// `true` if the cluster protects a ref of a backup at least as well as the backup did. `has_rules`
/// says that it has the backup's retention rules.
fn is_merged(
    consensus: &dyn Consensus,
    key: &RefKey,
    saved: &Ref,
    now: u64,
    has_rules: bool,
) -> bool {
    let Ok(Some(found)) = consensus.applied_ref(key) else {
        return false;
    };
    if saved.is_pinned_at(now) {
        let mut pins = saved.pins().filter(|(_, pin)| pin.holds_at(now));
        return found.value.digest == saved.value.digest
            && pins.all(|(id, pin)| found.covers(id, pin));
    }
    // Without a pin, a restore keeps the cluster's ref even if it differs.
    has_rules || found.archive == saved.archive
}
