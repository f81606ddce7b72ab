//! Check-in: what a node asks the others before it takes part in Raft.
//!
//! ```text
//!   start ─► nothing to lose, or nobody to ask? ───────────────────► gate opens
//!      └───► ask every other node ─► removed, or an older copy ─────► Barred
//!                 ▲        ├───────► the leader, or a majority of
//!                 └─ pause ┘         the voters, has nothing against it ─► gate opens
//! ```
//!
//! Raft itself runs from the beginning, but until the [`Gate`] is open its messages
//! neither leave this node nor reach it.
//!
//! Guarantee: a removed node, and one whose data directory is an older copy of
//! what it was, do not vote, as long as one of the nodes that answer knows
//! better. A majority has seen every start that was announced, and the leader
//! knows besides how much of the log was on the node's disk. Limit: a copy made
//! after the last start, of a node that has written since, is noticed by the
//! leader alone; without a leader it passes.
//!
//! A copy from the time when the node was alone knows nobody whom it could ask.
//! It ends when another voter calls it ([`UnknownVoter`]).
//!
//! Nodes answer while they wait for answers themselves, so that a cluster that
//! starts as a whole goes on.
//!
//! The tempting alternative, to let Raft sort it out, fails twice: Raft takes a
//! log that has become shorter for what it was and may lose what was agreed,
//! and a removed node that comes back calls elections for ever.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::future::join_all;
use openraft::ServerState;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::leader_liveness::quorum_age;
use crate::{
    NodeId,
    membership::{self, CheckIn, LeaderRecord, Start},
    raft::{Consensus, consensus::RaftConsensus},
    state::UnsupportedVersion,
};

/// Deadline of one answer. All nodes are asked at once, so it bounds a round.
const ANSWER_DEADLINE: Duration = Duration::from_secs(2);
/// Pause between two rounds.
const ROUND_PAUSE: Duration = Duration::from_millis(200);
/// Longest wait of a removed node until others vote in its place.
const REPLACED_LIMIT: Duration = Duration::from_secs(5);
/// Interval of the warning that too few nodes answer.
const REMINDER: Duration = Duration::from_secs(30);

/// Refusal to let a node take part in Raft, with what to do about it.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Barred {
    #[error(
        "node {node} was removed from the cluster and does not come back; to use this machine \
         again, choose an empty folder as node.data and run `weir join`"
    )]
    Removed { node: NodeId },
    #[error(
        "the data directory of node {node} is an older copy: {why}. It must not vote any more: \
         start the node with its own directory, or, if that is lost, run \
         `weir node remove --dead NAME` on another node, choose an empty folder as node.data, \
         and run `weir join`"
    )]
    Outdated { node: NodeId, why: String },
    #[error(transparent)]
    Unsupported(#[from] UnsupportedVersion),
}

impl RaftConsensus {
    /// Answers the check-in of another node, which has just started.
    #[must_use]
    pub fn answer_check_in(&self, node: NodeId, start: &Start) -> CheckIn {
        membership::check_in(
            &self.state().borrow(),
            node,
            start,
            self.leader_record(node),
        )
    }

    /// Checks in with the other nodes. Returns once this node takes part in Raft; an
    /// error if it may not.
    pub async fn check_in(&self, start: &Start) -> Result<(), Barred> {
        let began = Instant::now();
        let mut reminded = began;
        while !self.gate.is_open() {
            let answers = self.check_in_with_all(start).await?;
            if self.is_admitted(&answers) {
                self.gate.open();
                tracing::info!(answers = answers.len(), "checked in with the cluster");
                break;
            }
            if reminded.elapsed() > REMINDER {
                reminded = Instant::now();
                let (seconds, answers) = (began.elapsed().as_secs(), answers.len());
                tracing::warn!(
                    seconds,
                    answers,
                    "this node waits for a majority of voters to check in with"
                );
            }
            sleep(ROUND_PAUSE).await;
        }
        Ok(())
    }

    /// Waits until this node has been removed from the cluster, and others vote in
    /// its place; until it turns out to be a copy after all; or until the cluster gets a
    /// version that this program does not support.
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
                // Raft has stopped, and says nothing any more.
                Err(_) => std::future::pending().await,
            }
            self.until_replaced().await;
            Barred::Removed { node: me }
        };
        let forked = async {
            let unknown_voter = self.unknown_voter.reported().await;
            let why = format!(
                "node {unknown_voter} counts it among the voters, and it knows nothing of that node"
            );
            Barred::Outdated { node: me, why }
        };
        let told = async {
            loop {
                self.removal_notice.heard().await;
                if let Err(barred) = self.check_in_with_all(start).await {
                    return barred;
                }
                sleep(ROUND_PAUSE).await;
            }
        };
        tokio::select! {
            barred = applied => barred,
            barred = told => barred,
            barred = forked => barred,
        }
    }

    /// Waits until this node votes no more. While it leads, for as long as it takes:
    /// without it nobody could make others vote. Else not for ever: the change may
    /// never reach it.
    async fn until_replaced(&self) {
        let asked = Instant::now();
        loop {
            let metrics = self.metrics();
            let mut voters = metrics.membership_config.membership().voter_ids();
            let votes = voters.any(|id| id == self.me.0);
            let leads = metrics.state == ServerState::Leader;
            if !votes || (!leads && asked.elapsed() > REPLACED_LIMIT) {
                return;
            }
            sleep(ROUND_PAUSE).await;
        }
    }

    /// Asks every other known node once. Returns those that let this one in, and
    /// whether each leads.
    async fn check_in_with_all(&self, start: &Start) -> Result<BTreeMap<NodeId, bool>, Barred> {
        let metrics = self.metrics();
        let start = Start {
            last_log_index: metrics.last_log_index.unwrap_or(0),
            ..start.clone()
        };
        let nodes = metrics.membership_config.membership().nodes();
        let mut others: BTreeMap<NodeId, String> = nodes
            .map(|(id, node)| (NodeId(*id), node.peer_address.clone()))
            .collect();
        for (id, member) in &self.state().borrow().members {
            others.insert(*id, member.peer_address.clone());
        }
        others.remove(&self.me);
        let asked = others.iter().map(|(id, address)| {
            let answer = self.network.check_in(*id, address, &start, ANSWER_DEADLINE);
            async move { (*id, answer.await) }
        });
        let mut welcomes = BTreeMap::new();
        for (id, answer) in join_all(asked).await {
            match answer {
                Ok(CheckIn::Welcome { by_leader, version }) => {
                    version.check()?;
                    welcomes.insert(id, by_leader);
                }
                Ok(CheckIn::Removed) => return Err(Barred::Removed { node: self.me }),
                Ok(CheckIn::Outdated { why }) => {
                    return Err(Barred::Outdated { node: self.me, why });
                }
                Err(error) => tracing::debug!(node = %id, %error, "no answer to the check-in"),
            }
        }
        Ok(welcomes)
    }

    /// `true` if the leader or a majority of voters let this node in.
    fn is_admitted(&self, welcomes: &BTreeMap<NodeId, bool>) -> bool {
        if welcomes.values().any(|by_leader| *by_leader) {
            return true;
        }
        let metrics = self.metrics();
        let voters = metrics.membership_config.membership().get_joint_config();
        let is_here = |id: &u64| *id == self.me.0 || welcomes.contains_key(&NodeId(*id));
        let majority = |voters: &BTreeSet<u64>| {
            let here = voters.iter().filter(|id| is_here(id)).count();
            2 * here > voters.len()
        };
        !voters.is_empty() && voters.iter().all(majority)
    }

    /// The known end of another node's log, if this node leads a majority. A
    /// leader that was unseated without noticing may know of entries that are no
    /// more: it counts only while a majority has answered it lately, so that no
    /// other can have been elected.
    fn leader_record(&self, node: NodeId) -> Option<LeaderRecord> {
        let metrics = self.metrics();
        if metrics.state != ServerState::Leader {
            return None;
        }
        let lately = quorum_age(&metrics).is_some_and(|age| age < self.election_min);
        // Only then all that was agreed before its term is applied here.
        let term = metrics.last_applied.map(|last| last.leader_id.term);
        if !lately || term != Some(metrics.current_term) {
            return None;
        }
        let matched = metrics.replication.as_ref()?.get(&node.0);
        let acknowledged = matched.and_then(|matched| matched.as_ref());
        Some(LeaderRecord {
            acknowledged: acknowledged.map(|log| log.index),
        })
    }
}

/// Gate for all of Raft's messages, to and from this node: closed until it has
/// checked in, and never closed again. Clones are the same gate.
#[derive(Clone, Default)]
pub(crate) struct Gate {
    open: Arc<AtomicBool>,
}

impl Gate {
    /// Error message while it is closed.
    pub(crate) const CLOSED: &str = "the node has not checked in with the cluster yet";

    pub(crate) fn open(&self) {
        self.open.store(true, Ordering::Release);
    }

    pub(crate) fn is_open(&self) -> bool {
        self.open.load(Ordering::Acquire)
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
