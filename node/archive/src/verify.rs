//! `weir archive verify`: reads the bucket, and finds damaged objects and incomplete refs.

use std::collections::HashSet;

use weir_core::Digest;
use weir_metadata::{Ref, RefKey, archive::PackId};

use super::{
    Archive,
    audit::Depth,
    bucket::BucketError,
    catalog::Catalog,
    closures::closure_of,
    objects::{self, PackState},
};

/// Maximum number of damaged entries that are tracked individually. Beyond this, whole packs count
/// as damaged.
const MAX_DAMAGED_ENTRIES: usize = 100_000;

/// A progress update or a problem that a verification reports.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Finding {
    /// One pack was read. `of` is the total number of packs, and `bytes` the number of bytes read.
    Pack {
        of: u64,
        bytes: u64,
    },
    /// This many more refs were checked.
    Refs(u64),
    Damaged {
        name: String,
        problem: String,
    },
    Incomplete {
        key: RefKey,
        missing_blobs: u64,
    },
}

/// The packs that a repair replaces.
#[derive(Default)]
pub struct Repairs {
    pub damaged: Vec<PackId>,
    /// Packs from which nothing can be read, because their table is damaged.
    pub unreadable: Vec<PackId>,
}

/// The packs and entries that cannot be read.
#[derive(Default)]
struct Damage {
    packs: HashSet<PackId>,
    entries: HashSet<(PackId, Digest)>,
}

impl Archive {
    /// Verifies the archive, and returns the damaged packs. Unless `is_thorough` is set, only the
    /// tables of the packs are read. Archiving and garbage collection continue meanwhile.
    pub async fn verify<F: Future<Output = ()>>(
        &self,
        is_thorough: bool,
        report: impl Fn(Finding) -> F,
    ) -> anyhow::Result<Repairs> {
        let mut catalog = self.reader.refresh().await?;
        let mut damage = Damage::default();
        let mut repairs = Repairs::default();
        let files: Vec<_> = catalog.files().copied().collect();
        for file in &files {
            let problem = match objects::check(&catalog.bucket, file, is_thorough).await {
                Ok(PackState::Read { damaged }) if damaged.is_empty() => None,
                Ok(PackState::Read { damaged }) => {
                    if damage.entries.len() < MAX_DAMAGED_ENTRIES {
                        damage
                            .entries
                            .extend(damaged.iter().map(|blob| (file.id, *blob)));
                    } else {
                        damage.packs.insert(file.id);
                    }
                    Some(format!("{} of its blobs are damaged", damaged.len()))
                }
                Ok(PackState::Unreadable(problem)) => {
                    damage.packs.insert(file.id);
                    Some(problem)
                }
                // The pack was garbage-collected. If it was still needed, its refs are reported as
                // incomplete.
                Err(BucketError::NotFound(_)) => {
                    damage.packs.insert(file.id);
                    None
                }
                // The pack is not known to be damaged, so a repair leaves it alone.
                Err(error) if error.is_rejection() => {
                    damage.packs.insert(file.id);
                    let name = file.name();
                    let problem = error.to_string();
                    report(Finding::Damaged { name, problem }).await;
                    None
                }
                Err(error) => return Err(error.into()),
            };
            let state = self.state();
            let is_retired = state
                .archive
                .iter()
                .any(|archive| archive.retired.contains_key(&file.id));
            if problem.is_some() {
                catalog.checks.distrust(file.id);
            }
            if catalog.unreadable.contains(file) {
                repairs.unreadable.push(file.id);
            }
            if let Some(problem) = problem.filter(|_| !is_retired) {
                repairs.damaged.push(file.id);
                let name = file.name();
                report(Finding::Damaged { name, problem }).await;
            }
            let bytes = if is_thorough {
                file.size
            } else {
                file.table.size
            };
            report(Finding::Pack {
                of: files.len() as u64,
                bytes,
            })
            .await;
        }
        let depth = if is_thorough {
            Depth::All
        } else {
            Depth::Changed
        };
        for (name, problem) in self.audit(depth).await? {
            report(Finding::Damaged { name, problem }).await;
        }
        let mut pages = self.pages();
        while let Some(mut page) = pages.next().await? {
            let state = self.state();
            page.retain(|(_, found)| state.is_archived(found));
            let count = page.len() as u64;
            let mut is_fresh = false;
            for (key, found) in page {
                let mut missing_blobs = self.count_missing(&catalog, &damage, &found).await?;
                if missing_blobs > 0 && !is_fresh {
                    // The ref may have been archived since the listing.
                    (catalog, is_fresh) = (self.reader.refresh().await?, true);
                    missing_blobs = self.count_missing(&catalog, &damage, &found).await?;
                }
                if missing_blobs > 0 && self.is_still_archived(&key, &found).await? {
                    report(Finding::Incomplete { key, missing_blobs }).await;
                }
            }
            report(Finding::Refs(count)).await;
        }
        Ok(repairs)
    }

    async fn count_missing(
        &self,
        catalog: &Catalog,
        damage: &Damage,
        found: &Ref,
    ) -> anyhow::Result<u64> {
        let Ok(closure) = closure_of(&*self.parts.blobs, catalog, found).await else {
            return Ok(1);
        };
        let is_intact =
            |pack, blob| !damage.packs.contains(&pack) && !damage.entries.contains(&(pack, blob));
        Ok(catalog.missing(&closure, &is_intact).await?.len() as u64)
    }

    async fn is_still_archived(&self, key: &RefKey, found: &Ref) -> anyhow::Result<bool> {
        self.parts.consensus.barrier().await?;
        let now = self.parts.consensus.applied_ref(key)?;
        Ok(now.is_some_and(|now| {
            (now.revision, now.without) == (found.revision, found.without)
                && self.state().is_archived(&now)
        }))
    }
}
