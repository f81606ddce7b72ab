//! Decides which refs enter the archive and which leave it.
//!
//! A ref enters when a pin or a rule with `archive = true` retains it. It stays as long as any pin
//! or rule retains it: its blobs may have been evicted from the nodes, so the other rules depend on
//! the archive too.

use std::{collections::HashSet, sync::Arc};

use weir_core::{Digest, Error};
use weir_metadata::{ClusterState, Ref, RefKey};
use weir_replication::retention::{
    RulesSource,
    rules::{Kept, Rules},
};

use super::Archive;

/// Maximum number of refs that one round archives.
const MAX_ROUND_REFS: usize = 10_000;

/// The result of a scan of all refs.
#[derive(Default)]
pub(super) struct Backlog {
    pub(super) archived: u64,
    pub(super) waiting: u64,
    /// The waiting refs that the next round will archive.
    pub(super) next: Vec<(RefKey, Ref)>,
    /// `true` if more refs are ready to be archived than fit into `next`.
    pub(super) has_more: bool,
}

/// Evaluates the retention rules for pages of refs, all at the same point in time.
pub(super) struct Selector<'a> {
    archive: &'a Archive,
    state: Arc<ClusterState>,
    rules: Arc<Rules>,
    now: u64,
}

/// Returns an id for the closure of a ref. All refs from one push have the same id.
pub(super) fn closure_id(found: &Ref) -> (Digest, u8) {
    let value = &found.value;
    (value.manifest.unwrap_or(value.digest), found.without.bits())
}

impl<'a> Selector<'a> {
    pub(super) fn new(archive: &'a Archive, now: u64) -> Self {
        Self {
            archive,
            state: archive.state(),
            rules: RulesSource::new(archive.parts.consensus.state()).rules(),
            now,
        }
    }

    /// Scans all refs for those that need archiving. Refs whose closure is in `incomplete` are
    /// counted but not selected.
    pub(super) async fn backlog(
        &self,
        incomplete: &HashSet<(Digest, u8)>,
    ) -> Result<Backlog, Error> {
        let mut backlog = Backlog::default();
        let mut pages = self.archive.pages();
        while let Some(page) = pages.next().await? {
            let archived = page
                .iter()
                .filter(|(_, value)| self.state.is_archived(value));
            backlog.archived += archived.count() as u64;
            for (key, found) in self.entering(&page).await? {
                backlog.waiting += 1;
                if incomplete.contains(&closure_id(found)) {
                    continue;
                }
                if backlog.next.len() == MAX_ROUND_REFS {
                    backlog.has_more = true;
                } else {
                    backlog.next.push((key.clone(), found.clone()));
                }
            }
        }
        Ok(backlog)
    }

    /// Returns the refs of a page that should be archived but are not yet.
    pub(super) async fn entering<'p>(
        &self,
        page: &'p [(RefKey, Ref)],
    ) -> Result<Vec<&'p (RefKey, Ref)>, Error> {
        let is_candidate = |(key, found): &(RefKey, Ref)| {
            let is_expired = found.value.expire_at.is_some_and(|end| end <= self.now);
            let is_wanted =
                found.is_pinned_at(self.now) || (!is_expired && self.rules.may_archive(key));
            is_wanted && !found.value.index_only && !self.state.is_archived(found)
        };
        let enters = |found: &Ref, verdict: Kept| {
            found.is_pinned_at(self.now) || self.rules.archives(verdict.by)
        };
        self.select(page, is_candidate, enters).await
    }

    /// Returns the archived refs of a page that no pin or rule retains any more.
    pub(super) async fn leaving<'p>(
        &self,
        page: &'p [(RefKey, Ref)],
    ) -> Result<Vec<&'p (RefKey, Ref)>, Error> {
        let is_candidate = |(_, found): &(RefKey, Ref)| {
            self.state.is_archived(found) && !found.is_pinned_at(self.now)
        };
        self.select(page, is_candidate, |_, verdict| verdict.by.is_empty())
            .await
    }

    /// Returns the candidates of a page that `is_selected` accepts. Evaluates the rules only if the
    /// page has a candidate, since that queries other nodes.
    async fn select<'p>(
        &self,
        page: &'p [(RefKey, Ref)],
        is_candidate: impl Fn(&(RefKey, Ref)) -> bool,
        is_selected: impl Fn(&Ref, Kept) -> bool,
    ) -> Result<Vec<&'p (RefKey, Ref)>, Error> {
        if !page.iter().any(&is_candidate) {
            return Ok(Vec::new());
        }
        let parts = &self.archive.parts;
        let retention = &self.archive.retention;
        let verdicts = retention.evaluate(&*parts.consensus, &self.rules, page, self.now);
        let rows = page.iter().zip(verdicts.await?);
        let rows = rows.filter(|(row, verdict)| is_candidate(row) && is_selected(&row.1, *verdict));
        Ok(rows.map(|(row, _)| row).collect())
    }
}
