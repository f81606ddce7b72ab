//! Cluster view: members and placements at one moment, as one immutable value.
//!
//! Requests and repair read the view they began with; no request asks Raft who
//! owns a blob. Invariants:
//!
//! - placements are newest first; the first is the one that writes go to;
//! - a placement is computed once for each epoch and shared by later views;
//! - every number that a verb needs (copies, write quorum, lease) comes from
//!   here, already cut down to what the nodes allow.

use std::sync::Arc;

pub use super::watch::{at_least, watch};

use weir_core::{ClusterId, Digest, Epoch, NodeId, blob::Lease};

use super::{Placement, REACH};
use crate::{ClusterState, EpochPlan, Member, MemberStatus, placement::quorum_size::QuorumSize};

/// Members and placements, as one node knows them. Cheap to clone as `Arc<View>`.
#[derive(Debug)]
pub struct View {
    me: NodeId,
    state: Arc<ClusterState>,
    placements: Vec<Arc<Placement>>,
}

/// Nodes that may hold a blob, in the order that depends on agreement alone.
/// `weir_replication::gateway::read_order` sorts them by distance.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Holders {
    /// Owners in the current epoch.
    pub owners: Vec<NodeId>,
    /// Owners in older epochs only, newer epochs first: they hold the blob until
    /// the handoff is done.
    pub former: Vec<NodeId>,
    /// Fallback replicas, which take the copies of unavailable owners, and last the members that
    /// own nothing in this view: a newer epoch, not seen here yet, may have made them owners.
    pub fallbacks: Vec<NodeId>,
    /// `true` if an owner, current or former, has left for good: with it went a
    /// copy that the write quorum of some blobs counted on.
    pub owner_left: bool,
}

impl View {
    /// Builds the view of node `me`. Takes over the placements that `previous` has.
    #[must_use]
    pub fn from_state(me: NodeId, state: &Arc<ClusterState>, previous: Option<&Self>) -> Self {
        // Not by the epoch alone: a state that is reloaded from the leader may have another plan in it.
        let known = |plan: &EpochPlan| {
            let previous = previous?;
            let is_same = |old: &EpochPlan| {
                (old.epoch, old.replicas, &old.nodes) == (plan.epoch, plan.replicas, &plan.nodes)
            };
            let epoch = previous.state.epochs.iter().find(|old| is_same(old))?.epoch;
            let known = previous.placements.iter();
            known.clone().find(|known| known.epoch() == epoch).cloned()
        };
        let placements = state
            .epochs
            .iter()
            .rev()
            .map(|plan| known(plan).unwrap_or_else(|| Arc::new(Placement::compute(plan))))
            .collect();
        Self {
            me,
            state: Arc::clone(state),
            placements,
        }
    }

    #[must_use]
    pub fn me(&self) -> NodeId {
        self.me
    }

    #[must_use]
    pub fn cluster(&self) -> Option<ClusterId> {
        self.state.cluster
    }

    #[must_use]
    pub fn state(&self) -> &Arc<ClusterState> {
        &self.state
    }

    #[must_use]
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        self.state.members.get(&node)
    }

    /// The zone of a member; of a node that left, the zone it had.
    #[must_use]
    pub fn zone(&self, node: NodeId) -> Option<&str> {
        if let Some(member) = self.member(node) {
            return Some(&member.zone);
        }
        self.placements
            .iter()
            .find_map(|placement| Some(&*placement.zones()[placement.zone(node)?]))
    }

    /// Placements of the live epochs, newest first.
    #[must_use]
    pub fn placements(&self) -> &[Arc<Placement>] {
        &self.placements
    }

    /// The placement that writes go to; none before the cluster has begun.
    #[must_use]
    pub fn current(&self) -> Option<&Placement> {
        self.placements.first().map(|placement| &**placement)
    }

    /// The current epoch; zero before the cluster has begun.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.current().map_or(Epoch(0), Placement::epoch)
    }

    /// `true` if this node alone holds every blob, so that no peer is to be asked.
    #[must_use]
    pub fn is_alone(&self) -> bool {
        matches!(&*self.placements, [only] if only.nodes().eq([self.me]))
    }

    /// Owners of a blob in the current epoch, in ring order.
    pub fn owners(&self, digest: Digest) -> impl ExactSizeIterator<Item = NodeId> + Clone + '_ {
        // `None` and an empty placement look alike: no owners.
        let owners = self.current().map(|current| current.owners(digest.slot()));
        let count = owners.as_ref().map_or(0, ExactSizeIterator::len);
        Counted {
            inner: owners.into_iter().flatten(),
            count,
        }
    }

    #[must_use]
    pub fn owns(&self, node: NodeId, digest: Digest) -> bool {
        self.owners(digest).any(|owner| owner == node)
    }

    /// Nodes that take a blob's writes when owners are down, first to last.
    #[must_use]
    pub fn fallbacks(&self, digest: Digest) -> Vec<NodeId> {
        let current = self.current().into_iter();
        let fallbacks = current.flat_map(|current| current.fallbacks(digest.slot()));
        fallbacks.collect()
    }

    #[doc(hidden)]
    #[must_use]
    pub fn stand_ins(&self, digest: Digest) -> Vec<NodeId> {
        self.fallbacks(digest)
    }

    /// Owners of a blob that are members still. A node that was replaced stays an
    /// owner of the current epoch in name, until its successor begins the next.
    pub fn live_owners(&self, digest: Digest) -> impl Iterator<Item = NodeId> + Clone + '_ {
        self.owners(digest)
            .filter(|owner| self.member(*owner).is_some())
    }

    /// All members that may hold a blob: for reads that the owners could not serve.
    /// Nodes that left for good are not among them: waiting for their answer would
    /// make every miss indeterminate.
    #[must_use]
    pub fn holders(&self, digest: Digest) -> Holders {
        let slot = digest.slot();
        let owners: Vec<_> = self.live_owners(digest).collect();
        let is_member = |node: &NodeId| self.member(*node).is_some();
        let mut former = Vec::new();
        for placement in self.placements.iter().skip(1) {
            for node in placement.owners(slot).filter(is_member) {
                if !owners.contains(&node) && !former.contains(&node) {
                    former.push(node);
                }
            }
        }
        let mut fallbacks = Vec::new();
        let mut add = |node: NodeId| {
            let known = [&owners, &former, &fallbacks];
            if !known.iter().any(|list| list.contains(&node)) {
                fallbacks.push(node);
            }
        };
        for placement in &self.placements {
            let reached = placement.fallbacks(slot);
            reached.filter(is_member).for_each(&mut add);
        }
        let placed = |node: &NodeId| self.placements.iter().any(|p| p.contains(*node));
        let outside = self.state.members.keys().filter(|node| !placed(node));
        outside.copied().take(REACH).for_each(&mut add);
        let mut ever = self.placements.iter().flat_map(|p| p.owners(slot));
        Holders {
            owners,
            former,
            fallbacks,
            owner_left: ever.any(|owner| !is_member(&owner)),
        }
    }

    /// `true` if a member may hold what nobody else has. One that joins and is in
    /// no live epoch does not: the owners of the epochs that have ended took from
    /// it what it held before. It may never be started, and nobody waits for it.
    #[must_use]
    pub fn may_hold(&self, node: NodeId) -> bool {
        let joins = |member: &Member| member.status == MemberStatus::Joining;
        let is_placed = self.placements.iter().any(|p| p.contains(node));
        is_placed || !self.member(node).is_some_and(joins)
    }

    /// A node's zone as a number, for counting zones of the current epoch.
    #[must_use]
    pub fn zone_number(&self, node: NodeId) -> Option<usize> {
        self.current()?.zone(node)
    }

    /// Acknowledgements that make a write of this blob durable: W, or as many as
    /// there are owners, from min(W, zones of the owners) zones. Owners that left
    /// count: a loss makes no promise smaller by itself.
    #[must_use]
    pub fn quorum_size(&self, digest: Digest) -> QuorumSize {
        QuorumSize::new(
            self.state.settings.write_quorum as usize,
            self.owners(digest).map(|owner| self.zone_number(owner)),
        )
    }

    /// Copies of each blob (R), cut down to the nodes there are.
    #[must_use]
    pub fn replicas(&self) -> usize {
        self.current().map_or(0, Placement::width)
    }

    /// Durable copies before a write is answered (W), cut down to R.
    #[must_use]
    pub fn write_quorum(&self) -> usize {
        (self.state.settings.write_quorum as usize).clamp(1, self.replicas().max(1))
    }

    /// Lease that finding, uploading and reading a blob renew.
    #[must_use]
    pub fn lease(&self) -> Lease {
        Lease::of(self.state.settings.lease_seconds)
    }
}

/// A flattened iterator whose length is known.
#[derive(Clone)]
struct Counted<I> {
    inner: I,
    count: usize,
}

impl<I: Iterator> Iterator for Counted<I> {
    type Item = I::Item;

    fn next(&mut self) -> Option<I::Item> {
        let item = self.inner.next()?;
        self.count -= 1;
        Some(item)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.count, Some(self.count))
    }
}

impl<I: Iterator> ExactSizeIterator for Counted<I> {}
