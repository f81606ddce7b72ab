//! Check-in: a starting node confirms with the others that it may participate in Raft.
//!
//! ```text
//!   start ─► empty log, or no other node known? ───────────────────► gate opens
//!      └───► query all the others ─► removed, or an older copy ─────► Barred
//!                 ▲        ├───────► the leader has another history ► Barred::Diverged
//!                 │        ├───────► the leader, or a majority of
//!                 └─ pause ┘         the voters, accepts the check-in ───► gate opens
//! ```
//!
//! Raft itself runs from the start, but it can neither send nor receive messages until the
//! [gate](super::gate) opens. A node that must catch up first needs the leader's approval; a
//! majority of the voters is not enough.
//!
//! Guarantee: a node that was removed, or whose data directory is an outdated copy, does not vote,
//! provided that at least one responding node can detect this. A majority has seen every announced
//! start, and the leader also knows how much of the log was on the node's disk. Limitation: only
//! the leader can detect a copy that was made after the node's last start and before its latest
//! writes. Without a leader, such a copy is accepted.
//!
//! A copy made while the node was the only member knows no other node to check in with. It stops
//! when another voter calls it ([`UnknownVoter`]).
//!
//! A sole voter needs no approval, so a clone of it would lead a separate cluster. If it starts at
//! a new address, it therefore checks whether the original is still running at the old one.
//!
//! Nodes respond to check-ins while waiting for their own, so that a whole cluster can start
//! simultaneously.
//!
//! The tempting alternative is to leave all this to Raft, which fails in two ways. Raft trusts a
//! log that has shrunk and may lose committed entries, and a removed node that returns starts
//! elections forever.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::future::join_all;
use openraft::ServerState;
use tokio::time::{Instant, sleep};
use weir_core::NodeId;
use weir_metadata::{
    UnsupportedVersion,
    consensus::Consensus,
    membership::{self, CheckIn, LeaderRecord, Start},
};

use super::{
    follower::Verdict,
    gate::{CatchUp, Stage},
    leader_liveness::quorum_age,
};
use crate::{
    consensus::{LOST_MAJORITY_HINT, RaftConsensus},
    state_machine::CommittedState,
};

/// Deadline of one check-in request. All nodes are queried concurrently, so it also bounds a round.
const RESPONSE_DEADLINE: Duration = Duration::from_secs(2);
/// Pause between two check-in rounds.
const ROUND_PAUSE: Duration = Duration::from_millis(200);
/// Maximum time that a removed node waits for other voters to replace it.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time to wait for a history comparison with a leader that has responded to the check-in.
/// A node that knows no other member also waits this long for a leader to call it.
const LEADER_WAIT: Duration = Duration::from_secs(5);
/// Interval between warnings that too few nodes respond to the check-in.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// The reason why a node may not participate in Raft. The message includes the remedy.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Barred {
    #[error(
        "node {node} was removed from the cluster and cannot rejoin; to use this machine again, \
         choose an empty directory as node.data and run `weir join`"
    )]
    Removed { node: NodeId },
    #[error(
        "the data directory of node {node} is an older copy: {why}. It must no longer vote: start \
         the node with its own directory, or, if that is lost, run `weir node remove --dead NAME` \
         on another node, choose an empty directory as node.data, and run `weir join`. Keep this \
         directory until `weir ref verify --pinned` passes"
    )]
    Outdated { node: NodeId, why: String },
    #[error(
        "node {node} was started elsewhere, from a copy of this data directory, and that copy has \
         taken its place. Keep one of the two: to use this machine again, stop the copy, run \
         `weir node remove --dead NAME` on another node, choose an empty directory as node.data, \
         and run `weir join`"
    )]
    Superseded { node: NodeId },
    #[error(
        "node {node} cannot participate: {why}, but it knows no other node. Put its raft/ \
         directory back, or its newest data directory. If it was the only node and they are lost, \
         run `weir recover`"
    )]
    Alone { node: NodeId, why: &'static str },
    /// The node's history differs from the leader's, so Raft must restart here with an empty log.
    #[error(transparent)]
    Diverged(Divergence),
    #[error(transparent)]
    Unsupported(#[from] UnsupportedVersion),
}

/// A confirmed leader's report that this node's history differs from its own.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("this node differs from the leader, node {leader}: {why}")]
pub struct Divergence {
    pub(super) leader: NodeId,
    pub(super) why: String,
    pub(crate) term: u64,
    pub(crate) agreed: Box<CommittedState>,
}

impl RaftConsensus {
    /// Responds to another node's check-in. Returns `None` while this node has to catch up, because
    /// it may have forgotten that node's starts and must not count towards a majority.
    #[must_use]
    pub fn answer_check_in(&self, node: NodeId, start: &Start) -> Option<CheckIn> {
        if node == self.me {
            // Until this node is connected, the caller may be this same process, calling its former
            // address.
            let why = format!("the node still runs at {}", self.addresses.own());
            let is_connected = self.gate.stage().is_connected();
            return is_connected.then_some(CheckIn::Outdated { why });
        }
        // A restarted node already accepts pushes, which wait until the leader calls it.
        self.network.end_backoff(node);
        self.check_refs().ok()?;
        let record = self.leader_record(node);
        Some(membership::check_in(
            &self.state().borrow(),
            node,
            start,
            record,
        ))
    }

    /// Checks in with the other nodes, and returns once this node participates in Raft. It may
    /// still have to catch up before it is [voting](Self::voting). Fails if the node may not
    /// participate.
    pub async fn check_in(&self, start: &Start) -> Result<(), Barred> {
        let began = Instant::now();
        let mut reminded = began;
        while !self.gate.stage().is_connected() {
            let stage = self.check_in_once(start, began.elapsed()).await?;
            if stage.is_connected() {
                self.set_stage(stage);
                tracing::info!(?stage, "checked in with the cluster");
                break;
            }
            if reminded.elapsed() > WARNING_INTERVAL {
                reminded = Instant::now();
                let seconds = began.elapsed().as_secs();
                match stage.restriction().filter(|_| stage != Stage::CheckingIn) {
                    Some(why) => {
                        tracing::warn!(
                            seconds,
                            "{why}; that requires a majority of the other voters; {LOST_MAJORITY_HINT}"
                        )
                    }
                    None => tracing::warn!(
                        seconds,
                        "this node is waiting for a majority of voters to check in with. If their \
                         addresses have changed, list one of them in node.seeds; {LOST_MAJORITY_HINT}"
                    ),
                }
            }
            sleep(ROUND_PAUSE).await;
        }
        Ok(())
    }

    /// Returns `true` once this node has checked in and, if necessary, caught up.
    #[must_use]
    pub fn may_vote(&self) -> bool {
        self.gate.stage().votes()
    }

    /// Waits until this node may vote.
    pub async fn voting(&self) {
        self.gate.opened().await;
    }

    pub(crate) fn set_stage(&self, stage: Stage) {
        self.gate.set(stage);
        self.raft.runtime_config().elect(stage.votes());
    }

    /// Runs one check-in round, and returns the resulting stage.
    async fn check_in_once(&self, start: &Start, waited: Duration) -> Result<Stage, Barred> {
        let stage = self.gate.stage();
        let nodes = self.known_nodes();
        if !nodes.is_empty() {
            self.ensure_no_original(start).await?;
        }
        let last_log_index = match stage {
            // The log is already known to have shrunk, so skip the length check.
            Stage::AwaitingLeader(CatchUp::LogLost) => u64::MAX,
            _ => self.metrics().last_log_index.unwrap_or(0),
        };
        let mut approvals = self.check_in_with(start, last_log_index, &nodes).await?;
        let leader = approvals
            .iter()
            .find_map(|(id, leads)| leads.then_some(*id));
        let verdict = match leader {
            Some(leader) => Some(self.compare_with(leader, &nodes[&leader]).await?),
            None => None,
        };
        if let (Stage::AwaitingLeader(_), Some(why)) = (stage, stage.restriction()) {
            let is_alone = nodes.is_empty() && !self.state().borrow().members.is_empty();
            return match verdict {
                // After this wait, any election in which the node voted before its restart has
                // ended.
                Some(Verdict::Same(leader)) if waited > self.liveness_limit => {
                    Ok(Stage::CatchingUp { term: leader.term })
                }
                _ if is_alone && waited > LEADER_WAIT => Err(Barred::Alone { node: self.me, why }),
                _ => Ok(stage),
            };
        }
        match verdict {
            Some(Verdict::Disputed(_)) => approvals.retain(|id, _| Some(*id) != leader),
            // If this node had a later term from another history, it would depose the leader.
            Some(Verdict::NoLeader(_) | Verdict::Unreachable) if waited < LEADER_WAIT => {
                return Ok(stage);
            }
            _ => {}
        }
        Ok(if self.is_admitted(&approvals) {
            Stage::Open
        } else {
            stage
        })
    }

    /// Fails if this node is the only voter and another process with the same id responds at its
    /// former address.
    async fn ensure_no_original(&self, start: &Start) -> Result<(), Barred> {
        let node = self.me;
        let is_only_voter = self.metrics().membership_config.voter_ids().eq([node.0]);
        let former = self.addresses.of(&self.state().borrow(), node);
        let Some(former) = former.filter(|former| is_only_voter && former != self.addresses.own())
        else {
            return Ok(());
        };
        let call = self
            .network
            .check_in(node, &former, start, RESPONSE_DEADLINE);
        match call.await {
            Ok(CheckIn::Outdated { why }) => Err(Barred::Outdated { node, why }),
            _ => Ok(()),
        }
    }

    /// Waits until this node must stop participating in Raft, and returns the reason. That happens
    /// when it has been removed from the cluster and replaced as a voter, when it turns out to be a
    /// copy or to have been replaced by one, when its history differs from the leader's, or when
    /// the cluster moves to a version that this program does not support.
    ///
    /// The node only detects problems with its leader, and only finishes catching up, while this
    /// future is polled.
    pub async fn expelled(&self, start: &Start) -> Barred {
        let me = self.me;
        let mut states = self.state();
        let applied = async {
            let ended = states
                .wait_for(|state| state.removed.contains(&me) || state.version.check().is_err());
            let supported = ended.await.map(|state| state.version.check());
            match supported {
                Ok(Ok(())) => {}
                Ok(Err(unsupported)) => return unsupported.into(),
                // Raft has stopped, so the state will not change again.
                Err(_) => std::future::pending().await,
            }
            self.until_replaced().await;
            Barred::Removed { node: me }
        };
        let forked = async {
            let unknown_voter = self.unknown_voter.reported().await;
            let why =
                format!("node {unknown_voter} counts it among the voters, but is unknown to it");
            Barred::Outdated { node: me, why }
        };
        let notified = async {
            loop {
                self.removal_notice.heard().await;
                if let Err(barred) = self.check_in_again(start, &self.known_nodes()).await {
                    return barred;
                }
                sleep(ROUND_PAUSE).await;
            }
        };
        tokio::select! {
            barred = applied => barred,
            barred = notified => barred,
            barred = forked => barred,
            barred = self.watch_leader(start) => barred,
        }
    }

    /// Waits until this node is no longer a voter. A leader waits indefinitely, because no other
    /// node can change the voters. A follower waits for a limited time, because the change may
    /// never reach it.
    async fn until_replaced(&self) {
        let started = Instant::now();
        loop {
            let metrics = self.metrics();
            let mut voters = metrics.membership_config.membership().voter_ids();
            let votes = voters.any(|id| id == self.me.0);
            let leads = metrics.state == ServerState::Leader;
            if !votes || (!leads && started.elapsed() > REPLACEMENT_TIMEOUT) {
                return;
            }
            sleep(ROUND_PAUSE).await;
        }
    }

    /// Returns the other nodes that this node knows, with their addresses.
    pub(super) fn known_nodes(&self) -> BTreeMap<NodeId, String> {
        let metrics = self.metrics();
        let nodes = metrics.membership_config.membership().nodes();
        let mut others: BTreeMap<NodeId, String> = nodes
            .map(|(id, node)| (NodeId(*id), node.peer_address.clone()))
            .collect();
        others.extend(self.contact.caller(self.liveness_limit));
        let state = self.state().borrow().clone();
        for id in self.addresses.nodes(&state) {
            others.extend(self.addresses.of(&state, id).map(|address| (id, address)));
        }
        others.remove(&self.me);
        others
    }

    /// Repeats the check-in of a running node, to verify that it is still a member and that no
    /// other process has since started with its id.
    pub(super) async fn check_in_again(
        &self,
        start: &Start,
        others: &BTreeMap<NodeId, String>,
    ) -> Result<(), Barred> {
        // The log keeps growing during the call, so skip the length check.
        match self.check_in_with(start, u64::MAX, others).await {
            Err(Barred::Outdated { node, .. }) => Err(Barred::Superseded { node }),
            other => other.map(drop),
        }
    }

    /// Sends one check-in request to each of `others`. Returns the nodes that accepted it, and for
    /// each whether it is the leader.
    async fn check_in_with(
        &self,
        start: &Start,
        last_log_index: u64,
        others: &BTreeMap<NodeId, String>,
    ) -> Result<BTreeMap<NodeId, bool>, Barred> {
        let start = Start {
            last_log_index,
            ..start.clone()
        };
        let calls = others.iter().map(|(id, address)| {
            let response = self
                .network
                .check_in(*id, address, &start, RESPONSE_DEADLINE);
            async move { (*id, response.await) }
        });
        let mut approvals = BTreeMap::new();
        for (id, response) in join_all(calls).await {
            match response {
                Ok(CheckIn::Welcome { by_leader, version }) => {
                    version.check()?;
                    approvals.insert(id, by_leader);
                }
                Ok(CheckIn::Removed) => return Err(Barred::Removed { node: self.me }),
                Ok(CheckIn::Outdated { why }) => {
                    return Err(Barred::Outdated { node: self.me, why });
                }
                Err(error) => tracing::debug!(node = %id, %error, "no response to the check-in"),
            }
        }
        Ok(approvals)
    }

    /// Returns `true` if the leader or a majority of the voters accepted this node's check-in. The
    /// voters may have changed while it was away, and the new ones may need its vote.
    fn is_admitted(&self, approvals: &BTreeMap<NodeId, bool>) -> bool {
        if approvals.values().any(|by_leader| *by_leader) {
            return true;
        }
        let metrics = self.metrics();
        let known = metrics.membership_config.membership().get_joint_config();
        let is_here = |id: &u64| *id == self.me.0 || approvals.contains_key(&NodeId(*id));
        let majority = |voters: &BTreeSet<u64>| {
            let here = voters.iter().filter(|id| is_here(id)).count();
            2 * here > voters.len()
        };
        [known, &self.contact.reported_voters()]
            .iter()
            .any(|voters| !voters.is_empty() && voters.iter().all(majority))
    }

    /// Returns how much of the log `node` has acknowledged, if this node is the current leader. A
    /// leader that was deposed without noticing may know of entries that have since been discarded.
    /// The record is therefore only returned if a majority has responded so recently that no other
    /// leader can have been elected.
    fn leader_record(&self, node: NodeId) -> Option<LeaderRecord> {
        let metrics = self.metrics();
        if metrics.state != ServerState::Leader {
            return None;
        }
        let is_recent = quorum_age(&metrics).is_some_and(|age| age < self.election_min);
        // Entries from earlier terms are only known to be applied once one from this term is.
        let term = metrics.last_applied.map(|last| last.leader_id.term);
        if !is_recent || term != Some(metrics.current_term) {
            return None;
        }
        let matched = metrics.replication.as_ref()?.get(&node.0);
        let acknowledged = matched.and_then(|matched| matched.as_ref());
        Some(LeaderRecord {
            acknowledged: acknowledged.map(|log| log.index),
        })
    }
}
