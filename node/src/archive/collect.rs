//! Garbage collection and healing of the archive, as part of a full round.
//!
//! ```text
//! release refs that nothing keeps ─► mark ─► copy what is needed out of the packs that go
//!   ─► heal incomplete refs ─► retire in Raft ─► backup ─► delete after the grace period
//! ```

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
};

use anyhow::Context;
use weir_cluster::state::{
    Command, Ref, RefKey,
    archive::{ArchiveProgress, ArchiveStep, MAX_RETIRED_PACKS, NO_ARCHIVE, PackId},
};

use super::{
    backups,
    closures::closure_of,
    liveness::{Closure, Liveness},
    marker,
    objects::blocking,
    pack::{PackFile, Table},
    round::{REFS_AT_ONCE, Round, propose},
    selection::{Selector, closure_id},
};

/// Packs below an eighth of the full size are merged once there are this many.
const SMALL_PACKS: usize = 32;

/// Retired packs that are reserved for purges and repairs.
const RESERVED_PACKS: usize = MAX_RETIRED_PACKS / 10;

/// Most incomplete refs that one collection heals.
const HEALED_REFS: usize = 100_000;

/// Most closures that are remembered as marked: 7 MB.
const REMEMBERED_CLOSURES: usize = 100_000;

/// Deletions between two checks that the cluster still owns the archive.
const DELETIONS: usize = 100;

/// The packs that leave.
#[derive(Default)]
struct Sweep {
    /// Mostly garbage, or small.
    sparse: Vec<PackFile>,
    /// With purged blobs. They get no grace period.
    purged: Vec<PackFile>,
    /// Retired earlier, and past the grace period.
    due: Vec<PackFile>,
}

/// Archived refs that are incomplete in the packs in use.
#[derive(Default)]
struct Incomplete {
    refs: Vec<(RefKey, Ref)>,
    /// Number of those that `refs` has no space for.
    more: u64,
}

impl Round<'_> {
    /// Collects garbage. `has_backup` says that this round has written a backup already.
    pub(super) async fn collect(
        &mut self,
        progress: &mut ArchiveProgress,
        has_backup: bool,
    ) -> anyhow::Result<()> {
        let now = self.now();
        let released = self.release(now).await?;
        progress.archived_refs = progress.archived_refs.saturating_sub(released);
        let (liveness, incomplete) = self.mark(now).await?;
        let sweep = self.plan(&liveness, now).await?;
        let leaving = || sweep.sparse.iter().chain(&sweep.purged).chain(&sweep.due);
        self.writer.excluded.extend(leaving().map(|file| file.id));
        for file in leaving() {
            self.evacuate(*file, &liveness).await?;
        }
        let mut damaged = incomplete.more;
        for (key, found) in &incomplete.refs {
            damaged += u64::from(!self.write_ref(key, found).await?);
        }
        self.writer.flush().await?;
        progress.damaged_refs = damaged;
        self.retire(&sweep.sparse, now).await?;
        self.retire(&sweep.purged, 0).await?;
        let deleted = [&sweep.purged[..], &sweep.due].concat();
        // The newest backup must not have refs that need the packs.
        if !has_backup || released > 0 || !deleted.is_empty() {
            progress.backup_at = self.commit(&BTreeMap::new()).await?;
        }
        self.delete(&deleted).await?;
        let oldest = now.saturating_sub(self.config.grace_seconds.into());
        backups::prune(&self.writer.catalog.bucket, oldest).await?;
        progress.collected_at = now;
        progress.erased_purge = self.state.blob_purges.latest();
        Ok(())
    }

    /// Ends the archiving of refs that nothing keeps, and returns their number.
    async fn release(&self, now: u64) -> anyhow::Result<u64> {
        let (selector, mut pages) = (Selector::new(self.archive, now), self.archive.pages());
        let mut released = 0;
        while let Some(page) = pages.next().await? {
            for refs in selector.leaving(&page).await?.chunks(REFS_AT_ONCE) {
                released += refs.len() as u64;
                let refs = refs.iter().map(|(key, it)| (key.clone(), it.revision));
                let (refs, round) = (refs.collect(), self.number);
                propose(self.archive, Command::UnarchiveRefs { refs, round, now }).await?;
            }
        }
        Ok(released)
    }

    /// Marks the closures of archived refs, and of waiting ones, which may be written in part.
    async fn mark(&self, now: u64) -> anyhow::Result<(Liveness, Incomplete)> {
        let (catalog, blobs) = (&self.writer.catalog, &*self.archive.parts.blobs);
        let (index, retired) = (Arc::clone(&catalog.index), self.writer.excluded.clone());
        let liveness = Liveness::new(index, Arc::clone(&self.state), retired);
        let mut liveness = self.each_table(liveness, Liveness::inspect).await?;
        let (selector, mut pages) = (Selector::new(self.archive, now), self.archive.pages());
        let (mut incomplete, mut complete) = (Incomplete::default(), HashSet::new());
        while let Some(page) = pages.next().await? {
            self.check_current()?;
            let mut needed = selector.entering(&page).await?;
            needed.extend(page.iter().filter(|(_, it)| self.state.is_archived(it)));
            for (key, found) in needed {
                if complete.contains(&closure_id(found)) {
                    continue;
                }
                let mut outcome = Closure::Incomplete;
                if let Some(closure) = closure_of(blobs, catalog, found).await? {
                    (outcome, liveness) =
                        blocking(move || (liveness.mark(&closure), liveness)).await?;
                }
                match outcome {
                    Closure::Complete => {
                        if complete.len() == REMEMBERED_CLOSURES {
                            complete.clear();
                        }
                        complete.insert(closure_id(found));
                    }
                    Closure::Incomplete if !self.state.is_archived(found) => {}
                    Closure::Incomplete if incomplete.refs.len() == HEALED_REFS => {
                        incomplete.more += 1
                    }
                    Closure::Incomplete => incomplete.refs.push((key.clone(), found.clone())),
                }
            }
        }
        let liveness = self.each_table(liveness, Liveness::mark_pieces).await?;
        Ok((liveness, incomplete))
    }

    async fn each_table(
        &self,
        mut liveness: Liveness,
        visit: fn(&mut Liveness, &Table),
    ) -> anyhow::Result<Liveness> {
        for file in self.writer.catalog.index.packs() {
            visit(&mut liveness, &*self.table(*file).await?);
            tokio::task::yield_now().await;
        }
        Ok(liveness)
    }

    /// The table of a pack in the index. Without it, nothing can be known to be garbage.
    async fn table(&self, file: PackFile) -> anyhow::Result<Arc<Table>> {
        let table = self.writer.catalog.table(file).await?;
        table.with_context(|| format!("{} has just been damaged or deleted", file.name()))
    }

    async fn plan(&self, liveness: &Liveness, now: u64) -> anyhow::Result<Sweep> {
        let retired = &self.state.archive.as_ref().context(NO_ARCHIVE)?.retired;
        let is_due = |file: &PackFile| {
            let since = retired.get(&file.id);
            since.is_some_and(|at| *at == 0 || at + u64::from(self.config.grace_seconds) <= now)
        };
        let (catalog, mut sweep, mut small) = (&self.writer.catalog, Sweep::default(), Vec::new());
        sweep.due = catalog.files().copied().filter(is_due).collect();
        for file in catalog.index.packs().iter().filter(|file| !is_due(file)) {
            let usage = liveness.usage(&*self.table(*file).await?);
            tokio::task::yield_now().await;
            match () {
                () if usage.has_purged => sweep.purged.push(*file),
                () if retired.contains_key(&file.id) => {}
                () if usage.live_bytes * 2 < file.size => sweep.sparse.push(*file),
                () if file.size < self.archive.pack_bytes() / 8 => small.push(*file),
                () => {}
            }
        }
        if small.len() >= SMALL_PACKS {
            sweep.sparse.extend(small);
        }
        let used = RESERVED_PACKS + retired.len() + sweep.purged.len();
        sweep
            .sparse
            .truncate(MAX_RETIRED_PACKS.saturating_sub(used));
        Ok(sweep)
    }

    /// Copies what is needed of a pack, unless a pack in use has it too.
    async fn evacuate(&mut self, file: PackFile, liveness: &Liveness) -> anyhow::Result<()> {
        self.check_current()?;
        if self.writer.catalog.unreadable.contains(&file) {
            return Ok(());
        }
        let table = self.table(file).await?;
        let blobs = table.entries.iter().map(|entry| entry.blob);
        let live: Vec<_> = blobs.filter(|blob| liveness.is_live(*blob)).collect();
        let lost = self.writer.add(&live).await?;
        if lost > 0 {
            tracing::error!(
                pack = file.name(),
                lost,
                "a pack has damaged blobs that no node has"
            );
        }
        for list in table.lists.iter().filter(|it| liveness.is_live(it.blob)) {
            self.writer.add_list(list).await?;
        }
        Ok(())
    }

    async fn retire(&self, files: &[PackFile], at: u64) -> anyhow::Result<()> {
        if !files.is_empty() {
            let (round, packs) = (Some(self.number), files.iter().map(|it| it.id).collect());
            let step = ArchiveStep::Retire { round, packs, at };
            propose(self.archive, Command::ChangeArchive { step }).await?;
        }
        Ok(())
    }

    /// Deletes retired packs, and forgets all that are gone.
    async fn delete(&mut self, files: &[PackFile]) -> anyhow::Result<()> {
        let bucket = &self.writer.catalog.bucket;
        let cluster = self.state.cluster.context("there is no cluster yet")?;
        for files in files.chunks(DELETIONS) {
            marker::check_owner(bucket, self.config, cluster).await?;
            for file in files {
                bucket.delete(&file.name()).await?;
            }
        }
        if !files.is_empty() {
            tracing::info!(packs = files.len(), "packs of the archive were deleted");
            self.writer.catalog = self.writer.catalog.refreshed().await?;
        }
        let listed: HashSet<PackId> = self.writer.catalog.files().map(|it| it.id).collect();
        let state = self.archive.state();
        self.check_current()?;
        let retired = state.archive.iter().flat_map(|it| it.retired.keys());
        let packs: Vec<_> = retired.filter(|id| !listed.contains(id)).copied().collect();
        if !packs.is_empty() {
            let step = ArchiveStep::Forget { packs };
            propose(self.archive, Command::ChangeArchive { step }).await?;
        }
        Ok(())
    }
}
