//! Joint quorum of the owners of a slot in all live epochs.
//!
//! This module is pure. A record is written to a write quorum in each live epoch, and is read from a
//! read quorum in each ([`RecordQuorum`]). A reader therefore sees every acknowledged write, even if
//! the reader or the writer does not know the newest epoch yet. Fallback replicas do not count,
//! because a reader could not query all of them.

use weir_core::{NodeId, Slot};
use weir_metadata::placement::{record_quorum::RecordQuorum, view::View};

/// The read and write quorums of one slot across all live epochs. See the [module](self).
pub(super) struct JointQuorum {
    epochs: Vec<Owners>,
}

/// The owners of the slot in one epoch.
struct Owners {
    /// The owners that are still members.
    nodes: Vec<NodeId>,
    quorum: RecordQuorum,
}

impl JointQuorum {
    pub(super) fn of(view: &View, slot: Slot) -> Self {
        let epochs = view.placements().iter().map(|placement| {
            let epoch = placement.epoch();
            let owners = placement.owners(slot);
            let quorum = RecordQuorum::of(view.state(), epoch, owners.len());
            let nodes: Vec<_> = owners.filter(|node| view.member(*node).is_some()).collect();
            let quorum = quorum.among(nodes.len(), epoch == view.epoch());
            Owners { nodes, quorum }
        });
        Self {
            epochs: epochs.collect(),
        }
    }

    /// Returns all distinct owners, starting with those of the newest epoch.
    pub(super) fn nodes(&self) -> Vec<NodeId> {
        let mut nodes = Vec::new();
        for node in self.epochs.iter().flat_map(|epoch| &epoch.nodes) {
            if !nodes.contains(node) {
                nodes.push(*node);
            }
        }
        nodes
    }

    /// Returns `true` if these nodes form a read quorum, which overlaps every acknowledged write.
    pub(super) fn is_met_by(&self, responders: &[NodeId]) -> bool {
        self.all(responders, |epoch| epoch.quorum.read)
    }

    /// Returns `true` if `holders` form a write quorum in every live epoch.
    pub(super) fn is_written_by(&self, holders: &[NodeId]) -> bool {
        self.all(holders, |epoch| epoch.quorum.write)
    }

    fn all(&self, nodes: &[NodeId], needed: impl Fn(&Owners) -> usize) -> bool {
        let enough = |epoch: &Owners| {
            let count = epoch.nodes.iter().filter(|owner| nodes.contains(owner));
            count.count() >= needed(epoch)
        };
        !self.epochs.is_empty() && self.epochs.iter().all(enough)
    }

    /// Returns the size of the write quorum in the newest epoch.
    pub(super) fn write(&self) -> usize {
        self.epochs.first().map_or(1, |epoch| epoch.quorum.write)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use weir_metadata::{
        ClusterState,
        testing::states::{epoch_of, node, state_of},
    };

    use super::*;

    /// Every read quorum overlaps every write quorum, even across a change of the epoch, of W, or of
    /// the rule for quorums.
    #[test]
    fn readers_meet_writers_in_any_epochs() {
        for replicas in 1..=5 {
            let old = state_of(&["a", "b", "c", "d", "e"], replicas, 1);
            let view = View::from_state(node(1), &old, None);
            let mut views = Vec::new();
            for state in [&old, &epoch_of(&old, &[1, 2, 3])] {
                for write_quorum in 1..=replicas {
                    for majorities_since in [None, Some(view.epoch())] {
                        let mut state = ClusterState::clone(state);
                        state.settings.write_quorum = write_quorum;
                        state.majorities_since = majorities_since;
                        let previous = views.last().unwrap_or(&view);
                        views.push(View::from_state(node(1), &Arc::new(state), Some(previous)));
                    }
                }
            }
            Slot::all()
                .step_by(4_099)
                .for_each(|slot| assert_overlap(&views, slot));
        }
    }

    fn assert_overlap(views: &[View], slot: Slot) {
        let nodes = |set: u8| {
            let nodes = (1..=5).filter(|id| set & (1 << (id - 1)) != 0);
            nodes.map(node).collect::<Vec<_>>()
        };
        let quorums: Vec<_> = views
            .iter()
            .map(|view| JointQuorum::of(view, slot))
            .collect();
        let sets = |is_quorum: fn(&JointQuorum, &[NodeId]) -> bool| {
            let is_any = |set: &u8| quorums.iter().any(|quorum| is_quorum(quorum, &nodes(*set)));
            (0..32).filter(is_any).collect::<Vec<_>>()
        };
        for wrote in sets(JointQuorum::is_written_by) {
            for read in sets(JointQuorum::is_met_by) {
                assert_ne!(wrote & read, 0, "{slot:?}: {wrote:05b} and {read:05b}");
            }
        }
    }
}
