//! Check-in messages: what a node that starts tells the others, and their answer.

use crate::ClusterVersion;

/// One start of a node's process, as its data directory records it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Start {
    /// Random number of this start.
    pub boot: u64,
    /// Numbers of the earlier starts that the directory still lists.
    pub known_boots: Vec<u64>,
    /// Index of the last entry in its Raft log.
    pub last_log_index: u64,
}

/// Answer to a node that checks in.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CheckIn {
    /// Nothing speaks against it, if it supports the cluster version; `by_leader` if the leader
    /// of a majority says so.
    Welcome {
        by_leader: bool,
        version: ClusterVersion,
    },
    /// It was removed from the cluster.
    Removed,
    /// Its data directory is an older copy; `why` names what it lacks.
    Outdated { why: String },
}
