//! Joint quorum of the owners of a slot in all live epochs.
//!
//! This module is pure. A record is written to W owners in each live epoch, and is read from enough
//! owners in each to overlap any W of them. A reader therefore sees every acknowledged write, even
//! if the reader or the writer does not know the newest epoch yet. Fallback replicas do not count,
//! because a reader could not query all of them.
//!
//! An owner that was removed from the cluster never responds again, and its copies are lost. Where
//! too few owners remain for a quorum, all that remain form one. The exception is a write in the
//! newest epoch, which always needs W copies.

use weir_core::{NodeId, Slot};
use weir_state::placement::view::View;

/// The read and write quorums of one slot across all live epochs. See the [module](self).
pub(super) struct JointQuorum {
    epochs: Vec<Owners>,
}

/// The owners of the slot in one epoch.
struct Owners {
    /// The owners that are still members.
    nodes: Vec<NodeId>,
    /// Size of the read quorum.
    read: usize,
    /// Size of the write quorum: W, or the number of owners if that is smaller.
    write: usize,
}

impl JointQuorum {
    pub(super) fn of(view: &View, slot: Slot) -> Self {
        let wanted = view.state().settings.write_quorum as usize;
        let epochs = view.placements().iter().map(|placement| {
            let mut nodes: Vec<_> = placement.owners(slot).collect();
            let mut write = wanted.clamp(1, nodes.len().max(1));
            let read = nodes.len() + 1 - write;
            nodes.retain(|node| view.member(*node).is_some());
            let mut read = read.min(nodes.len());
            match placement.epoch() == view.epoch() {
                true => read = read.max(1),
                false => write = write.min(nodes.len()),
            }
            Owners { nodes, read, write }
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
        self.all(responders, |epoch| epoch.read)
    }

    /// Returns `true` if `holders` form a write quorum in every live epoch.
    pub(super) fn is_written_by(&self, holders: &[NodeId]) -> bool {
        self.all(holders, |epoch| epoch.write)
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
        self.epochs.first().map_or(1, |epoch| epoch.write)
    }
}

#[cfg(test)]
mod tests {
    use weir_state::testing::states::{epoch_of, node, state_of};

    use super::*;

    /// Every read quorum overlaps every write quorum, even across an epoch change.
    #[test]
    fn readers_meet_writers_in_any_epochs() {
        let old = state_of(&["a", "b", "c", "d", "e"], 3, 2);
        let both = epoch_of(&old, &[1, 2, 3]);
        let view = |state| View::from_state(node(1), state, None);
        let (old, both) = (view(&old), view(&both));
        let sets = || {
            (0..32_u64).map(|set| {
                let nodes = (1..=5).filter(move |id| set & (1 << (id - 1)) != 0);
                nodes.map(node).collect::<Vec<_>>()
            })
        };
        for slot in Slot::all().step_by(997) {
            for writer in [&old, &both] {
                for reader in [&old, &both] {
                    let writer = JointQuorum::of(writer, slot);
                    let reader = JointQuorum::of(reader, slot);
                    for wrote in sets().filter(|set| writer.is_written_by(set)) {
                        for read in sets().filter(|set| reader.is_met_by(set)) {
                            let met = wrote.iter().any(|node| read.contains(node));
                            assert!(met, "{slot:?}: {wrote:?} and {read:?}");
                        }
                    }
                }
            }
        }
    }
}
