//! Admission of Raft's messages.
//!
//! A message that means another node or another cluster is rejected before it
//! is read: an address may be reused, and a vote for the wrong node is how a
//! cluster splits. So is one from a node that was removed, one that the
//! [gate](crate::raft::membership::gate) does not pass, and one from
//! [another history](crate::raft::membership::comparison).

use openraft::{ServerState, async_runtime::WatchReceiver};
use tonic::{Status, metadata::MetadataMap};
use weir_core::NodeId;
use weir_replication::peer::identity;

use super::Service;
use crate::raft::{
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
        // A removed node that still votes is admitted: if it leads, its messages
        // are needed until others vote in its place.
        let rejection = identity::check_sender(metadata, &self.state.borrow().removed);
        if let (Err(status), Some(from)) = (rejection, identity::sender(metadata))
            && !self.votes(from)
        {
            return Err(status);
        }
        Ok(())
    }

    pub(super) fn require(&self, holds: impl Fn(Stage) -> bool) -> Result<(), Status> {
        // Not UNAVAILABLE: the connection is good and should be kept.
        self.gate.require(holds).map_err(Status::aborted)
    }

    fn votes(&self, node: NodeId) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        membership.voter_ids().any(|id| id == node.0)
    }

    /// Admits a request for a vote.
    pub(super) fn admit_candidate(&self, metadata: &MetadataMap) -> Result<(), Status> {
        self.admit_sender(metadata)?;
        self.require(Stage::votes)?;
        // Only nodes that have caught up become voters, so one that is asked has lost its log.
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

    /// Admits entries or a snapshot from a leader, with the log ids that the message names.
    pub(super) fn admit_leader(
        &self,
        vote: &Vote,
        named: impl IntoIterator<Item = LogId>,
    ) -> Result<(), Status> {
        if matches!(self.gate.stage(), Stage::CatchingUp { term } if vote.leader_id.term < term) {
            return Err(Status::aborted("the node catches up with a later leader"));
        }
        match is_foreign(&self.raft.metrics().borrow_watched(), vote, named) {
            true => Err(Status::aborted(
                "the node has committed other entries than this leader",
            )),
            false => Ok(()),
        }
    }

    /// Admits a message that only voters send, once its sender is admitted. A node that votes alone
    /// gets none.
    pub(super) fn admit_voter(&self, metadata: &MetadataMap) -> Result<(), Status> {
        self.require(Stage::is_connected)?;
        if !self.gate.stage().votes() {
            // A founder that catches up passes the time when it voted alone.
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
        // What was agreed before it led alone may not be applied yet.
        let term = metrics.last_applied.map(|last| last.leader_id.term);
        let leads = metrics.state == ServerState::Leader && term == Some(metrics.current_term);
        if leads && !known {
            self.unknown_voter.report(from);
        }
        let what = format!("node {} is the only voter, and knows of no other", self.me);
        Err(Status::aborted(what))
    }
}
