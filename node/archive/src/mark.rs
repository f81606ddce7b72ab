//! The first half of garbage collection: determines which blobs in the bucket the refs need.

use std::{collections::HashSet, sync::Arc};

use anyhow::Context;
use weir_cache::sources::SourceError;
use weir_core::memory;
use weir_metadata::{Command, Ref, RefKey};

use super::{
    backups::{self, ArchivedRef, Backup},
    closures::closure_of,
    liveness::{Closure, Liveness, Need},
    objects::blocking,
    pack::{PackFile, Table},
    round::{REF_BATCH_SIZE, Round, propose},
    selection::{Selector, closure_id},
};

/// Maximum number of incomplete refs that one garbage collection heals.
const MAX_HEALED_REFS: usize = 100_000;

/// Maximum number of closures that are remembered as already marked. This takes 7 MB.
const MAX_CACHED_CLOSURES: usize = 100_000;

/// The result of the mark phase of garbage collection.
pub(super) struct Marks {
    pub(super) liveness: Liveness,
    /// Archived refs that are incomplete in the packs in use.
    pub(super) incomplete: Vec<(RefKey, Ref)>,
    /// Number of further incomplete refs that did not fit into `incomplete`.
    pub(super) more_incomplete: u64,
    /// Reason why an unmarked blob may still be needed, if the marks are not reliable.
    pub(super) uncertainty: Option<String>,
    /// A damaged ref whose contents are unknown, so that any pack may belong to it.
    pub(super) unknown: Option<RefKey>,
}

impl Marks {
    /// Returns the reason why garbage is kept for the sake of a damaged ref, with the remedies.
    pub(super) fn reason_to_keep(&self) -> Option<String> {
        let uri: String = self.unknown.as_ref()?.uri.chars().take(200).collect();
        Some(format!(
            "{uri} is damaged, and any pack may belong to it; put its missing pack back, push it \
             again, or give it up with `weir ref unpin` or `weir ref rm`"
        ))
    }
}

impl Round<'_> {
    /// Unarchives the refs that no pin or rule retains, and returns their number.
    pub(super) async fn release(&self, now: u64) -> anyhow::Result<u64> {
        let selector = Selector::new(self.archive, now);
        let mut pages = self.archive.pages();
        let mut released = 0;
        while let Some(page) = pages.next().await? {
            for refs in selector.leaving(&page).await?.chunks(REF_BATCH_SIZE) {
                released += refs.len() as u64;
                let refs = refs
                    .iter()
                    .map(|(key, value)| (key.clone(), value.revision));
                let refs = refs.collect();
                let round = self.number;
                propose(self.archive, Command::UnarchiveRefs { refs, round, now }).await?;
            }
        }
        Ok(released)
    }

    /// Marks the closures of archived refs, of refs waiting to be archived (which may be partly
    /// written), and of the archived refs in `backups`.
    pub(super) async fn mark(&self, now: u64, backups: &[&Backup]) -> anyhow::Result<Marks> {
        let index = &self.writer.catalog.index;
        let retired = self.writer.excluded.clone();
        let liveness = Liveness::new(Arc::clone(index), Arc::clone(&self.state), retired);
        let mut marks = Marks {
            liveness: self.each_table(liveness, Liveness::inspect).await?,
            incomplete: Vec::new(),
            more_incomplete: 0,
            uncertainty: None,
            unknown: None,
        };
        let selector = Selector::new(self.archive, now);
        let mut pages = self.archive.pages();
        let mut complete = HashSet::new();
        while let Some(page) = pages.next().await? {
            self.check_current()?;
            let mut needed = selector.entering(&page).await?;
            needed.extend(
                page.iter()
                    .filter(|(_, value)| self.state.is_archived(value)),
            );
            for (key, found) in needed {
                if complete.contains(&closure_id(found)) {
                    continue;
                }
                let closure;
                (closure, marks) = self.mark_ref(marks, found, Need::Live).await?;
                let is_unknown = if self.state.is_archived(found) {
                    closure >= Closure::Unlisted
                } else {
                    closure == Closure::Unknown && found.is_pinned_at(now)
                };
                if is_unknown {
                    marks.unknown = Some(key.clone());
                }
                if closure == Closure::Complete {
                    if complete.len() >= memory::scaled(MAX_CACHED_CLOSURES) {
                        complete.clear();
                    }
                    complete.insert(closure_id(found));
                } else if self.state.is_archived(found) {
                    if marks.incomplete.len() < MAX_HEALED_REFS {
                        marks.incomplete.push((key.clone(), found.clone()))
                    } else {
                        marks.more_incomplete += 1
                    }
                }
            }
        }
        for backup in backups {
            for ArchivedRef { found, .. } in self.departed(backup).await? {
                if complete.insert(closure_id(&found)) {
                    (_, marks) = self.mark_ref(marks, &found, Need::Grace).await?;
                }
            }
        }
        if marks.unknown.is_some() {
            marks.liveness = self.each_table(marks.liveness, Liveness::mark_all).await?;
        }
        marks.liveness = self
            .each_table(marks.liveness, Liveness::mark_pieces)
            .await?;
        Ok(marks)
    }

    async fn mark_ref(
        &self,
        mut marks: Marks,
        found: &Ref,
        need: Need,
    ) -> anyhow::Result<(Closure, Marks)> {
        let catalog = &self.writer.catalog;
        let mut is_unknown = false;
        let blobs = match closure_of(&*self.archive.parts.blobs, catalog, found).await {
            Ok(blobs) => blobs,
            // The manifest is lost, so the ref's other blobs can no longer be determined.
            Err(SourceError::NotFound(manifest)) => {
                is_unknown = !self.state.blob_purges.contains(&manifest.hash);
                vec![manifest, found.value.digest]
            }
            Err(SourceError::Failed(cause)) => {
                marks.uncertainty = Some(format!("a manifest cannot be read: {cause}"));
                Vec::from_iter(found.value.anchors())
            }
        };
        let (closure, mut marks) =
            blocking(move || (marks.liveness.mark(&blobs, need), marks)).await?;
        if closure == Closure::Unlisted
            && let Err(error) = catalog.check_whole()
        {
            marks.uncertainty = Some(error.to_string());
        }
        Ok((
            if is_unknown {
                Closure::Unknown
            } else {
                closure
            },
            marks,
        ))
    }

    /// Returns the archived refs of a backup that are no longer archived.
    async fn departed(&self, backup: &Backup) -> anyhow::Result<Vec<ArchivedRef>> {
        let consensus = Arc::clone(&self.archive.parts.consensus);
        let has_left = move |saved: &ArchivedRef, _: &_| {
            let key = &saved.key;
            let saved = &saved.found;
            let is_same = |value: Ref| {
                value.archive == saved.archive && closure_id(&value) == closure_id(saved)
            };
            !consensus
                .applied_ref(key)
                .ok()
                .flatten()
                .is_some_and(is_same)
        };
        let read = backups::archived_refs(&self.writer.catalog.bucket, &backup.name, has_left);
        // A damaged backup restores nothing.
        Ok(read.await?.map(|(_, refs)| refs).unwrap_or_default())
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

    /// Returns the table of an indexed pack. A missing table is an error, because without it no
    /// blob can be proven to be garbage.
    pub(super) async fn table(&self, file: PackFile) -> anyhow::Result<Arc<Table>> {
        let table = self.writer.catalog.table(file).await;
        if !matches!(table, Ok(Some(_))) {
            // The next listing determines what happened to the pack.
            self.archive.reader.forget(file).await;
        }
        table?.with_context(|| format!("{} has just been damaged or deleted", file.name()))
    }
}
