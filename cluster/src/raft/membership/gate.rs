//! Gate for Raft's messages to and from this node.
//!
//! ```text
//!   CheckingIn ──────────────────────────────► Open ──► Diverged
//!   AwaitingLeader ──► CatchingUp { term } ──────┘
//! ```
//!
//! A node whose log may lack what it once acknowledged takes the lower path. It must not vote:
//! it could elect a leader that lacks an acknowledged push. It must not follow just any leader
//! either, since it may have forgotten a vote for a later one. So it waits until a leader has
//! proved its term with a majority that does not include this node, and votes again when it has
//! all that this leader had at that moment.

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use weir_core::NodeId;

/// Reason why a node has to catch up with a leader before it votes. It has to survive restarts
/// until [`RaftConsensus::voting`](crate::raft::RaftConsensus::voting) has returned.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CatchUp {
    /// Its data directory was rejected as an older copy.
    Refused,
    /// Its log is gone, or was set aside.
    LogLost,
}

/// How far this node takes part in Raft.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Stage {
    /// No messages pass. Refs are served.
    CheckingIn,
    /// No messages pass.
    AwaitingLeader(CatchUp),
    /// Entries of leaders from this term on pass, and proposals; votes do not.
    CatchingUp {
        term: u64,
    },
    Open,
    /// No messages pass, for good: Raft is started again with an empty log.
    Diverged,
}

impl Stage {
    /// `true` if messages other than votes pass.
    pub(crate) fn is_connected(self) -> bool {
        matches!(self, Self::CatchingUp { .. } | Self::Open)
    }

    pub(crate) fn votes(self) -> bool {
        self == Self::Open
    }

    pub(crate) fn serves_refs(self) -> bool {
        matches!(self, Self::CheckingIn | Self::Open)
    }

    /// The reason why the node does not vote; none if it may.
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

/// The current [`Stage`]. Clones share it.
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

    /// Fails with the reason unless the stage fulfils a condition.
    pub(crate) fn require(&self, holds: impl Fn(Stage) -> bool) -> Result<(), &'static str> {
        let stage = self.stage();
        let restriction = stage.restriction().filter(|_| !holds(stage));
        restriction.map_or(Ok(()), Err)
    }

    pub(crate) async fn opened(&self) {
        let mut stage = self.stage.subscribe();
        // The sender is this value.
        let _ = stage.wait_for(|stage| stage.votes()).await;
    }
}

/// Report of a voter that this node, which votes alone, does not know. So this
/// node's directory is a copy from before the others joined. Clones share it.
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

    /// Waits until one was reported.
    pub(crate) async fn reported(&self) -> NodeId {
        let mut reported = self.reported.subscribe();
        loop {
            if let Some(node) = *reported.borrow_and_update() {
                return node;
            }
            // The sender is this value.
            let _ = reported.changed().await;
        }
    }
}
