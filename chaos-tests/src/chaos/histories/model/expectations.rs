//! The builds that a key may point to after a step.
//!
//! This restates the rules for pushes, reverts and restores independently of Weir's code.

use std::collections::BTreeSet;

use anyhow::{Result, anyhow};

use super::{Cluster, Key, Listing, Model, Outcome};
use crate::chaos::histories::{
    failure::Kind,
    releases::{Build, Release},
    step::Step,
};

/// The correct values of a key, with the likeliest first. `None` stands for a missing ref.
type Allowed = Vec<Option<Build>>;

impl Model {
    /// Checks the listing that follows a step. Call it before the step is applied.
    pub(crate) fn check_builds(
        &self,
        step: Step,
        outcome: &Outcome,
        listing: &Listing,
    ) -> Result<()> {
        for (release, key) in Key::all() {
            let old = self.cluster.held(release, key);
            let new = listing.get(release, key);
            let allowed = self.allowed(step, outcome, release, key);
            if !allowed.contains(&new) {
                let kind = match (key, new) {
                    (Key::Strong, Some(Build::Failed)) if is_success(old) => {
                        Kind::FailureReplacedSuccess
                    }
                    _ => Kind::WrongBuild,
                };
                let error = anyhow!(
                    "the {key:?} key of {release} had {old:?} and has {new:?}; expected one of {allowed:?}"
                );
                return Err(error.context(kind));
            }
        }
        Ok(())
    }

    /// Returns `true` if the strong key must point to a build after that build is pushed.
    pub(crate) fn must_store(&self, release: Release, build: Build) -> bool {
        !self.tainted.contains(&release) && !self.may_block_push(release, build)
    }

    /// Returns `true` if a pin or a rule may prevent a push from setting the strong key.
    pub(crate) fn may_block_push(&self, release: Release, build: Build) -> bool {
        self.may_drop(release, build)
            || (self.cluster.is_pinned(release) && self.cluster.build(release) != build)
    }

    /// Returns the builds that a merge request may get under a key. `own` is the build that its
    /// instance lists under that key.
    pub(crate) fn served_to_merge_requests(
        &self,
        release: Release,
        key: Key,
        own: Option<Build>,
    ) -> Allowed {
        let main = self.cluster.held(release, key);
        let is_reverted = own == Some(Build::Bad) && self.cluster.builds.blocked.contains(&release);
        let own = own.filter(|_| key == Key::Weak || !is_reverted);
        // The nodes may evict an archived release, and only its strong key is served from the bucket.
        let may_be_evicted = self.cluster.has_archive && !self.cached.contains(&release);
        let is_guaranteed = self.can_pin(release)
            && main == self.cluster.held(release, Key::Strong)
            && !(key == Key::Weak && may_be_evicted);
        match key {
            _ if !(is_guaranteed && is_success(main)) => vec![main, own, None],
            Key::Weak if is_success(own) && !is_reverted => vec![main, own],
            _ => vec![main],
        }
    }

    pub(crate) fn likely_listing(&self, step: Step, outcome: &Outcome) -> Listing {
        let likeliest = |(release, key)| {
            Some((
                (release, key),
                self.allowed(step, outcome, release, key)[0]?,
            ))
        };
        Listing {
            builds: Key::all().filter_map(likeliest).collect(),
            ..Listing::default()
        }
    }

    pub fn allowed(&self, step: Step, outcome: &Outcome, release: Release, key: Key) -> Allowed {
        let held = self.cluster.held(release, key);
        let held_by = |copy: &Option<Cluster>| copy.as_ref()?.held(release, key);
        let is_pinned_in = |copy: &Option<Cluster>| {
            key == Key::Strong
                && copy
                    .as_ref()
                    .is_some_and(|cluster| cluster.pins.contains(&release))
        };
        let is_archived = key == Key::Strong && self.archived.contains(&release);
        if let Some((_, build)) = step.pushed().filter(|(pushed, _)| *pushed == release) {
            return self.after_push(release, key, build);
        }
        let mut allowed = match step {
            Step::Revert => return self.after_revert(release, key),
            // An import may fail, and it only sets the strong key.
            Step::Import(it) | Step::ImportPartial(it) if it == release && key == Key::Strong => {
                [self.after_push(release, key, self.exports[&it]), vec![held]].concat()
            }
            Step::Reinit => vec![],
            Step::Rollback => vec![held_by(&self.snapshot)],
            Step::ReinitFromBackup => vec![held_by(&self.backup)],
            Step::Restore if key == Key::Strong && self.cluster.pins.contains(&release) => {
                vec![held]
            }
            Step::Restore if is_pinned_in(&self.backup) && !outcome.lost.contains(&release) => {
                vec![held_by(&self.backup)]
            }
            Step::Restore => vec![held, held_by(&self.backup)],
            Step::BringBack(it) if it == release && key == Key::Strong => {
                builds_of(&self.past.pinned, release)
            }
            Step::FailOver if is_pinned_in(&self.standby) => vec![held_by(&self.standby)],
            _ if is_archived && (step == Step::Rebuild || outcome.has_merged) => {
                vec![Some(self.archived_build(release))]
            }
            // Backups are also written in the background, so their other refs are unknown.
            _ if matches!(step, Step::FailOver | Step::Rebuild) || outcome.has_merged => {
                builds_of(&self.past.pushed, release)
            }
            _ => vec![held],
        };
        // Other checks report the loss of a ref that was guaranteed.
        allowed.push(None);
        allowed
    }

    fn after_push(&self, release: Release, key: Key, build: Build) -> Allowed {
        let unchanged = self.unchanged(release, key);
        let is_tainted = self.tainted.contains(&release);
        let is_frozen =
            key == Key::Strong && self.cluster.is_pinned(release) && self.must_stay(release);
        if is_frozen || self.must_drop(release, build) {
            unchanged
        } else if key == Key::Weak
            && build == Build::Failed
            && is_success(self.cluster.held(release, key))
        {
            // The failed build takes over the key only if the successful build has lost a blob.
            [unchanged, vec![Some(build)]].concat()
        } else if is_tainted || self.may_drop(release, build) {
            [vec![Some(build)], unchanged].concat()
        } else {
            vec![Some(build)]
        }
    }

    /// Returns `true` if a push must change neither key.
    fn must_drop(&self, release: Release, build: Build) -> bool {
        let builds = &self.cluster.builds;
        let is_protected =
            self.must_stay(release) && (build == Build::Failed || builds.is_immutable);
        (build == Build::Bad && builds.blocked.contains(&release))
            || (is_protected && self.has_other_success(release, build))
    }

    fn may_drop(&self, release: Release, build: Build) -> bool {
        let builds = &self.cluster.builds;
        let is_protected = build == Build::Failed || builds.may_be_immutable;
        (build == Build::Bad && builds.may_have_blocks)
            || (is_protected && self.has_other_success(release, build))
    }

    fn after_revert(&self, release: Release, key: Key) -> Allowed {
        let is_strong = key == Key::Strong;
        if self.past.had_blocks && self.cluster.held(release, key).is_none() {
            // An earlier revert may have removed the ref while its previous build was incomplete.
            let mut allowed = [vec![None], builds_of(&self.past.pushed, release)].concat();
            allowed.retain(|build| *build != Some(Build::Bad));
            return allowed;
        }
        if self.cluster.held(release, key) != Some(Build::Bad)
            || (is_strong && self.cluster.is_pinned(release))
        {
            return self.unchanged(release, key);
        }
        match self.cluster.builds.poisoned.get(&(release, key)) {
            Some(previous) if is_strong && self.past.restorable.contains(&release) => {
                vec![*previous]
            }
            Some(previous) => vec![*previous, None],
            // An uncompromised runner or a restore has set the key, so the model does not know its
            // first writer.
            None => [builds_of(&self.past.pushed, release), vec![None]].concat(),
        }
    }

    fn unchanged(&self, release: Release, key: Key) -> Allowed {
        let held = self.cluster.held(release, key);
        if key == Key::Strong && self.must_stay(release) {
            vec![held]
        } else {
            vec![held, None]
        }
    }

    /// Returns `true` if neither garbage collection nor a purge may remove the strong ref.
    fn must_stay(&self, release: Release) -> bool {
        self.can_pin(release)
            || self.cluster.pins.contains(&release)
            || (self.cluster.is_pinned(release) && !self.tainted.contains(&release))
    }

    fn has_other_success(&self, release: Release, build: Build) -> bool {
        let held = self.cluster.held(release, Key::Strong);
        is_success(held) && held != Some(build)
    }
}

fn is_success(build: Option<Build>) -> bool {
    build.is_some_and(|build| build != Build::Failed)
}

fn builds_of(builds: &BTreeSet<(Release, Build)>, release: Release) -> Allowed {
    let builds = builds.iter().filter(|(built, _)| *built == release);
    builds.map(|(_, build)| Some(*build)).collect()
}
