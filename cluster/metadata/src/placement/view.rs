//! Cluster view: members and placements at one moment, as one immutable value.
//!
//! A request or repair step uses the view that it started with, and never queries Raft for a blob's
//! owners. Invariants:
//!
//! - Placements are ordered newest first, and writes go to the first.
//! - A placement is computed once per epoch and shared by later views.
//! - All parameters of blob operations (copies, write quorum, lease) come from the view, already
//!   limited to what the available nodes allow.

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

/// The nodes that may hold a blob, in an order that depends only on the agreed state.
/// `weir_replication::gateway::read_order` sorts them by distance.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Holders {
    /// Owners in the current epoch.
    pub owners: Vec<NodeId>,
    /// Nodes that own the blob only in older epochs, newest epoch first. They hold it until the
    /// handoff is complete.
    pub former: Vec<NodeId>,
    /// Fallback replicas, which store copies for unavailable owners. They are followed by members
    /// that own nothing in this view, since a newer epoch that this node has not seen may have made
    /// them owners.
    pub fallbacks: Vec<NodeId>,
    /// `true` if a current or former owner has left the cluster, taking with it a copy that counted
    /// towards the write quorum of some blobs.
    pub owner_left: bool,
}

impl View {
    /// Builds the view of node `me`, reusing the placements of `previous` where possible.
    #[must_use]
    pub fn from_state(me: NodeId, state: &Arc<ClusterState>, previous: Option<&Self>) -> Self {
        // Compare whole plans, because a state reloaded from the leader may have a different plan
        // for the same epoch.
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

    /// Returns the zone of a member. For a node that has left, returns its zone in a live
    /// placement.
    #[must_use]
    pub fn zone(&self, node: NodeId) -> Option<&str> {
        if let Some(member) = self.member(node) {
            return Some(&member.zone);
        }
        self.placements
            .iter()
            .find_map(|placement| Some(&*placement.zones()[placement.zone(node)?]))
    }

    /// Returns the placements of the live epochs, newest first.
    #[must_use]
    pub fn placements(&self) -> &[Arc<Placement>] {
        &self.placements
    }

    /// Returns the placement that writes go to, or `None` before the first epoch.
    #[must_use]
    pub fn current(&self) -> Option<&Placement> {
        self.placements.first().map(|placement| &**placement)
    }

    /// Returns the current epoch, which is 0 before the first placement exists.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.current().map_or(Epoch(0), Placement::epoch)
    }

    /// Returns `true` if this node is the only owner of every blob, so that no peer needs to be
    /// contacted.
    #[must_use]
    pub fn is_alone(&self) -> bool {
        matches!(&*self.placements, [only] if only.nodes().eq([self.me]))
    }

    /// Returns the owners of a blob in the current epoch, in ring order.
    pub fn owners(&self, digest: Digest) -> impl ExactSizeIterator<Item = NodeId> + Clone + '_ {
        // Both a missing and an empty placement yield no owners.
        let owners = self.current().map(|current| current.owners(digest.slot()));
        let count = owners.as_ref().map_or(0, ExactSizeIterator::len);
        KnownLength {
            inner: owners.into_iter().flatten(),
            count,
        }
    }

    #[must_use]
    pub fn owns(&self, node: NodeId, digest: Digest) -> bool {
        self.owners(digest).any(|owner| owner == node)
    }

    /// Returns the nodes that accept a blob's writes while owners are down, in order of preference.
    #[must_use]
    pub fn fallbacks(&self, digest: Digest) -> Vec<NodeId> {
        let current = self.current().into_iter();
        let fallbacks = current.flat_map(|current| current.fallbacks(digest.slot()));
        fallbacks.collect()
    }

    /// Returns the owners of a blob that are still members. A replaced node nominally remains an
    /// owner of the current epoch until its successor starts the next one.
    pub fn live_owners(&self, digest: Digest) -> impl Iterator<Item = NodeId> + Clone + '_ {
        self.owners(digest)
            .filter(|owner| self.member(*owner).is_some())
    }

    /// Returns all members that may hold a blob, for reads that the owners could not serve. Nodes
    /// that have left are excluded, because waiting for their response would make every miss
    /// indeterminate.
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

    /// Returns `true` if `node` may hold blobs that no other node has. This is false for a joining
    /// member that is in no live epoch, because anything that it held earlier has been handed off.
    /// Such a member may never be started, so nothing waits for it.
    #[must_use]
    pub fn may_hold(&self, node: NodeId) -> bool {
        let joins = |member: &Member| member.status == MemberStatus::Joining;
        let is_placed = self.placements.iter().any(|p| p.contains(node));
        is_placed || !self.member(node).is_some_and(joins)
    }

    /// Returns the index of a node's zone in the current epoch, for counting distinct zones.
    #[must_use]
    pub fn zone_number(&self, node: NodeId) -> Option<usize> {
        self.current()?.zone(node)
    }

    /// Returns the acknowledgements that make a write of this blob durable: W (or one per owner if
    /// there are fewer), from as many distinct zones as the owners allow. Owners that have left
    /// still count, so that losing a node never silently weakens the guarantee.
    #[must_use]
    pub fn quorum_size(&self, digest: Digest) -> QuorumSize {
        QuorumSize::new(
            self.state.settings.write_quorum as usize,
            self.owners(digest).map(|owner| self.zone_number(owner)),
        )
    }

    /// Returns the number of copies of each blob (R), limited to the number of nodes.
    #[must_use]
    pub fn replicas(&self) -> usize {
        self.current().map_or(0, Placement::width)
    }

    /// Returns the number of durable copies required before a write is acknowledged (W), limited to
    /// R.
    #[must_use]
    pub fn write_quorum(&self) -> usize {
        (self.state.settings.write_quorum as usize).clamp(1, self.replicas().max(1))
    }

    /// Returns the lease that is granted when a blob is looked up, uploaded or read.
    #[must_use]
    pub fn lease(&self) -> Lease {
        Lease::of(self.state.settings.lease_seconds)
    }
}

/// An iterator adapter that adds a known length.
#[derive(Clone)]
struct KnownLength<I> {
    inner: I,
    count: usize,
}

impl<I: Iterator> Iterator for KnownLength<I> {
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

impl<I: Iterator> ExactSizeIterator for KnownLength<I> {}
