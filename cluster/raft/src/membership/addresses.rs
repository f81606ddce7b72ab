//! Peer addresses that the node table does not have yet.
//!
//! The table is updated through Raft, which itself needs working addresses. A node without a leader
//! therefore searches for the others ([`super::search`]), and Raft uses the addresses it finds
//! until the table has been updated.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;
use weir_core::NodeId;
use weir_metadata::{
    ClusterState,
    apply::{MAX_LABEL_BYTES, MAX_MEMBERS},
};

/// How long an address that a caller announced is passed on to other nodes.
const ANNOUNCEMENT_TTL: Duration = Duration::from_secs(60);

/// Maximum number of addresses that a node passes on. Voters' addresses come first, and five of
/// those are enough.
pub(super) const MAX_HINTS: usize = 32;

/// A node's own peer address, and the addresses at which it starts searching for other nodes.
#[derive(Clone, Debug, Default)]
pub struct Location {
    /// The peer address that the node advertises.
    pub address: String,
    /// Peer addresses at which other nodes may be reachable.
    pub seeds: Vec<String>,
}

/// The peer addresses that this node knows in addition to the node table. Clones share them.
#[derive(Clone)]
pub(crate) struct Addresses {
    location: Arc<Location>,
    // A blocking mutex: held for short synchronous sections.
    book: Arc<Mutex<AddressBook>>,
}

#[derive(Default)]
struct AddressBook {
    /// The address that each caller announced as its own, and when. These are not verified.
    heard: BTreeMap<NodeId, (String, Instant)>,
    found: BTreeMap<NodeId, KnownAddress>,
}

/// The address at which a node has responded.
struct KnownAddress {
    address: String,
    /// The node's boot id in the node table when the address was found. Once that id changes, the
    /// table has the newer address.
    boot: Option<u64>,
}

fn boot_of(state: &ClusterState, node: NodeId) -> Option<u64> {
    state.members.get(&node).map(|member| member.boot)
}

impl Addresses {
    pub(crate) fn new(location: Location) -> Self {
        Self {
            location: Arc::new(location),
            book: Arc::default(),
        }
    }

    pub(crate) fn own(&self) -> &str {
        &self.location.address
    }

    pub(super) fn seeds(&self) -> &[String] {
        &self.location.seeds
    }

    /// Records the address that a caller announces as its own.
    pub(crate) fn heard(&self, node: NodeId, address: String) {
        let heard = &mut self.book.lock().heard;
        heard.retain(|_, (_, at)| at.elapsed() < ANNOUNCEMENT_TTL);
        if address.len() <= MAX_LABEL_BYTES && heard.len() < MAX_MEMBERS {
            heard.insert(node, (address, Instant::now()));
        }
    }

    /// Records the address at which a node has responded. Returns `true` if Raft was using a
    /// different address.
    pub(super) fn found(&self, state: &ClusterState, node: NodeId, address: &str) -> bool {
        let is_change = self.of(state, node).is_none_or(|used| used != address);
        let address = address.to_owned();
        let boot = boot_of(state, node);
        let found = &mut self.book.lock().found;
        found.retain(|id, _| !state.removed.contains(id));
        if found.len() < MAX_MEMBERS || found.contains_key(&node) {
            found.insert(node, KnownAddress { address, boot });
        }
        is_change
    }

    /// Returns the most recent known address of a node.
    pub(crate) fn of(&self, state: &ClusterState, node: NodeId) -> Option<String> {
        let book = self.book.lock();
        let found = book.found.get(&node);
        let found = found.filter(|found| found.boot == boot_of(state, node));
        let listed = state.members.get(&node).map(|member| &member.peer_address);
        found.map(|found| &found.address).or(listed).cloned()
    }

    /// Returns the ids of all members, and of all discovered nodes that have not been removed.
    pub(crate) fn nodes(&self, state: &ClusterState) -> BTreeSet<NodeId> {
        let book = self.book.lock();
        let found = book.found.keys().filter(|id| !state.removed.contains(id));
        state.members.keys().chain(found).copied().collect()
    }

    /// Returns addresses that another node can try when it is searching for `voters`.
    pub(crate) fn hints(
        &self,
        state: &ClusterState,
        voters: impl Iterator<Item = NodeId>,
    ) -> Vec<String> {
        let voters: BTreeSet<NodeId> = voters.collect();
        let mut hints: Vec<_> = voters.iter().filter_map(|id| self.of(state, *id)).collect();
        let book = self.book.lock();
        let heard = book.heard.iter();
        let mut heard: Vec<_> = heard
            .filter(|entry| entry.1.1.elapsed() < ANNOUNCEMENT_TTL)
            .collect();
        heard.sort_by_key(|(id, _)| !voters.contains(id));
        hints.extend(heard.into_iter().map(|(_, (address, _))| address.clone()));
        hints.truncate(MAX_HINTS);
        hints
    }
}

#[cfg(test)]
mod tests {
    use weir_metadata::testing::states::joining_member as member;

    use super::*;

    #[test]
    fn a_found_address_counts_until_the_node_announces_a_start() {
        let addresses = Addresses::new(Location::default());
        let node = NodeId(2);
        let mut state = ClusterState::default();
        let mut row = member("two", "a");
        row.peer_address = "old:1".into();
        state.members.insert(node, row.clone());
        addresses.heard(node, "claimed:1".into());
        assert_eq!(addresses.of(&state, node).unwrap(), "old:1");
        assert_eq!(
            addresses.hints(&state, [node].into_iter()),
            ["old:1", "claimed:1"]
        );

        assert!(addresses.found(&state, node, "new:1"));
        assert!(!addresses.found(&state, node, "new:1"));
        assert_eq!(addresses.of(&state, node).unwrap(), "new:1");

        (row.boot, row.peer_address) = (7, "newer:1".into());
        state.members.insert(node, row);
        assert_eq!(addresses.of(&state, node).unwrap(), "newer:1");
    }
}
