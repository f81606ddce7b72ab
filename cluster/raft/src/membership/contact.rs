//! Tracks whether followers can reach their leader, a direction that Raft does not check.
//!
//! Leadership only depends on calls from the leader, but pushes and read barriers need calls to the
//! leader. A follower that cannot make them reports this in its responses. If a majority does so,
//! the leader transfers leadership.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;
use weir_core::NodeId;

/// The reason why a follower cannot commit changes although it hears from a leader.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum FollowerFault {
    CannotCall,
    NotApplying,
    /// The follower's history differs from the leader's, but the leader's voters do not include a
    /// majority of the follower's.
    Disputed(String),
}

impl fmt::Display for FollowerFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CannotCall => f.write_str(
                "the node hears from the leader but cannot call it; check firewalls and name \
                 resolution",
            ),
            Self::NotApplying => f.write_str(
                "the node does not apply committed changes; it is receiving a snapshot, or its \
                 disk is full or stalled",
            ),
            Self::Disputed(reason) => write!(
                f,
                "the node differs from a leader that may run on an older copy of its data \
                 directory: {reason}"
            ),
        }
    }
}

/// This node's record of its connectivity with leaders and followers. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Contact {
    // A blocking mutex: held for short synchronous sections.
    state: Arc<Mutex<ContactState>>,
}

#[derive(Default)]
struct ContactState {
    /// Id and address of the node that sent the last heartbeat, and the time it arrived.
    caller: Option<(NodeId, String, Instant)>,
    /// This node's current fault as a follower, and the leader that it concerns.
    fault: Option<(NodeId, FollowerFault)>,
    /// The time at which each follower last reported that it cannot call this node.
    complaints: BTreeMap<NodeId, Instant>,
    reported_voters: Vec<BTreeSet<u64>>,
}

impl Contact {
    /// Records a heartbeat, whether or not it was accepted. A node without a log, or one that was
    /// down while the voters were replaced, has no other way to find the leader.
    pub(crate) fn called_by(&self, leader: NodeId, address: String) {
        self.state.lock().caller = Some((leader, address, Instant::now()));
    }

    /// Returns the id and address of the last heartbeat's sender, if it arrived less than `within`
    /// ago.
    pub(crate) fn caller(&self, within: Duration) -> Option<(NodeId, String)> {
        let (leader, address, at) = self.state.lock().caller.clone()?;
        (at.elapsed() < within).then_some((leader, address))
    }

    /// Returns the address of `node`, if it sent the last heartbeat.
    pub(crate) fn address_of(&self, node: NodeId) -> Option<String> {
        let (caller, address, _) = self.state.lock().caller.clone()?;
        (caller == node).then_some(address)
    }

    pub(super) fn set_reported_voters(&self, voters: Vec<BTreeSet<u64>>) {
        self.state.lock().reported_voters = voters;
    }

    /// Returns the voters according to the newest log that the last [search](super::search) found.
    /// The list is empty if this node's own log was newer.
    pub(super) fn reported_voters(&self) -> Vec<BTreeSet<u64>> {
        self.state.lock().reported_voters.clone()
    }

    /// Sets or clears the follower fault, and returns `true` if it changed.
    pub(crate) fn set_fault(&self, fault: Option<(NodeId, FollowerFault)>) -> bool {
        let mut state = self.state.lock();
        let is_change = state.fault != fault;
        state.fault = fault;
        is_change
    }

    pub(crate) fn fault(&self) -> Option<(NodeId, FollowerFault)> {
        self.state.lock().fault.clone()
    }

    pub(crate) fn fault_with(&self, leader: NodeId) -> Option<FollowerFault> {
        let (with, fault) = self.fault()?;
        (with == leader).then_some(fault)
    }

    pub(crate) fn record_complaint(&self, follower: NodeId) {
        self.state
            .lock()
            .complaints
            .insert(follower, Instant::now());
    }

    /// Returns the followers that reported less than `within` ago that they cannot call this node.
    pub(crate) fn complainers(&self, within: Duration) -> BTreeSet<NodeId> {
        let mut state = self.state.lock();
        state.complaints.retain(|_, at| at.elapsed() < within);
        state.complaints.keys().copied().collect()
    }
}
