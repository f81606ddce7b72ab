//! The steps of a history and their text format.

use std::fmt;

use super::releases::{Build, File, Release, Releases};

/// One more than the number of replicas, so that blobs move between nodes.
pub(crate) const MAX_MEMBERS: usize = 4;

/// The offset of a skewed clock. S3 accepts requests with a skew of up to 15 minutes.
const CLOCK_SECONDS: i64 = 600;

const WAIT_HOURS: [u32; 4] = [5, 2 * 24, 40 * 24, 270 * 24];

/// One action of a history. Nodes are identified by their position among the members, starting at
/// 1, so a step keeps its meaning when earlier steps are removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Pushes the original build.
    Push(Release),
    PushFailure(Release),
    /// Pushes a successful build whose bytes differ from the original's.
    PushRebuild(Release),
    /// Pushes the bad build with a leaked token.
    PushBad(Release),
    /// Pushes the bad build without the leaked token, like an uncompromised runner that has pulled
    /// it.
    RelayBad(Release),
    /// Pushes a successful build in the instance of merge requests, which falls back to the default
    /// instance.
    MergeRequest(Release),
    MergeRequestFailure(Release),
    /// Pushes the bad build in the instance of merge requests, like an uncompromised runner that
    /// has pulled it.
    MergeRequestRelay(Release),
    /// Reverts what the leaked token has changed.
    Revert,
    /// Allows the reverted builds to be pushed again.
    Lift,
    Pin(Release),
    /// Pushes the original build and pins it.
    Release(Release),
    Unpin(Release),
    /// Sets retention rules, and waits for two retention passes.
    Rules(Rules),
    /// Uploads more than the stores hold.
    Fill,
    Purge(File),
    Export(Release),
    Import(Release),
    /// Imports an export from which a file is missing.
    ImportPartial(Release),
    /// Checks all guarantees. This does not run after every step, because a pull renews leases and
    /// marks, which would hide bugs.
    Check,

    Stop(usize),
    Kill(usize),
    /// Starts the member that is down.
    Start,
    /// Kills a member and restarts it immediately.
    Restart(usize),
    /// Cuts a member off, and meanwhile withdraws a token, a ref and a blob that only this step uses.
    Partition(usize),
    Join,
    /// Drains a member and removes it.
    Drain(usize),
    /// Removes the member that is down.
    Remove,
    /// Replaces the member that is down with an empty node.
    Replace,
    /// Offsets the clocks of all nodes by this many seconds.
    Clock(i64),
    /// Advances the time by this many hours, for both running and stopped nodes.
    Wait(u32),
    /// Corrupts every copy on the nodes of the file that is unique to a release, and runs a scrub.
    Rot(Release),

    /// Copies the volumes of all members.
    Snapshot,
    /// Restores the volumes from the snapshot, and starts the members that it contains.
    Rollback,
    Backup,
    /// Merges the backup file into the running cluster.
    Restore,
    /// Kills all other members, and recovers this one.
    Recover(usize),
    /// Creates a cluster with empty state that keeps the blobs of the first member.
    Reinit,
    /// Like `Reinit`, but restores the state from the backup file.
    ReinitFromBackup,
    /// Adds a member of a former cluster, which keeps its blobs.
    Rejoin,

    /// Runs `weir archive set`.
    Archive,
    TakeOver,
    Sync,
    /// Syncs before and after a short grace period.
    Collect,
    /// Restores a release from the bucket by its name.
    BringBack(Release),
    /// Starts a second cluster from the bucket.
    Standby,
    /// Erases every volume of the cluster, and continues with the standby.
    FailOver,
    /// Erases every volume, and starts a cluster from the bucket.
    Rebuild,
    /// Flips a bit of a file in its pack.
    Flip(File),
    /// Removes the last byte of the pack that contains a file.
    Truncate(File),
    /// Deletes the pack that contains a file.
    Delete(File),
    /// Truncates the newest backup in the bucket to half its size.
    TruncateBackup,
    /// Runs `weir archive verify --repair`.
    Repair,
    /// Holds back the next request of this stage, while the following steps change pins.
    Hold(Stage),
    /// Injects a fault once that request is held, and ends it. Then the step is a `Collect`, or a
    /// `Rebuild` if the volumes were lost.
    Interrupt(Fault),
}

/// A stage of a round of archiving.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    WritePack,
    ReadPack,
    WriteBackup,
    DeletePack,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    KillLeader,
    PauseLeader,
    KillFollower,
    CutBucket,
    FreezeBucket,
    LoseVolumes,
}

/// A retention rule for all releases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rules {
    None,
    Keep,
    Archive,
    Immutable,
}

impl Step {
    /// Returns every step with every possible argument.
    pub fn all() -> Vec<Step> {
        use Step::*;
        let mut all = vec![
            Fill, Check, Start, Join, Remove, Replace, Snapshot, Rollback, Revert, Lift,
        ];
        all.extend([
            Backup,
            Restore,
            Reinit,
            ReinitFromBackup,
            Rejoin,
            Archive,
            TakeOver,
        ]);
        all.extend([
            Sync,
            Collect,
            Standby,
            FailOver,
            Rebuild,
            TruncateBackup,
            Repair,
        ]);
        all.extend(
            [
                self::Rules::None,
                self::Rules::Keep,
                self::Rules::Archive,
                self::Rules::Immutable,
            ]
            .map(Rules),
        );
        all.extend([-CLOCK_SECONDS, 0, CLOCK_SECONDS].map(Clock));
        all.extend(WAIT_HOURS.map(Wait));
        all.extend(File::SECRETS.map(Purge));
        {
            use self::{Fault::*, Stage::*};
            all.extend([WritePack, ReadPack, WriteBackup, DeletePack].map(Hold));
            all.extend([KillLeader, PauseLeader, KillFollower].map(Interrupt));
            all.extend([CutBucket, FreezeBucket, LoseVolumes].map(Interrupt));
        }
        for it in self::Release::all() {
            all.extend([Push(it), Pin(it), Release(it), Unpin(it), BringBack(it)]);
            if it.is_element() {
                all.extend([PushFailure(it), PushRebuild(it), PushBad(it), RelayBad(it)]);
                all.extend([
                    MergeRequest(it),
                    MergeRequestFailure(it),
                    MergeRequestRelay(it),
                ]);
            }
            if it != self::Release::BUILT {
                all.extend([Export(it), Import(it), ImportPartial(it), Rot(it)]);
            }
        }
        for it in File::all().filter(|file| file.is_small()) {
            all.extend([Flip(it), Truncate(it), Delete(it)]);
        }
        for it in 1..=MAX_MEMBERS {
            all.extend([
                Stop(it),
                Kill(it),
                Restart(it),
                Partition(it),
                Drain(it),
                Recover(it),
            ]);
        }
        all
    }

    /// Returns the name of the variant in kebab case.
    pub fn verb(self) -> String {
        kebab_case(self)
    }

    /// Returns the step that has the same effect on the guarantees.
    pub fn effect(self) -> Step {
        match self {
            Step::Interrupt(Fault::LoseVolumes) => Step::Rebuild,
            Step::Interrupt(_) => Step::Collect,
            _ => self,
        }
    }

    /// Returns `true` if a request to the bucket stays held during this step, which does not wait
    /// for the archive.
    pub(crate) fn keeps_hold(self) -> bool {
        use Step::*;
        matches!(self, Push(_) | Pin(_) | Release(_) | Unpin(_))
    }

    /// Returns the release that the step names, or the releases that contain the file that it
    /// names.
    pub fn releases(self) -> Releases {
        let of_file = self.file().map(File::releases).unwrap_or_default();
        of_file.into_iter().chain(self.release()).collect()
    }

    /// Returns the position of the member that the step acts on.
    pub fn position(self) -> Option<usize> {
        use Step::*;
        match self {
            Stop(it) | Kill(it) | Restart(it) | Partition(it) | Drain(it) | Recover(it) => Some(it),
            _ => None,
        }
    }

    /// Returns the build that a client pushes in this step.
    pub fn pushed(self) -> Option<(Release, Build)> {
        match self {
            Step::Push(it) | Step::Release(it) => Some((it, Build::Original)),
            Step::PushFailure(it) => Some((it, Build::Failed)),
            Step::PushRebuild(it) => Some((it, Build::Rebuilt)),
            Step::PushBad(it) | Step::RelayBad(it) => Some((it, Build::Bad)),
            _ => None,
        }
    }

    /// Returns the build that a merge request pushes in this step.
    pub(crate) fn merge_request(self) -> Option<(Release, Build)> {
        match self {
            Step::MergeRequest(it) => Some((it, Build::Rebuilt)),
            Step::MergeRequestFailure(it) => Some((it, Build::Failed)),
            Step::MergeRequestRelay(it) => Some((it, Build::Bad)),
            _ => None,
        }
    }

    fn release(self) -> Option<Release> {
        use Step::*;
        match self {
            Pin(it) | Unpin(it) | Export(it) | Import(it) | ImportPartial(it) | Rot(it)
            | BringBack(it) => Some(it),
            _ => self
                .pushed()
                .or(self.merge_request())
                .map(|(release, _)| release),
        }
    }

    fn file(self) -> Option<File> {
        use Step::*;
        match self {
            Purge(it) | Flip(it) | Truncate(it) | Delete(it) => Some(it),
            _ => None,
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let argument = match self {
            Step::Clock(seconds) => Some(format!("{seconds:+}")),
            Step::Wait(hours @ ..24) => Some(format!("{hours}h")),
            Step::Wait(hours) => Some(format!("{}d", hours / 24)),
            Step::Rules(rules) => Some(kebab_case(rules)),
            Step::Hold(stage) => Some(kebab_case(stage)),
            Step::Interrupt(fault) => Some(kebab_case(fault)),
            _ => None,
        };
        let argument = argument
            .or(self.release().map(|release| release.to_string()))
            .or(self.file().map(|file| file.to_string()))
            .or(self.position().map(|index| index.to_string()));
        out.write_str(&self.verb())?;
        argument.map_or(Ok(()), |argument| write!(out, " {argument}"))
    }
}

/// Returns the name of an enum's variant in kebab case.
fn kebab_case(variant: impl fmt::Debug) -> String {
    let mut name = String::new();
    for letter in format!("{variant:?}")
        .chars()
        .take_while(|character| *character != '(')
    {
        if letter.is_ascii_uppercase() && !name.is_empty() {
            name.push('-');
        }
        name.push(letter.to_ascii_lowercase());
    }
    name
}
