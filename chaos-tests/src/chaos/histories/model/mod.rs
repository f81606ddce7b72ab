//! Tracks what Weir has guaranteed so far, and which steps are possible. The model does no I/O.
//!
//! The model does not predict what a cluster stores, because eviction and archiving run in the
//! background. It records guarantees instead. A command that exits with 0 creates a guarantee, and
//! only an operator's decision or damage to a release's own data ends it. If the result of a step
//! is uncertain, the model guarantees nothing.
//!
//! [`builds`] tracks which build each key points to, and `expectations` defines how a step may
//! change that.

pub mod builds;
mod expectations;
mod preconditions;

use std::collections::{BTreeMap, BTreeSet};

use self::builds::{ClusterBuilds, PastBuilds};
pub use self::builds::{Key, Listing};
use super::{
    history::History,
    releases::{Build, File, Release, Releases},
    step::{Rules, Step},
};

/// In a cluster of up to this many members, every member stores every blob.
const REPLICAS: usize = 3;

#[derive(Clone, Default, PartialEq)]
pub struct Model {
    pub cluster: Cluster,
    /// The position of the member that is down.
    pub down: Option<usize>,
    /// The number of members of former clusters that still have their blobs.
    outsiders: usize,
    clock: i64,
    pub(crate) waited_hours: u32,
    snapshot: Option<Cluster>,
    backup: Option<Cluster>,
    standby: Option<Cluster>,
    pub(crate) exports: BTreeMap<Release, Build>,
    past: PastBuilds,

    pub(crate) has_short_grace: bool,
    bucket_is_used: bool,
    bucket_has_backup: bool,
    pub(crate) bucket_is_damaged: bool,
    /// `true` if the cluster owns the archive and knows its entire history.
    pub(crate) writes_bucket: bool,
    /// `true` if a request to the bucket is held, or the next one of its stage will be.
    is_holding: bool,
    /// Releases that a cluster which starts from the bucket must serve.
    pub archived: Releases,
    /// Releases that were archived within the grace period.
    pub(crate) recoverable: Releases,

    /// Releases that have ever been pushed.
    pushed: Releases,
    /// Builds that merge requests have ever pushed.
    pub merge_requests: BTreeSet<(Release, Build)>,
    /// Releases that are present even without protection, because no store has had to evict them.
    cached: Releases,
    was_filled: bool,
    /// Releases that contain a purged file, or may depend on damaged data in the bucket. Nothing is
    /// guaranteed for them.
    pub(crate) tainted: Releases,
    /// `true` if a recovery may have lost chunk lists. A purge cannot find chunks that are in no
    /// list.
    pub(crate) has_unlisted_chunks: bool,
}

/// The guarantees that are part of a cluster's state, and are therefore copied with it.
#[derive(Clone, Default, PartialEq)]
pub struct Cluster {
    pub members: usize,
    /// Releases that must be listed as pinned, even if they are damaged.
    pub pins: Releases,
    /// Releases for which a pull must succeed.
    pub pullable: Releases,
    /// Releases that were pushed under the current retention rule.
    retained: Releases,
    has_rule: bool,
    pub purges: BTreeSet<File>,
    pub has_archive: bool,
    builds: ClusterBuilds,
}

/// What the operator learned from a step. The default is plain success.
#[derive(Default)]
pub struct Outcome {
    /// `true` if the command failed, which is allowed in this state, or the fault had no target.
    pub has_failed: bool,
    /// `true` if the operator followed the advice to restore the bucket's newest backup.
    pub has_merged: bool,
    /// Releases that a restore reported as lost, or whose bytes a fault damaged.
    pub lost: Releases,
    /// The refs after the step. Without them, the model assumes the likeliest result.
    pub listing: Option<Listing>,
}

impl Model {
    pub fn new(history: &History) -> Model {
        let mut model = Model::default();
        model.cluster.members = history.nodes;
        model.has_short_grace = history.has_short_grace;
        model
    }

    /// Returns `true` if pinning the release must succeed.
    pub(crate) fn can_pin(&self, release: Release) -> bool {
        self.cached.contains(&release) || self.cluster.pullable.contains(&release)
    }

    pub fn apply(&mut self, step: Step, outcome: &Outcome) {
        self.is_holding = matches!(step, Step::Hold(_)) || (self.is_holding && step.keeps_hold());
        let step = step.effect();
        let was_pullable = self.cluster.pullable.clone();
        let listing = outcome.listing.clone();
        let listing = listing.unwrap_or_else(|| self.likely_listing(step, outcome));
        self.follow_builds(step, outcome, &listing);
        if outcome.has_merged {
            self.merge(&self.archived.clone());
        }
        if !outcome.has_failed {
            self.change(step, &outcome.lost);
        }
        self.adopt(listing);
        self.end_dependent_guarantees(&was_pullable);
    }

    fn change(&mut self, step: Step, lost: &Releases) {
        let cluster = &mut self.cluster;
        match step {
            Step::Check | Step::Repair | Step::ImportPartial(_) | Step::Restart(_) => {}
            Step::Hold(_) | Step::Interrupt(_) | Step::Partition(_) => {}
            // What these steps guarantee depends on the build that is stored: see `follow_builds`.
            Step::Push(_)
            | Step::PushFailure(_)
            | Step::PushRebuild(_)
            | Step::PushBad(_)
            | Step::RelayBad(_)
            | Step::Import(_)
            | Step::Revert
            | Step::Lift => {}
            Step::MergeRequest(_) | Step::MergeRequestFailure(_) | Step::MergeRequestRelay(_) => {
                self.merge_requests.extend(step.merge_request());
            }
            Step::Pin(it) | Step::Release(it) => cluster.pin(it),
            Step::Unpin(it) => {
                cluster.pins.remove(&it);
                self.archived.remove(&it);
            }
            Step::Rules(Rules::None) => cluster.forget_rule(),
            Step::Rules(_) => cluster.has_rule = true,
            Step::Fill => (self.was_filled, self.cached) = (true, Releases::new()),
            Step::Purge(file) => self.purge(file),
            Step::Export(it) => self.exports.extend([(it, cluster.build(it))]),
            Step::Stop(it) | Step::Kill(it) => self.down = Some(it),
            Step::Start | Step::Replace => self.down = None,
            Step::Join => cluster.members += 1,
            Step::Rejoin => {
                (cluster.members, self.outsiders) = (cluster.members + 1, self.outsiders - 1)
            }
            Step::Drain(_) | Step::Remove => {
                (cluster.members, self.down) = (cluster.members - 1, None)
            }
            Step::Clock(seconds) => self.clock = seconds,
            // Grace periods may have ended.
            Step::Wait(hours) => {
                self.waited_hours += hours;
                self.recoverable = &self.recoverable & &self.archived;
                self.past.restorable.clear();
            }
            Step::Rot(it) => {
                self.cached.remove(&it);
                if !(self.writes_bucket && self.archived.contains(&it)) {
                    cluster.pullable.remove(&it);
                }
            }
            Step::Snapshot => self.snapshot = Some(cluster.clone()),
            Step::Rollback => {
                let snapshot = self.snapshot.clone();
                self.continue_as(snapshot.clone().unwrap_or_default(), 0);
                self.snapshot = snapshot;
            }
            Step::Backup => self.backup = Some(cluster.clone()),
            Step::Restore => {
                let backup = self.backup.clone().unwrap_or_default();
                cluster.has_archive |= backup.has_archive;
                self.merge(&(&backup.pins - lost));
            }
            Step::Recover(_) => {
                let mut recovered = cluster.clone();
                if cluster.members > REPLICAS {
                    recovered.pullable.clear();
                    self.has_unlisted_chunks = true;
                }
                self.shrink_to_one(recovered);
            }
            Step::Reinit => self.shrink_to_one(Cluster::default()),
            Step::ReinitFromBackup => {
                let mut restored = self.backup.clone().unwrap_or_default();
                // The backup may predate the archiving of a release, after which nodes may evict
                // it.
                if self.bucket_is_used {
                    restored.pullable.clear();
                }
                self.shrink_to_one(restored);
            }
            Step::Archive | Step::TakeOver => {
                cluster.has_archive = true;
                self.writes_bucket = !self.bucket_is_used;
                self.bucket_is_used = true;
            }
            Step::Sync | Step::Collect => {
                (self.writes_bucket, self.bucket_has_backup) = (true, true);
                for release in &cluster.pins & &cluster.pullable {
                    self.archived.insert(release);
                    self.past.archived.insert(release, cluster.build(release));
                }
                if !self.has_short_grace {
                    self.recoverable.extend(&self.archived);
                }
            }
            Step::BringBack(it) => self.merge(&[it].into()),
            Step::Standby => self.standby = Some(self.restored_from_bucket()),
            Step::FailOver => {
                let standby = self.standby.take().unwrap_or_default();
                self.continue_as(standby, 0);
            }
            Step::Rebuild => self.continue_as(self.restored_from_bucket(), 0),
            Step::Flip(_) | Step::Truncate(_) | Step::Delete(_) => {
                // A release that is first pushed later stays guaranteed: it must not reuse damaged
                // data.
                self.tainted.extend(lost & &self.pushed);
                self.bucket_is_damaged = true;
            }
            Step::TruncateBackup => {
                (self.bucket_has_backup, self.bucket_is_damaged) = (false, true);
                (self.archived, self.recoverable) = Default::default();
            }
        }
    }

    /// Records that a successful build was stored with all its blobs, which also heals a damaged
    /// pin.
    fn store(&mut self, release: Release) {
        self.cached.extend((!self.was_filled).then_some(release));
        let cluster = &mut self.cluster;
        cluster.retained.extend(cluster.has_rule.then_some(release));
        cluster.pullable.insert(release);
    }

    fn purge(&mut self, file: File) {
        self.cluster.purges.insert(file);
        self.tainted.extend(file.releases());
        let copies = [&mut self.snapshot, &mut self.backup, &mut self.standby];
        for cluster in copies.into_iter().flatten().chain([&mut self.cluster]) {
            cluster.pins = &cluster.pins - &file.releases();
        }
    }

    /// Records a restore into the running cluster, which may also replace the cluster's rules.
    fn merge(&mut self, pins: &Releases) {
        pins.iter().for_each(|release| self.cluster.pin(*release));
        self.cluster.forget_rule();
        self.cluster.builds.merge(&self.past);
    }

    fn restored_from_bucket(&self) -> Cluster {
        Cluster {
            members: 1,
            pins: self.archived.clone(),
            pullable: self.archived.clone(),
            has_archive: true,
            builds: ClusterBuilds::from_bucket(&self.past),
            ..Cluster::default()
        }
    }

    fn shrink_to_one(&mut self, cluster: Cluster) {
        let outsiders = self.outsiders + self.cluster.members - 1;
        self.continue_as(
            Cluster {
                members: 1,
                ..cluster
            },
            outsiders,
        );
    }

    fn continue_as(&mut self, cluster: Cluster, outsiders: usize) {
        (self.cluster, self.outsiders) = (cluster, outsiders);
        (self.down, self.snapshot, self.writes_bucket) = (None, None, false);
        self.cached.clear();
        self.past.restorable.clear();
    }

    /// Removes the guarantees that depended on a guarantee which the step has ended.
    fn end_dependent_guarantees(&mut self, was_pullable: &Releases) {
        self.forget_blocked_builds();
        let protected = &self.cluster.pins | &self.cluster.retained;
        self.cluster.pullable = &self.cluster.pullable & &protected;
        let sets = [
            &mut self.archived,
            &mut self.recoverable,
            &mut self.cached,
            &mut self.past.restorable,
        ];
        for set in sets.into_iter().chain([&mut self.cluster.pullable]) {
            *set = &*set - &self.tainted;
        }
        // A backup contains no blobs, and a snapshot may rely on the bucket for them.
        let ended = was_pullable - &self.cluster.pullable;
        let snapshot = self.snapshot.as_mut();
        let snapshot = snapshot.filter(|cluster| cluster.has_archive);
        for copy in snapshot.into_iter().chain(&mut self.backup) {
            copy.pullable = &copy.pullable - &ended;
        }
        if let Some(standby) = &mut self.standby {
            standby.pullable = &standby.pullable & &self.archived;
        }
    }
}

impl Cluster {
    fn pin(&mut self, release: Release) {
        self.pins.insert(release);
        self.pullable.insert(release);
    }

    fn forget_rule(&mut self) {
        (self.has_rule, self.retained) = (false, Releases::new());
    }
}
