//! Contact between a leader and its followers, in the direction that Raft does not check.
//!
//! Leadership rests on the leader's calls alone, but pushes and read barriers need calls to the
//! leader. A follower that cannot make them says so in its responses, and a leader of which a
//! majority says so hands leadership over.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;
use weir_core::NodeId;

/// Reason why a follower that hears from a leader cannot have anything agreed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum FollowerFault {
    CannotCall,
    NotApplying,
    /// Its history differs, and the leader's voters are no majority of its own.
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
            Self::Disputed(why) => write!(
                f,
                "the node differs from a leader that may run on an older copy of its data \
                 directory: {why}"
            ),
        }
    }
}

/// What this node knows of its contact with leaders or followers. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Contact {
    // A blocking mutex: held for short synchronous sections.
    known: Arc<Mutex<Known>>,
}

#[derive(Default)]
struct Known {
    /// The last node that sent a heartbeat here, its address, and when.
    caller: Option<(NodeId, String, Instant)>,
    /// The leader with which this node has a fault.
    fault: Option<(NodeId, FollowerFault)>,
    /// When each follower last said that it cannot call this node.
    complaints: BTreeMap<NodeId, Instant>,
}

impl Contact {
    /// Records a heartbeat, accepted or not. A node without a log, or one that was away while the
    /// voters were replaced, has no other way to find the leader.
    pub(crate) fn called_by(&self, leader: NodeId, address: String) {
        self.known.lock().caller = Some((leader, address, Instant::now()));
    }

    /// The last node that sent a heartbeat within this time, and its address.
    pub(crate) fn caller(&self, within: Duration) -> Option<(NodeId, String)> {
        let (leader, address, at) = self.known.lock().caller.clone()?;
        (at.elapsed() < within).then_some((leader, address))
    }

    /// Sets or clears the fault; `true` if that is a change.
    pub(crate) fn set_fault(&self, fault: Option<(NodeId, FollowerFault)>) -> bool {
        let mut known = self.known.lock();
        let is_change = known.fault != fault;
        known.fault = fault;
        is_change
    }

    pub(crate) fn fault(&self) -> Option<(NodeId, FollowerFault)> {
        self.known.lock().fault.clone()
    }

    pub(crate) fn fault_with(&self, leader: NodeId) -> Option<FollowerFault> {
        let (with, fault) = self.fault()?;
        (with == leader).then_some(fault)
    }

    pub(crate) fn record_complaint(&self, follower: NodeId) {
        self.known
            .lock()
            .complaints
            .insert(follower, Instant::now());
    }

    /// Followers that said within this time that they cannot call this node.
    pub(crate) fn complainers(&self, within: Duration) -> BTreeSet<NodeId> {
        let mut known = self.known.lock();
        known.complaints.retain(|_, at| at.elapsed() < within);
        known.complaints.keys().copied().collect()
    }
}
