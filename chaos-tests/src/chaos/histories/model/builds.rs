//! Tracks the build that each key points to.
//!
//! The operator lists the refs after every step. If the listing meets the model's
//! expectations, the model adopts it. A step with several correct results
//! therefore does not weaken the checks of later steps.

use std::collections::{BTreeMap, BTreeSet};

use super::{Cluster, Model, Outcome};
use crate::chaos::histories::{
    releases::{Build, Release, Releases},
    step::{Rules, Step},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key {
    Strong,
    Weak,
}

/// The refs of the releases that have several builds.
#[derive(Clone, Default, PartialEq)]
pub struct Listing {
    pub builds: BTreeMap<(Release, Key), Build>,
    /// The pinned releases. A restore can bring back pins that the model does not guarantee.
    pub pinned: Releases,
}

/// The part of a cluster's state that decides what a push or a revert does.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct ClusterBuilds {
    pub listing: Listing,
    /// The keys whose current build comes from the leaked token, and the build that each had before.
    pub poisoned: BTreeMap<(Release, Key), Option<Build>>,
    /// The releases whose bad build is certainly blocked.
    pub blocked: Releases,
    pub may_have_blocks: bool,
    pub is_immutable: bool,
    pub may_be_immutable: bool,
}

/// What has happened to builds in any cluster of the history.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct PastBuilds {
    pub pushed: BTreeSet<(Release, Build)>,
    pub pinned: BTreeSet<(Release, Build)>,
    /// The build that each release had when it was last archived.
    pub archived: BTreeMap<Release, Build>,
    /// The poisoned releases whose previous build is certainly still on the nodes.
    pub restorable: Releases,
    pub had_blocks: bool,
    had_immutable_rule: bool,
    had_evictions: bool,
}

impl Key {
    /// Returns both keys of every release that has several builds.
    pub fn all() -> impl Iterator<Item = (Release, Key)> {
        let elements = Release::all().filter(|release| release.is_element());
        elements.flat_map(|release| [(release, Key::Strong), (release, Key::Weak)])
    }
}

impl Listing {
    pub fn get(&self, release: Release, key: Key) -> Option<Build> {
        self.builds.get(&(release, key)).copied()
    }
}

impl Cluster {
    /// Returns the build that a pull of a release must get, if it is a hit.
    pub fn build(&self, release: Release) -> Build {
        self.held(release, Key::Strong).unwrap_or(Build::Original)
    }

    /// Returns the pinned releases that have the bad build. A revert must not change them.
    pub(crate) fn pinned_bad_builds(&self) -> Releases {
        Release::all()
            .filter(|release| self.is_pinned(*release) && self.build(*release) == Build::Bad)
            .collect()
    }

    /// Returns `true` if the leaked token has certainly set the strong key of a release.
    pub(crate) fn is_poisoned(&self, release: Release) -> bool {
        self.builds.poisoned.contains_key(&(release, Key::Strong))
    }

    pub fn held(&self, release: Release, key: Key) -> Option<Build> {
        self.builds.listing.get(release, key)
    }

    pub(crate) fn is_pinned(&self, release: Release) -> bool {
        self.pins.contains(&release) || self.builds.listing.pinned.contains(&release)
    }
}

impl ClusterBuilds {
    pub(crate) fn from_bucket(past: &PastBuilds) -> ClusterBuilds {
        let mut builds = ClusterBuilds::default();
        for (release, build) in &past.archived {
            builds
                .listing
                .builds
                .insert((*release, Key::Strong), *build);
        }
        builds.merge(past);
        builds
    }

    /// Records a restore, which may bring back any earlier rule or block.
    pub(crate) fn merge(&mut self, past: &PastBuilds) {
        (self.is_immutable, self.may_be_immutable) = (false, past.had_immutable_rule);
        self.may_have_blocks = past.had_blocks;
    }
}

impl Model {
    /// Returns the build of an archived release that the bucket must contain.
    pub(crate) fn archived_build(&self, release: Release) -> Build {
        self.past.archived[&release]
    }

    /// Ends the guarantees for the builds that a step has replaced, and adds them for the new
    /// builds.
    pub(crate) fn follow_builds(&mut self, step: Step, outcome: &Outcome, listing: &Listing) {
        for (release, key) in Key::all() {
            let new = listing.get(release, key);
            if new != self.cluster.held(release, key) {
                self.follow_key(step, release, key, new);
            }
        }
        let pushed = match step {
            Step::Import(it) => Some((it, self.exports[&it])),
            _ => step.pushed(),
        };
        if let Some((release, build)) = pushed {
            self.pushed.insert(release);
            self.past.pushed.insert((release, build));
            let is_stored =
                !release.is_element() || listing.get(release, Key::Strong) == Some(build);
            if is_stored && build != Build::Failed && !outcome.has_failed {
                self.store(release);
            }
        }
        let builds = &mut self.cluster.builds;
        let past = &mut self.past;
        builds.listing = listing.clone();
        match step {
            Step::Rules(rules) => {
                builds.is_immutable = rules == Rules::Immutable;
                builds.may_be_immutable = builds.is_immutable;
                past.had_immutable_rule |= builds.is_immutable;
            }
            Step::Revert => (builds.may_have_blocks, past.had_blocks) = (true, true),
            Step::Lift => (builds.may_have_blocks, builds.blocked) = (false, Releases::new()),
            Step::Fill => (past.restorable, past.had_evictions) = (Releases::new(), true),
            Step::Rot(it) => _ = past.restorable.remove(&it),
            _ => {}
        }
    }

    /// Returns `true` if a member that is down may have the last copy of a previous build, because
    /// the others may have evicted it. A revert then cannot finish.
    pub(crate) fn may_defer_revert(&self) -> bool {
        self.down.is_some() && self.past.had_evictions
    }

    /// Adopts a listing as the state of the current cluster, which the step may have replaced.
    pub(crate) fn adopt(&mut self, listing: Listing) {
        let builds = &mut self.cluster.builds;
        builds
            .poisoned
            .retain(|key, _| listing.builds.get(key) == Some(&Build::Bad));
        builds.listing = listing;
        let pinned = Release::all().filter(|release| self.cluster.is_pinned(*release));
        self.past
            .pinned
            .extend(pinned.map(|release| (release, self.cluster.build(release))));
    }

    /// Ends the bucket's guarantees for bad builds that a revert may have blocked, because a
    /// restore does not bring those back. A build that the cluster has pinned keeps its guarantees.
    pub(crate) fn forget_blocked_builds(&mut self) {
        if !self.cluster.builds.may_have_blocks {
            return;
        }
        let pinned = self.cluster.pinned_bad_builds();
        for (release, build) in &self.past.archived {
            if *build == Build::Bad && !pinned.contains(release) {
                self.archived.remove(release);
                self.recoverable.remove(release);
            }
        }
    }

    fn follow_key(&mut self, step: Step, release: Release, key: Key, new: Option<Build>) {
        let is_poisoning = step == Step::PushBad(release) && new == Some(Build::Bad);
        if is_poisoning {
            let old = self.cluster.held(release, key);
            self.cluster.builds.poisoned.insert((release, key), old);
        }
        // A ref that disappears keeps its guarantees, so that the checks report the loss.
        let is_reverted = step == Step::Revert && self.cluster.build(release) == Build::Bad;
        if key == Key::Weak || (new.is_none() && !is_reverted) {
            return;
        }
        if is_reverted && self.cluster.is_poisoned(release) && self.can_pin(release) {
            self.cluster.builds.blocked.insert(release);
        }
        let was_restorable = self.past.restorable.remove(&release);
        if self.cached.remove(&release) && is_poisoning {
            self.past.restorable.insert(release);
        }
        self.cluster.retained.remove(&release);
        // Nothing protects the blobs of the old build any longer, and these copies rely on them.
        let snapshot = self.snapshot.as_mut().filter(|cluster| cluster.has_archive);
        for cluster in snapshot
            .into_iter()
            .chain(&mut self.backup)
            .chain([&mut self.cluster])
        {
            if cluster.held(release, key) != new {
                cluster.pullable.remove(&release);
            }
        }
        if is_reverted && was_restorable {
            self.store(release);
        }
    }
}
