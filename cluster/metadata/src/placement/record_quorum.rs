//! Quorums of action results and key-value entries, which are records on the owners of a slot.
//!
//! A record is written to a majority of its owners, and is read from enough of them to overlap any
//! majority. Neither number depends on `write_quorum`, so a lookup survives the loss of any minority,
//! and a change of that setting cannot make a reader miss a write.
//!
//! Releases before cluster version 15 wrote a record to W owners, and read it from R−W+1. Until
//! [`Command::AdoptMajorities`](crate::Command::AdoptMajorities), the quorums are therefore large
//! enough for both rules. If records may have fewer copies than a majority, that command starts an
//! epoch, whose handoff copies them to all owners before the larger read quorum ends.

use weir_core::Epoch;

use super::REPLICA_LIMIT;
use crate::ClusterState;

/// The numbers of a slot's owners in one epoch that a lookup and an update need.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RecordQuorum {
    /// Number of owners that must respond. An update begins with a lookup.
    pub read: usize,
    /// Number of owners that must store an update.
    pub write: usize,
}

impl RecordQuorum {
    /// Returns the quorums of a slot that has `owners` owners in `epoch`.
    #[must_use]
    pub fn of(state: &ClusterState, epoch: Epoch, owners: usize) -> Self {
        let majority = Self::majority(owners);
        if state.majorities_since.is_some_and(|since| since <= epoch) {
            return majority;
        }
        let earlier = Self::writing_to(state.settings.write_quorum as usize, owners);
        Self {
            read: majority.read.max(earlier.read),
            write: majority.write.max(earlier.write),
        }
    }

    /// Returns the quorums after owners were removed from the cluster, so that only `members`
    /// remain. A removed owner never responds again, so all that remain form a quorum if they are
    /// too few. The exception is the current epoch, in which an update always needs all its copies.
    #[must_use]
    pub fn among(self, members: usize, is_current: bool) -> Self {
        let read = self.read.min(members);
        if is_current {
            Self {
                read: read.max(1),
                ..self
            }
        } else {
            Self {
                read,
                write: self.write.min(members),
            }
        }
    }

    fn majority(owners: usize) -> Self {
        Self::writing_to(owners / 2 + 1, owners)
    }

    fn writing_to(copies: usize, owners: usize) -> Self {
        let write = copies.clamp(1, owners.max(1));
        let read = owners + 1 - write;
        Self { read, write }
    }
}

impl ClusterState {
    /// Returns `true` if lookups need more owners than overlap a majority, because an earlier release
    /// may have written records to fewer owners than a majority.
    #[must_use]
    pub(crate) fn has_minority_records(&self) -> bool {
        self.epochs.iter().any(|plan| {
            let owners = (plan.replicas as usize).min(REPLICA_LIMIT);
            let owners = owners.min(plan.nodes.len());
            RecordQuorum::of(self, plan.epoch, owners).read > RecordQuorum::majority(owners).read
        })
    }
}
