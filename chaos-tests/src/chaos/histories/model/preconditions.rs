//! The steps that are possible in a state.

use super::{Cluster, Model, REPLICAS};
use crate::chaos::histories::{
    releases::{Build, Release},
    step::{MAX_MEMBERS, Step},
};

impl Model {
    /// Returns `true` if the manual permits the step in this state, and the step has a target.
    pub fn allows(&self, step: Step) -> bool {
        let Cluster {
            members,
            pins,
            pullable,
            has_archive,
            ..
        } = &self.cluster;
        let all_up = self.down.is_none();
        let is_purged = |release: Release| {
            release
                .files()
                .any(|file| self.cluster.purges.contains(&file))
        };
        // A purge is pending while a member is down, and rejects uploads of its chunks until then.
        let may_be_rejected = |release: Release| {
            let mut purged = self.cluster.purges.iter();
            self.down.is_some()
                && purged.any(|blob| release.files().any(|file| file.is_chunk_of(*blob)))
        };
        match step {
            Step::Push(it) | Step::Release(it) if may_be_rejected(it) => false,
            Step::Push(_) | Step::Rules(_) | Step::Check | Step::Backup | Step::Wait(_) => true,
            Step::PushFailure(_) | Step::PushRebuild(_) | Step::PushBad(_) => true,
            Step::MergeRequest(it) | Step::MergeRequestFailure(it) => !is_purged(it),
            Step::RelayBad(it) | Step::MergeRequestRelay(it) => {
                self.past.pushed.contains(&(it, Build::Bad))
            }
            Step::Revert => self
                .past
                .pushed
                .iter()
                .any(|(_, build)| *build == Build::Bad),
            Step::Lift => !self.cluster.builds.blocked.is_empty(),
            Step::Fill => !self.pushed.is_empty(),
            Step::Release(it) => !is_purged(it),
            Step::Pin(it) => self.pushed.contains(&it) && !pins.contains(&it) && !is_purged(it),
            Step::Unpin(it) => pins.contains(&it),
            Step::Purge(file) => !file.releases().is_disjoint(&self.pushed),
            // The model tracks one build per export, but a merge request would add a second
            // instance to this export.
            Step::Export(it) => {
                pullable.contains(&it) && self.merge_requests.iter().all(|(other, _)| *other != it)
            }
            Step::Import(it) | Step::ImportPartial(it) => self.exports.contains_key(&it),
            Step::Stop(it) | Step::Kill(it) | Step::Partition(it) | Step::Drain(it) => {
                all_up && *members >= 3 && it <= *members
            }
            Step::Restart(it) => all_up && it <= *members,
            Step::Start | Step::Remove | Step::Replace => !all_up,
            Step::Join => all_up && *members < MAX_MEMBERS,
            Step::Rejoin => all_up && *members < MAX_MEMBERS && self.outsiders > 0,
            Step::Clock(seconds) => seconds != self.clock,
            Step::Rot(it) => all_up && pullable.contains(&it),
            Step::Snapshot => all_up,
            Step::Rollback => self.snapshot.is_some(),
            Step::Restore => self.backup.is_some(),
            Step::Recover(it) => *members >= 3 && it <= *members && self.down != Some(it),
            Step::Reinit => all_up && *members <= REPLICAS,
            Step::ReinitFromBackup => self.allows(Step::Reinit) && self.backup.is_some(),
            Step::Archive => !has_archive,
            Step::TakeOver => self.bucket_is_used && !self.writes_bucket,
            Step::Sync | Step::Collect => *has_archive,
            Step::BringBack(it) => {
                *has_archive && self.recoverable.contains(&it) && !self.cluster.is_pinned(it)
            }
            Step::Standby => self.bucket_has_backup && self.standby.is_none(),
            Step::FailOver => self.standby.is_some(),
            Step::Rebuild | Step::TruncateBackup => self.bucket_has_backup,
            Step::Flip(file) | Step::Truncate(file) | Step::Delete(file) => {
                !file.releases().is_disjoint(&self.archived)
            }
            Step::Repair => *has_archive && self.bucket_is_damaged,
            Step::Hold(_) => all_up && self.writes_bucket && !self.is_holding,
            Step::Interrupt(_) => self.is_holding && self.allows(step.effect()),
        }
    }
}
