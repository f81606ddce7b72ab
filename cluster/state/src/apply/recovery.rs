//! The state with which the survivors of a cluster begin a new one.

use std::collections::BTreeSet;

use weir_core::{ClusterId, NodeId};

use super::begin_epoch;
use crate::{ClusterState, MemberStatus};

impl ClusterState {
    /// This state under a new cluster id, without the members that have not survived.
    ///
    /// Survivors stay in the node table and in the live epochs although they have yet to rejoin.
    /// So they count as down, and no ref is withdrawn for a blob that only they have. The others
    /// do not count as removed: one that turns up may still join with its blobs.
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
            .is_some_and(|it| it.nodes.keys().eq(owners));
        if !is_current {
            begin_epoch(&mut self);
        }
        self.retention.damaged.is_unchecked |= self.retention.pinned > 0 && self.has_lost_owner();
        self
    }
}
