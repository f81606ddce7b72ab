//! The steps of a history, and their text.

use std::fmt;

use super::releases::{Build, File, Release, Releases};

/// One more than the number of replicas, so that blobs move between nodes.
pub(super) const MAX_MEMBERS: usize = 4;

/// Offset of a wrong clock. S3 accepts requests that are up to 15 minutes off.
const CLOCK_SECONDS: i64 = 600;

const WAIT_HOURS: [u32; 4] = [5, 2 * 24, 40 * 24, 270 * 24];

/// Nodes are named by their position among the members, from 1, so a step keeps its meaning when
/// earlier steps are removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Pushes the original build.
    Push(Release),
    PushFailure(Release),
    /// Pushes a successful build whose bytes differ from the original's.
    PushRebuild(Release),
    /// Pushes the bad build with a leaked token.
    PushBad(Release),
    /// Pushes the bad build without that token, as a sound runner does that has pulled it.
    RelayBad(Release),
    /// Pushes a successful build in the instance of merge requests, which falls back to the default
    /// instance.
    MergeRequest(Release),
    MergeRequestFailure(Release),
    /// Pushes the bad build there, as a sound runner does that has pulled it.
    MergeRequestRelay(Release),
    /// Reverts what the leaked token has changed.
    Revert,
    /// Allows the reverted builds to be pushed again.
    Lift,
    Pin(Release),
    /// Pushes and pins.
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
    /// Checks all promises. It is not done after every step, because a pull renews leases and
    /// marks, and would hide faults.
    Check,

    Stop(usize),
    Kill(usize),
    /// Starts the member that is down.
    Start,
    /// Kills a member and starts it at once.
    Restart(usize),
    Join,
    /// Drains a member and removes it.
    Drain(usize),
    /// Removes the member that is down.
    Remove,
    /// Replaces the member that is down by an empty one.
    Replace,
    /// Sets the clocks of all nodes so many seconds off.
    Clock(i64),
    /// Lets so many hours pass, for running and for stopped nodes.
    Wait(u32),
    /// Damages every copy of a release's own file on the nodes, and scrubs.
    Rot(Release),

    /// Copies the volumes of all members.
    Snapshot,
    /// Starts the members of the snapshot from it.
    Rollback,
    Backup,
    /// Merges the backup file into the running cluster.
    Restore,
    /// Kills all other members, and recovers this one.
    Recover(usize),
    /// Creates a cluster without state on the blobs of the first member.
    Reinit,
    /// The same, with the state of the backup file.
    ReinitFromBackup,
    /// A member of a former cluster joins with its blobs.
    Rejoin,

    /// `weir archive set`.
    Archive,
    TakeOver,
    Sync,
    /// Syncs before and after a short grace period.
    Collect,
    /// Restores a release from the bucket by its name.
    BringBack(Release),
    /// Starts a second cluster from the bucket.
    Standby,
    /// Loses every volume of the cluster, and continues with the standby.
    FailOver,
    /// Loses every volume, and starts a cluster from the bucket.
    Rebuild,
    /// Flips a bit of a file in its pack.
    Flip(File),
    /// Removes the last byte of the pack that has a file.
    Truncate(File),
    /// Deletes the pack that has a file.
    Delete(File),
    /// Cuts the newest backup in the bucket in half.
    TruncateBackup,
    /// `weir archive verify --repair`.
    Repair,
}

/// A retention rule for all releases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rules {
    None,
    Keep,
    Archive,
    Immutable,
}

impl Step {
    /// Every step, with every argument.
    pub(super) fn all() -> Vec<Step> {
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
            all.extend([Stop(it), Kill(it), Restart(it), Drain(it), Recover(it)]);
        }
        all
    }

    /// Its name in kebab case.
    pub(super) fn verb(self) -> String {
        let mut verb = String::new();
        for letter in format!("{self:?}").chars().take_while(|it| *it != '(') {
            if letter.is_ascii_uppercase() && !verb.is_empty() {
                verb.push('-');
            }
            verb.push(letter.to_ascii_lowercase());
        }
        verb
    }

    /// The releases that its argument stands for.
    pub(super) fn releases(self) -> Releases {
        let of_file = self.file().map(File::releases).unwrap_or_default();
        of_file.into_iter().chain(self.release()).collect()
    }

    /// The member that it acts on.
    pub(super) fn position(self) -> Option<usize> {
        use Step::*;
        match self {
            Stop(it) | Kill(it) | Restart(it) | Drain(it) | Recover(it) => Some(it),
            _ => None,
        }
    }

    /// Returns the build that a client pushes in this step.
    pub(super) fn pushed(self) -> Option<(Release, Build)> {
        match self {
            Step::Push(it) | Step::Release(it) => Some((it, Build::Original)),
            Step::PushFailure(it) => Some((it, Build::Failed)),
            Step::PushRebuild(it) => Some((it, Build::Rebuilt)),
            Step::PushBad(it) | Step::RelayBad(it) => Some((it, Build::Bad)),
            _ => None,
        }
    }

    /// Returns the build that a merge request pushes in this step.
    pub(super) fn merge_request(self) -> Option<(Release, Build)> {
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
            Step::Rules(rules) => Some(format!("{rules:?}").to_lowercase()),
            _ => None,
        };
        let argument = argument
            .or(self.release().map(|it| it.to_string()))
            .or(self.file().map(|it| it.to_string()))
            .or(self.position().map(|it| it.to_string()));
        out.write_str(&self.verb())?;
        argument.map_or(Ok(()), |argument| write!(out, " {argument}"))
    }
}
