//! The gate that controls which Raft messages this node may send and receive.
//!
//! ```text
//!   CheckingIn ──────────────────────────────► Open ──► Diverged
//!   AwaitingLeader ──► CatchingUp { term } ──────┘
//! ```
//!
//! A node that may have lost entries that it once acknowledged takes the lower path. It must not
//! vote, because it could elect a leader that is missing an acknowledged push. It must not follow
//! an arbitrary leader either, because it may have forgotten a vote for a later one. So it waits
//! until a leader has confirmed its term with a majority that excludes this node, and votes again
//! once it has every entry that this leader had at that moment.

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use weir_core::NodeId;

/// The reason why a node must catch up with a leader before it votes. The caller must persist it
/// across restarts until [`RaftConsensus::voting`](crate::RaftConsensus::voting) has
/// returned.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CatchUp {
    /// The node's data directory was rejected as an older copy.
    Refused,
    /// The node's Raft log is missing, or was moved aside.
    LogLost,
}

/// The extent to which this node participates in Raft.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Stage {
    /// The node is checking in. Raft messages are blocked, but refs are served.
    CheckingIn,
    /// The node is waiting for a confirmed leader to catch up with. Raft messages are blocked.
    AwaitingLeader(CatchUp),
    /// Proposals, and entries from leaders of this term or later, are allowed. Votes are blocked.
    CatchingUp {
        term: u64,
    },
    Open,
    /// Raft messages are blocked permanently, and Raft must be restarted with an empty log.
    Diverged,
}

impl Stage {
    /// Returns `true` if this stage allows Raft messages other than votes.
    pub(crate) fn is_connected(self) -> bool {
        matches!(self, Self::CatchingUp { .. } | Self::Open)
    }

    pub(crate) fn votes(self) -> bool {
        self == Self::Open
    }

    pub(crate) fn serves_refs(self) -> bool {
        matches!(self, Self::CheckingIn | Self::Open)
    }

    /// Returns the reason why the node may not vote, or `None` if it may.
    pub(crate) fn restriction(self) -> Option<&'static str> {
        Some(match self {
            Self::CheckingIn => "the node has not checked in with the cluster yet",
            Self::AwaitingLeader(CatchUp::Refused) => {
                "the node was rejected as an older copy, and waits for a leader to catch up with"
            }
            Self::AwaitingLeader(CatchUp::LogLost) => {
                "the node has lost its Raft log, and waits for a leader to reload it from"
            }
            Self::CatchingUp { .. } => "the node is reloading its state from the leader",
            Self::Diverged => "the node's state differs from the leader's, and is being set aside",
            Self::Open => return None,
        })
    }
}

/// Holds this node's current [`Stage`]. Clones share it.
#[derive(Clone)]
pub(crate) struct Gate {
    stage: watch::Sender<Stage>,
}

impl Gate {
    pub(crate) fn new(stage: Stage) -> Self {
        let stage = watch::Sender::new(stage);
        Self { stage }
    }

    pub(crate) fn stage(&self) -> Stage {
        *self.stage.borrow()
    }

    pub(crate) fn set(&self, stage: Stage) {
        self.stage.send_replace(stage);
    }

    /// Fails with the current stage's restriction unless `holds` is true for that stage.
    pub(crate) fn require(&self, holds: impl Fn(Stage) -> bool) -> Result<(), &'static str> {
        let stage = self.stage();
        let restriction = stage.restriction().filter(|_| !holds(stage));
        restriction.map_or(Ok(()), Err)
    }

    pub(crate) async fn opened(&self) {
        let mut stage = self.stage.subscribe();
        // This cannot fail, because `self` holds the sender.
        let _ = stage.wait_for(|stage| stage.votes()).await;
    }
}

/// Signals that an unknown voter has called this node, which considers itself the only voter. That
/// proves that its data directory is a copy from before the others joined. Clones share the signal.
#[derive(Clone)]
pub(crate) struct UnknownVoter {
    reported: watch::Sender<Option<NodeId>>,
}

impl Default for UnknownVoter {
    fn default() -> Self {
        let reported = watch::Sender::new(None);
        Self { reported }
    }
}

impl UnknownVoter {
    pub(crate) fn report(&self, node: NodeId) {
        self.reported
            .send_if_modified(|reported| reported.replace(node) != Some(node));
    }

    /// Waits until an unknown voter is reported, and returns its id.
    pub(crate) async fn reported(&self) -> NodeId {
        let mut reported = self.reported.subscribe();
        loop {
            if let Some(node) = *reported.borrow_and_update() {
                return node;
            }
            // This cannot fail, because `self` holds the sender.
            let _ = reported.changed().await;
        }
    }
}
