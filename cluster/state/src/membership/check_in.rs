//! Check-in messages: what a starting node reports to its peers, and their response.

use crate::ClusterVersion;

/// One start of a node's process, as its data directory records it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Start {
    /// Random ID of this boot.
    pub boot: u64,
    /// IDs of the earlier boots that the data directory still lists.
    pub known_boots: Vec<u64>,
    /// Index of the last entry in the node's Raft log.
    pub last_log_index: u64,
}

/// The response to a node that checks in.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CheckIn {
    /// The node may participate, provided that it supports the cluster version. `by_leader` is set
    /// if the response comes from a leader with a majority.
    Welcome {
        by_leader: bool,
        version: ClusterVersion,
    },
    /// The node was removed from the cluster.
    Removed,
    /// The node's data directory is an outdated copy. `why` describes what is missing from it.
    Outdated { why: String },
}
