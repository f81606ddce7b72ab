//! The initial state of a new cluster that is recovered from the survivors of an old one.

use std::collections::BTreeSet;

use weir_core::{ClusterId, NodeId};

use super::begin_epoch;
use crate::{ClusterState, MemberStatus};

impl ClusterState {
    /// Returns this state with a new cluster ID and only the surviving members.
    ///
    /// Survivors stay in the node table and the live epochs although they have not rejoined yet.
    /// They therefore count as down, and no ref is withdrawn because of a blob that only they hold.
    /// The other members are not marked as removed, so one that reappears can still join with its
    /// blobs.
    #[must_use]
    pub fn recovered(mut self, cluster: ClusterId, survivors: &BTreeSet<NodeId>) -> Self {
        self.cluster = Some(cluster);
        let dropped = self.members.keys().filter(|id| !survivors.contains(id));
        self.blob_purges.recover(dropped.copied());
        self.members.retain(|id, _| survivors.contains(id));
        let mut rows = self.members.values();
        let has_owner = rows.any(|row| row.status == MemberStatus::Active);
        for row in self.members.values_mut() {
            row.boot = 0;
            if !has_owner {
                row.status = MemberStatus::Active;
            }
        }
        let owners = self.members.iter();
        let owners = owners.filter(|(_, row)| row.status == MemberStatus::Active);
        let owners = owners.map(|(id, _)| id);
        let is_current = self
            .epochs
            .last()
            .is_some_and(|plan| plan.nodes.keys().eq(owners));
        if !is_current {
            begin_epoch(&mut self);
        }
        self.retention.damaged.is_unchecked |= self.retention.pinned > 0 && self.has_lost_owner();
        self
    }
}
