//! Garbage collection and healing of the archive, as part of a full round.
//!
//! ```text
//! release refs that nothing keeps ─► mark ─► copy what is needed out of the packs that go
//!   ─► heal incomplete refs ─► retire in Raft ─► backup ─► delete after the grace period
//! ```
//!
//! docs/design/retention.md#deletion-needs-proof describes the proof that each deletion requires.

use std::collections::{BTreeMap, HashSet};

use anyhow::Context;
use weir_metadata::{
    Command,
    archive::{ArchiveProgress, ArchiveStep, MAX_RETIRED_PACKS, NO_ARCHIVE, PackId},
    damage::Damage,
};
use weir_replication::retention::report_damage;

use super::{
    backups,
    bucket::BucketError,
    liveness::{Liveness, Need},
    mark::Marks,
    pack::PackFile,
    round::{Round, propose, short_text},
};
use crate::audit::Depth;

/// Packs below an eighth of the full size are merged once there are this many.
const MIN_PACKS_TO_MERGE: usize = 32;

/// Number of slots in the list of retired packs that are reserved for purges and repairs.
const RESERVED_PACKS: usize = MAX_RETIRED_PACKS / 10;

/// Number of packs deleted between two checks that this cluster may still change the bucket.
const DELETION_BATCH_SIZE: usize = 100;

/// The packs that a garbage collection removes.
#[derive(Default)]
struct Sweep {
    /// Packs to retire because they are mostly garbage, small or damaged.
    sparse: Vec<PackFile>,
    /// Packs that contain bytes of purged blobs. They are deleted without a grace period.
    purged: Vec<PackFile>,
    /// Packs that were retired earlier and whose grace period has ended.
    due: Vec<PackFile>,
    /// Reason why bytes of purged blobs may remain in the bucket.
    obstacle: Option<String>,
}

impl Round<'_> {
    /// Collects garbage. Also writes a backup if `needs_backup` is set or the newest backup is
    /// outdated.
    pub(super) async fn collect(
        &mut self,
        progress: &mut ArchiveProgress,
        needs_backup: bool,
    ) -> anyhow::Result<()> {
        let began = self.archive.now();
        let purge = self.state.blob_purges.latest();
        let now = self.archive.time_for_expiry(&self.writer.catalog.bucket);
        let oldest = now.saturating_sub(self.config.grace_seconds.into());
        let released = self.release(now).await?;
        progress.archived_refs = progress.archived_refs.saturating_sub(released);
        // A purge deletes packs without a grace period, so the blobs that restorable backups need
        // must be copied out of them.
        let is_purging = progress.erased_purge != purge && !self.state.blob_purges.is_empty();
        let listed = self.check_bucket().await?;
        let restorable = listed
            .first()
            .into_iter()
            .chain(backups::last_of_refs(&listed, oldest));
        let restorable = backups::with_bases(&listed, &restorable.filter(|_| is_purging).collect());
        let marks = self.mark(now, &restorable).await?;
        let erased = is_purging.then_some(progress.erased_purge);
        let mut sweep = self.plan(&marks, erased, oldest).await?;
        self.evacuate_all(&mut sweep, &marks.liveness).await?;
        progress.damaged_refs = self.heal(&marks).await?;
        self.writer.flush().await?;
        self.retire(ids(&sweep.sparse), self.archive.start_of_grace())
            .await?;
        self.writer
            .catalog
            .tables
            .touch(self.writer.catalog.index.packs())
            .await;
        // Older backups are about to be deleted, so the next one must not build on a damaged one.
        if self.archive.backup_cache.lock().chain.allows_increments() {
            self.archive.audit(Depth::Background).await?;
        }
        // The newest backup must not have refs that need the packs.
        self.commit(&BTreeMap::new(), needs_backup, progress)
            .await?;
        let locked = self.delete(&sweep.purged).await?;
        let mut rejection = self.delete(&sweep.due).await?;
        self.forget_deleted(&sweep).await?;
        let bucket = &self.writer.catalog.bucket;
        let listed = self.check_bucket().await?;
        rejection = rejection.or(backups::prune(bucket, &listed, oldest).await?);
        progress.undeleted = marks
            .reason_to_keep()
            .map(short_text)
            .or(rejection.map(short_text));
        progress.collected_at = began;
        let obstacle = locked.map(|error| error.to_string()).or(sweep.obstacle);
        if !is_purging || obstacle.is_none() {
            progress.erased_purge = purge;
        }
        if is_purging {
            let shared = marks.liveness.shared_pieces();
            let shared = (shared > 0)
                .then(|| format!("{shared} chunks stay, because other archived blobs share them"));
            progress.purge_remains = obstacle.or(shared).map(|text| (purge, short_text(text)));
        }
        match marks.uncertainty {
            Some(uncertainty) => anyhow::bail!("no pack is deleted, because {uncertainty}"),
            None => Ok(()),
        }
    }

    /// Chooses the packs to remove. `erased` is the number of the last finished purge, if a later
    /// one is pending. Packs that were retired at or before the Unix time `oldest` are due for
    /// deletion.
    async fn plan(&self, marks: &Marks, erased: Option<u64>, oldest: u64) -> anyhow::Result<Sweep> {
        let catalog = &self.writer.catalog;
        let liveness = &marks.liveness;
        let mut sweep = Sweep {
            obstacle: marks.uncertainty.clone(),
            ..Sweep::default()
        };
        if marks.uncertainty.is_some() {
            return Ok(sweep);
        }
        let retired = &self.state.archive.as_ref().context(NO_ARCHIVE)?.retired;
        let grace_ends = if marks.unknown.is_none() { oldest } else { 0 };
        let is_due = |file: &PackFile| retired.get(&file.id).is_some_and(|at| *at <= grace_ends);
        sweep.obstacle = catalog.check_whole().err().map(|error| error.to_string());
        for file in catalog.unreadable.iter() {
            if is_due(file) {
                sweep.purged.push(*file);
                continue;
            }
            sweep
                .sparse
                .extend((!retired.contains_key(&file.id)).then_some(*file));
            sweep.obstacle = Some(format!(
                "{} has a damaged table, so it may hold anything; `weir archive verify --repair` \
                 deletes it",
                file.name()
            ));
        }
        // A table that cannot be read may list the pieces that look like garbage.
        let takes_garbage = sweep.obstacle.is_none()
            && erased.is_some_and(|erased| liveness.may_have_unlisted_pieces(erased));
        let mut small = Vec::new();
        for file in catalog.index.packs() {
            let table = self.table(*file).await?;
            let usage = liveness.usage(&table);
            let has_purged = usage.has_purged || (takes_garbage && usage.has_garbage);
            tokio::task::yield_now().await;
            match () {
                () if has_purged && erased.is_some() => sweep.purged.push(*file),
                () if is_due(file) => sweep.due.push(*file),
                () if retired.contains_key(&file.id) => {}
                () if usage.live_bytes * 2 < file.size || !table.cut_off.is_empty() => {
                    sweep.sparse.push(*file);
                }
                () if file.size < self.archive.pack_bytes() / 8 => small.push(*file),
                () => {}
            }
        }
        if small.len() >= MIN_PACKS_TO_MERGE {
            sweep.sparse.extend(small);
        }
        if let Some(reason) = marks.reason_to_keep() {
            sweep.sparse.clear();
            // Pieces of a purged blob that no list names cannot be told from those of that ref.
            if takes_garbage {
                sweep.obstacle = Some(reason);
            }
        }
        let free_slots = MAX_RETIRED_PACKS.saturating_sub(retired.len());
        if sweep.purged.len() > free_slots {
            sweep.purged.truncate(free_slots);
            sweep.obstacle = Some("more packs have to be rewritten".into());
        }
        let used = RESERVED_PACKS + sweep.purged.len();
        sweep.sparse.truncate(free_slots.saturating_sub(used));
        Ok(sweep)
    }

    /// Copies the blobs that are still needed out of the packs to remove. A pack for which this
    /// fails is taken out of the sweep.
    async fn evacuate_all(&mut self, sweep: &mut Sweep, liveness: &Liveness) -> anyhow::Result<()> {
        let leaving = sweep.sparse.iter().chain(&sweep.purged).chain(&sweep.due);
        self.writer.excluded.extend(leaving.map(|file| file.id));
        for (files, min_need) in [
            (&mut sweep.purged, Need::Grace),
            (&mut sweep.due, Need::Live),
            (&mut sweep.sparse, Need::Live),
        ] {
            for file in std::mem::take(files) {
                match self.evacuate(file, liveness, min_need).await? {
                    None => files.push(file),
                    Some(cause) if min_need == Need::Grace => sweep.obstacle = Some(cause),
                    Some(cause) => {
                        tracing::warn!(pack = file.name(), cause, "a pack cannot be rewritten")
                    }
                }
            }
        }
        Ok(())
    }

    /// Copies the blobs of a pack whose need is at least `min_need`, unless a pack in use also has
    /// them. If a blob may still exist but could not be read, returns the reason.
    async fn evacuate(
        &mut self,
        file: PackFile,
        liveness: &Liveness,
        min_need: Need,
    ) -> anyhow::Result<Option<String>> {
        self.check_current()?;
        if self.writer.catalog.unreadable.contains(&file) {
            return Ok(None);
        }
        let table = self.table(file).await?;
        let blobs = table.entries.iter().map(|entry| entry.blob);
        let needed: Vec<_> = blobs
            .filter(|blob| liveness.need(*blob) >= min_need)
            .collect();
        let gaps = self.writer.add(&needed).await?;
        if let Some(blob) = gaps.lost {
            tracing::error!(pack = file.name(), %blob, "a pack has a damaged blob that no node has");
        }
        for list in table
            .lists
            .iter()
            .filter(|list| liveness.need(list.blob) >= min_need)
        {
            self.writer.add_list(list).await?;
        }
        Ok(gaps.unavailable)
    }

    /// Writes the missing blobs of incomplete refs. Reports the refs that have lost a blob, and
    /// returns their number.
    async fn heal(&mut self, marks: &Marks) -> anyhow::Result<u64> {
        let mut damaged = Vec::new();
        for (key, found) in &marks.incomplete {
            let lost = self.write_ref(key, found).await?.lost;
            let revision = found.revision;
            damaged.extend(lost.map(|blob| (key.clone(), Damage { revision, blob })));
        }
        let count = damaged.len() as u64 + marks.more_incomplete;
        report_damage(&*self.archive.parts.consensus, damaged).await?;
        Ok(count)
    }

    /// Deletes packs. Returns the first deletion that the bucket rejected, if any.
    async fn delete(&self, files: &[PackFile]) -> anyhow::Result<Option<BucketError>> {
        let mut rejection = None;
        for files in files.chunks(DELETION_BATCH_SIZE) {
            self.check_bucket().await?;
            // This proposal is rejected if a restore has brought refs back since this round began.
            self.retire(ids(files), 0).await?;
            for file in files {
                match self.writer.catalog.bucket.delete(&file.name()).await {
                    Err(error) if error.is_rejection() => rejection = rejection.or(Some(error)),
                    deleted => deleted?,
                }
            }
        }
        Ok(rejection)
    }

    /// Removes the packs that no longer exist from the agreed list of retired packs.
    async fn forget_deleted(&mut self, sweep: &Sweep) -> anyhow::Result<()> {
        if !sweep.purged.is_empty() || !sweep.due.is_empty() {
            self.writer.catalog = self.writer.catalog.refreshed().await?;
        }
        let listed: HashSet<PackId> = self.writer.catalog.files().map(|file| file.id).collect();
        let state = self.archive.state();
        self.check_current()?;
        let retired = state
            .archive
            .iter()
            .flat_map(|archive| archive.retired.keys());
        let packs: Vec<_> = retired.filter(|id| !listed.contains(id)).copied().collect();
        if !packs.is_empty() {
            tracing::info!(packs = packs.len(), "packs of the archive were deleted");
            let step = ArchiveStep::Forget { packs };
            propose(self.archive, Command::ChangeArchive { step }).await?;
        }
        Ok(())
    }
}

fn ids(files: &[PackFile]) -> Vec<PackId> {
    files.iter().map(|file| file.id).collect()
}
