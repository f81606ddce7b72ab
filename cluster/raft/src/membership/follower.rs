//! The follower loop, which compares this node's history with the leader's once a second.
//!
//! That one call shows whether the node has diverged ([`super::comparison`]), whether it can reach
//! the leader and keeps up with it ([`super::contact`]), and whether it has caught up and may vote
//! again ([`super::gate`]). The response also carries the cluster time. A node that hears from no
//! leader checks with the voters whether another process has replaced it.

use std::time::Duration;

use futures::future::join_all;
use openraft::ServerState;
use tokio::time::{Instant, sleep};
use weir_core::{Error, NodeId};
use weir_metadata::{consensus::Consensus, membership::Start};

use super::{
    audit::Audit,
    check_in::{Barred, Divergence},
    comparison::{Comparison, History, LeaderStatus},
    contact::FollowerFault,
    gate::Stage,
};
use crate::consensus::{LEADER_DEADLINE, RaftConsensus};

/// Pause between two comparisons with the leader. `SHORT_INTERVAL` is used instead while this node
/// may not vote or cannot reach the leader.
const INTERVAL: Duration = Duration::from_secs(1);
const SHORT_INTERVAL: Duration = Duration::from_millis(200);

/// How long calls to the leader must fail, or no entry be applied, before a fault is reported.
/// Together with the interval, two deadlines and an election, this stays below ten seconds.
const FAULT_TIMEOUT: Duration = Duration::from_secs(3);

/// How long voters must name this node as their leader, although it never led, before it concludes
/// that another process is leading under its id. Voters also do this briefly after a leader
/// restarts.
const DUPLICATE_TIMEOUT: Duration = Duration::from_secs(5);

/// The outcome of a history comparison after which this node may continue in Raft.
pub(super) enum Verdict {
    Same(LeaderStatus),
    /// The leader runs a version that does not support comparisons.
    Unsupported,
    Disputed(String),
    /// The node responded, but is not a confirmed leader. Holds the id of the live leader, if it
    /// knows one.
    NoLeader(Option<u64>),
    Unreachable,
}

/// State that the follower loop carries between iterations.
#[derive(Default)]
struct FollowerState {
    /// The leader that this node cannot reach, and the time of the first failed call.
    failing: Option<(NodeId, Instant)>,
    /// The applied index at which this node is stuck while the leader is ahead, and since when.
    stuck: Option<(u64, Instant)>,
    /// The log index that this node must reach before it may vote again.
    target: Option<u64>,
    has_led: bool,
    /// The time since which voters have been naming this node as their leader.
    named_since: Option<Instant>,
}

impl RaftConsensus {
    /// Runs the follower loop until this node may no longer participate, and returns the reason.
    pub(super) async fn watch_leader(&self, start: &Start) -> Barred {
        let mut watch = FollowerState::default();
        loop {
            if let Err(barred) = self.watch_once(start, &mut watch).await {
                return barred;
            }
            let is_healthy = self.may_vote() && watch.failing.is_none();
            sleep(if is_healthy { INTERVAL } else { SHORT_INTERVAL }).await;
        }
    }

    async fn watch_once(&self, start: &Start, watch: &mut FollowerState) -> Result<(), Barred> {
        let announced = self
            .state()
            .borrow()
            .members
            .get(&self.me)
            .map(|me| me.boot);
        // While the node catches up, it replays old starts that its data directory no longer
        // records.
        if self.may_vote() && announced.is_some_and(|boot| start.is_superseded_by(boot)) {
            return Err(Barred::Superseded { node: self.me });
        }
        let metrics = self.metrics();
        watch.has_led |= metrics.state == ServerState::Leader;
        let live = self.liveness.live_leader(&metrics, self.liveness_limit);
        match live.or_else(|| Some(self.contact.caller(self.liveness_limit)?.0)) {
            Some(leader) if leader != self.me && metrics.running_state.is_ok() => {
                watch.named_since = None;
                let fault = self.check_leader(leader, watch).await?;
                if self
                    .contact
                    .set_fault(fault.clone().map(|fault| (leader, fault)))
                {
                    match fault {
                        Some(fault) => tracing::warn!(%leader, "{fault}"),
                        None => tracing::info!(%leader, "the node follows the leader again"),
                    }
                }
                Ok(())
            }
            leader => {
                (watch.failing, watch.stuck) = (None, None);
                self.contact.set_fault(None);
                match leader {
                    Some(_) => Ok(()),
                    None => self.check_for_duplicate(start, watch).await,
                }
            }
        }
    }

    /// Compares histories with the leader once, and returns this node's follower fault, if any.
    async fn check_leader(
        &self,
        leader: NodeId,
        watch: &mut FollowerState,
    ) -> Result<Option<FollowerFault>, Barred> {
        let began = Instant::now();
        let failing = watch.failing.take().filter(|(id, _)| *id == leader);
        Ok(match self.compare_with(leader, "").await? {
            Verdict::Same(status) => {
                self.finish_catch_up(status, watch);
                let applied = self.last_applied();
                let stuck = watch.stuck.filter(|(index, _)| *index == applied);
                watch.stuck = (applied < status.applied).then(|| stuck.unwrap_or((applied, began)));
                let is_stuck = watch
                    .stuck
                    .is_some_and(|(_, at)| at.elapsed() > FAULT_TIMEOUT);
                is_stuck.then_some(FollowerFault::NotApplying)
            }
            Verdict::Unreachable => {
                let (_, since) = *watch.failing.insert(failing.unwrap_or((leader, began)));
                (since.elapsed() > FAULT_TIMEOUT).then_some(FollowerFault::CannotCall)
            }
            Verdict::Disputed(why) => Some(FollowerFault::Disputed(why)),
            Verdict::Unsupported | Verdict::NoLeader(_) => None,
        })
    }

    /// Lets this node vote again once it has flushed and applied the whole log of a confirmed
    /// leader. That includes every entry that this node may have acknowledged and then lost.
    fn finish_catch_up(&self, leader: LeaderStatus, watch: &mut FollowerState) {
        if !matches!(self.gate.stage(), Stage::CatchingUp { .. }) {
            return;
        }
        // Reaching any confirmed leader's last index is enough, and a new leader's log may be
        // shorter.
        let target = watch.target.unwrap_or(u64::MAX).min(leader.last_index);
        watch.target = Some(target);
        let flushed = self.last_flushed().map_or(0, |last| last.index);
        if self.last_applied().min(flushed) >= target {
            tracing::info!(
                target,
                "the node has caught up with the leader, and may vote again"
            );
            self.set_stage(Stage::Open);
        }
    }

    /// Checks with the voters whether a copy of this node has started more recently, or is their
    /// leader.
    async fn check_for_duplicate(
        &self,
        start: &Start,
        watch: &mut FollowerState,
    ) -> Result<(), Barred> {
        let membership = self.metrics().membership_config;
        let mut voters = self.known_nodes();
        voters.retain(|id, _| membership.voter_ids().any(|voter| voter == id.0));
        let comparing = voters.iter().map(|(id, at)| self.compare_with(*id, at));
        let (again, verdicts) = tokio::join!(
            biased;
            self.check_in_again(start, &voters),
            join_all(comparing)
        );
        // A voter that was removed may still be needed to elect its successor.
        if let Err(superseded @ Barred::Superseded { .. }) = again {
            return Err(superseded);
        }
        let verdicts: Vec<_> = verdicts.into_iter().collect::<Result<_, _>>()?;
        let names_me =
            |verdict: &Verdict| matches!(verdict, Verdict::NoLeader(Some(id)) if *id == self.me.0);
        let is_named = !watch.has_led && verdicts.iter().any(names_me);
        watch.named_since = is_named.then(|| watch.named_since.unwrap_or_else(Instant::now));
        match watch.named_since {
            Some(since) if since.elapsed() > DUPLICATE_TIMEOUT + self.liveness_limit => {
                let why = "another process leads the cluster under its id".into();
                Err(Barred::Outdated { node: self.me, why })
            }
            _ => Ok(()),
        }
    }

    /// Compares this node's history with that of `node`. If a leader finds a difference, this node
    /// stops serving refs and participating in Raft.
    pub(super) async fn compare_with(
        &self,
        node: NodeId,
        address: &str,
    ) -> Result<Verdict, Barred> {
        let metrics = self.metrics();
        let vote = metrics.vote.leader_id;
        let history = History {
            leader: metrics
                .vote
                .committed
                .then_some((vote.term, vote.voted_for)),
            last_term: self.last_flushed().map_or(0, |last| last.leader_id.term),
            applied: self.machine.checkpoint_near(u64::MAX),
            confirm: !self.gate.stage().serves_refs(),
            is_damaged: *self.audit.lock() == Audit::Damaged,
        };
        let call = self
            .network
            .compare(node, address, &history, LEADER_DEADLINE);
        Ok(match call.await {
            Ok(Comparison::Same(status)) => {
                self.clocks.record_leader(status.time);
                Verdict::Same(status)
            }
            Ok(Comparison::Differs {
                why,
                term,
                voters,
                agreed,
            }) => {
                // A leader running on a copy from when it was the only voter can confirm itself. It
                // must not make the nodes that hold the cluster's real history discard it.
                let own: Vec<u64> = metrics.membership_config.voter_ids().collect();
                let shared = own.iter().filter(|id| voters.contains(id)).count();
                if !own.is_empty() && 2 * shared <= own.len() {
                    return Ok(Verdict::Disputed(why));
                }
                self.set_stage(Stage::Diverged);
                return Err(Barred::Diverged(Divergence {
                    leader: node,
                    why,
                    term,
                    agreed,
                }));
            }
            Ok(Comparison::NotLeader(leader)) => Verdict::NoLeader(leader),
            Ok(Comparison::Unconfirmed) => Verdict::NoLeader(None),
            Err(Error::Unsupported(_)) => Verdict::Unsupported,
            Err(error) => {
                tracing::debug!(%node, %error, "cannot compare with another node");
                Verdict::Unreachable
            }
        })
    }
}
