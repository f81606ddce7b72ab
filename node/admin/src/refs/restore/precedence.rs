//! Decides between the value that a ref has in a backup and the one that it has in the cluster.

use tonic::Status;
use weir_metadata::{Ref, RefFlags, RefKey, blocks::bars_restore};

use crate::{refs::Refs, to_status};

const BLOCKED: &str =
    "its value was reverted and is blocked; to allow it, run `weir revert --by IDENTITY --lift`";
const FAILED: &str = "it is a failed build, which does not replace the cluster's successful one";

#[derive(PartialEq, Eq)]
pub(super) enum Precedence {
    /// The cluster's value is newer, and is replaced only by a pinned value from the backup.
    Cluster,
    /// The cluster's value is blocked, or is a failure where the backup has a success.
    Backup,
    /// The backup's value must not be restored, for the given reason.
    LeaveOut(String),
}

impl Refs {
    /// Decides whether a saved ref or the `present` one takes precedence. Updates the saved ref's
    /// flags if they had to be read.
    pub(super) async fn precedence(
        &self,
        key: &RefKey,
        saved: &mut Ref,
        present: Option<&Ref>,
    ) -> Result<Precedence, Status> {
        let is_same = |present: &Ref| present.value.digest == saved.value.digest;
        let is_in_place =
            present.is_some_and(|value| is_same(value) && value.is_pinned_at(self.cluster.now()));
        let consensus = &*self.cluster.consensus;
        if !is_in_place && bars_restore(consensus, key, saved).map_err(to_status)? {
            return Ok(Precedence::LeaveOut(BLOCKED.into()));
        }
        let Some(present) = present.filter(|value| !is_same(value)) else {
            return Ok(Precedence::Cluster);
        };
        if bars_restore(consensus, key, present).map_err(to_status)? {
            return Ok(Precedence::Backup);
        }
        let flags = tokio::try_join!(
            self.archive.flags_of(key, saved),
            self.archive.flags_of(key, present)
        );
        let (of_backup, of_cluster) = match flags {
            Ok(flags) => flags,
            Err(error) => {
                let reason = format!("it differs, and may be a failed build: {error:#}");
                return Ok(Precedence::LeaveOut(reason));
            }
        };
        saved.flags = of_backup;
        Ok(
            match [of_backup, of_cluster].map(|flags| flags.contains(RefFlags::FAILED)) {
                [true, false] => Precedence::LeaveOut(FAILED.into()),
                [false, true] if of_backup.contains(RefFlags::INSPECTED) => Precedence::Backup,
                _ => Precedence::Cluster,
            },
        )
    }
}
