//! Decides which incoming messages may reach Raft.
//!
//! A message addressed to another node or cluster is rejected before it is decoded, because
//! addresses can be reused and a vote from the wrong node can split a cluster. Messages are also
//! rejected if they come from a removed node, if the [gate](crate::membership::gate) blocks
//! them, or if they belong to [another history](crate::membership::comparison).

use openraft::{ServerState, async_runtime::WatchReceiver};
use tonic::{Status, metadata::MetadataMap};
use weir_core::NodeId;
use weir_replication::peer::identity;

use super::Service;
use crate::{
    membership::{comparison::is_foreign, gate::Stage},
    types::{LogId, Vote},
};

impl Service {
    pub(super) fn admit(&self, metadata: &MetadataMap) -> Result<(), Status> {
        self.admit_sender(metadata)?;
        self.require(Stage::is_connected)
    }

    pub(super) fn admit_sender(&self, metadata: &MetadataMap) -> Result<(), Status> {
        identity::check(metadata, self.cluster, self.me)?;
        // A removed node is admitted while it is still a voter: if it is the leader, its messages
        // are needed until it has been replaced.
        let rejection = identity::check_sender(metadata, &self.state.borrow().removed);
        if let (Err(status), Some(from)) = (rejection, identity::sender(metadata))
            && !self.votes(from)
        {
            return Err(status);
        }
        Ok(())
    }

    pub(super) fn require(&self, holds: impl Fn(Stage) -> bool) -> Result<(), Status> {
        // Not UNAVAILABLE, because the connection works and the caller should keep it.
        self.gate.require(holds).map_err(Status::aborted)
    }

    fn votes(&self, node: NodeId) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        membership.voter_ids().any(|id| id == node.0)
    }

    /// Checks whether a vote request may reach Raft.
    pub(super) fn admit_candidate(&self, metadata: &MetadataMap) -> Result<(), Status> {
        self.admit_sender(metadata)?;
        self.require(Stage::votes)?;
        // Only caught-up nodes become voters, so a voter without a log must have lost it.
        if self
            .raft
            .metrics()
            .borrow_watched()
            .last_log_index
            .is_none()
        {
            return Err(Status::aborted("a node without a log does not vote"));
        }
        self.admit_voter(metadata)
    }

    /// Checks whether a leader's entries or snapshot may reach Raft. `named` are the log ids that
    /// the message refers to.
    pub(super) fn admit_leader(
        &self,
        vote: &Vote,
        named: impl IntoIterator<Item = LogId>,
    ) -> Result<(), Status> {
        if matches!(self.gate.stage(), Stage::CatchingUp { term } if vote.leader_id.term < term) {
            return Err(Status::aborted(
                "the node is catching up with a newer leader",
            ));
        }
        if is_foreign(&self.raft.metrics().borrow_watched(), vote, named) {
            Err(Status::aborted(
                "the node's committed entries differ from this leader's",
            ))
        } else {
            Ok(())
        }
    }

    /// Checks a message that only voters send, after its sender has been admitted. A sole voter
    /// rejects all such messages.
    pub(super) fn admit_voter(&self, metadata: &MetadataMap) -> Result<(), Status> {
        self.require(Stage::is_connected)?;
        if !self.gate.stage().votes() {
            // While the founding node catches up, it replays memberships in which it was the only
            // voter.
            return Ok(());
        }
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let Some(from) = identity::sender(metadata) else {
            return Ok(());
        };
        if !membership.voter_ids().eq([self.me.0]) || from == self.me {
            return Ok(());
        }
        let known = membership.get_node(&from.0).is_some()
            || self.state.borrow().members.contains_key(&from);
        // Entries committed before this node became the leader may not be applied yet.
        let term = metrics.last_applied.map(|last| last.leader_id.term);
        let leads = metrics.state == ServerState::Leader && term == Some(metrics.current_term);
        if leads && !known {
            self.unknown_voter.report(from);
        }
        let what = format!("node {} is the only voter, and knows of no other", self.me);
        Err(Status::aborted(what))
    }
}
