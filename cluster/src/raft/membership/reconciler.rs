//! Membership reconciler: the leader's loop that makes Raft's learners and voters
//! follow the node table.
//!
//! A dull loop around [`weir_state::membership`]. Every step may be cut off by the
//! loss of leadership; the next leader's loop reads the state and goes on.
//!
//! One change of Raft's membership at a time, in this order: finish what was
//! begun; add members as learners; transfer leadership if this node leaves;
//! set the voters; drop nodes that were removed. A voter that was removed is
//! first replaced and only then dropped, so the cluster is never without voters.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::future::join_all;
use openraft::{
    ChangeMembers, Instant as _, RaftMetrics, ServerState, alias::InstantOf,
    type_config::TypeConfigExt,
};
use tokio::time::Instant;
use weir_core::{NodeId, background::Task, blocking, entropy, report::VolumeState};
use weir_state::{
    ClusterState, Command, LIVE_EPOCHS, MemberStatus, RequestId,
    consensus::Consensus,
    membership::{Silence, choose_voters, to_remove},
    placement::view::View,
};

use crate::raft::{
    consensus::{LEADER_DEADLINE, RaftConsensus},
    proposals::propose_as_leader,
    transport::messages::ForwardResponse,
    types::{Proposal, RaftNode, TypeConfig},
};

/// Pause between two steps.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Most entries that a node may be behind to vote and to own blobs: the rest reaches
/// it while the change is agreed.
const CAUGHT_UP_ENTRIES: u64 = 1_000;

/// Time without an answer after which a node is not made a voter.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);

/// Longest wait of nodes that have caught up for others that join with them, so
/// that they become owners in one epoch: each epoch moves blobs.
const ACTIVATION_DELAY: Duration = Duration::from_secs(2);

/// Time without progress after which a leader that has entries to apply transfers
/// leadership: longer than a busy disk stalls and than an election takes, and
/// less than callers wait.
const STUCK_TIMEOUT: Duration = Duration::from_secs(3);

/// Time that a removed node which answers stays a learner, so that the log tells it
/// of its removal, before the others only reject what it sends.
const REMOVAL_NOTICE: Duration = Duration::from_secs(1);

/// Pause between two searches for a dead member to remove, and so between two
/// removals: each computes all live placements, and it is a matter of minutes anyway.
const REMOVAL_INTERVAL: Duration = Duration::from_secs(10);

/// Runs the loop for ever; it does something only while this node leads.
pub(crate) async fn run(this: Arc<RaftConsensus>, task: Task) {
    let mut loop_state = LoopState::default();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(observed) = Observed::at(&this) else {
            loop_state = LoopState::default();
            continue;
        };
        if loop_state.applying.is_stuck(&observed) {
            let successors = observed.successors(this.me);
            if !successors.is_empty() {
                tracing::warn!("committed changes cannot be applied here; handing leadership over");
                this.hand_over_to(&successors).await;
                continue;
            }
        }
        let complainers = this.contact.complainers(this.election_min);
        // Fewer could not elect another leader: they would need the vote of this one.
        if 2 * observed.voters.intersection(&complainers).count() > observed.voters.len() {
            let mut successors = observed.successors(this.me);
            successors.retain(|id| complainers.contains(&NodeId(*id)));
            if !successors.is_empty() {
                tracing::warn!(
                    "a majority of voters cannot call this node; handing leadership over"
                );
                this.hand_over_to(&successors).await;
                continue;
            }
        }
        if let Err(error) = task.run(step(&this, &observed, &mut loop_state)).await {
            // Mostly a change of leader or another change under way.
            tracing::debug!(error, "membership does not change yet");
        }
    }
}

/// Memory of the loop from step to step, while this node leads.
#[derive(Default)]
struct LoopState {
    /// Start of the wait of nodes that have caught up for others.
    waiting_since: Option<Instant>,
    /// Start of [`REMOVAL_NOTICE`].
    notice_since: Option<Instant>,
    /// A change of the voters that waits for a majority of them to respond, and since when.
    probing: Option<(BTreeSet<NodeId>, InstantOf<TypeConfig>)>,
    silence: Silence,
    last_step: Option<Instant>,
    /// Time of the last search for a member to remove.
    last_search: Option<Instant>,
    applying: ApplyProgress,
}

/// Index of the last applied entry, and since when.
#[derive(Default)]
struct ApplyProgress(Option<(u64, Instant)>);

impl ApplyProgress {
    /// `true` if entries wait and none has been applied for [`STUCK_TIMEOUT`]: a full
    /// disk does that, and all pushes wait for this leader. Then `false` for as long
    /// again.
    fn is_stuck(&mut self, observed: &Observed) -> bool {
        let (applied, committed) = observed.applied;
        match self.0 {
            Some((before, since)) if before == applied && applied < committed => {
                let is_stuck = since.elapsed() > STUCK_TIMEOUT;
                self.0 = self.0.filter(|_| !is_stuck);
                is_stuck
            }
            _ => {
                self.0 = Some((applied, Instant::now()));
                false
            }
        }
    }
}

/// Raft's membership and replication, and the cluster state, as the leader sees them
/// at one moment.
struct Observed {
    state: Arc<ClusterState>,
    /// Indices of the last entry applied here and of the last committed.
    applied: (u64, u64),
    /// All nodes in Raft's membership, voters and learners.
    nodes: BTreeSet<NodeId>,
    /// Voters of the last configuration.
    voters: BTreeSet<NodeId>,
    /// `true` while a change of voters is half done (joint consensus).
    joint: bool,
    /// Nodes that answer and have caught up.
    caught_up: BTreeSet<NodeId>,
    /// Members that have not answered for a while.
    silent: BTreeSet<NodeId>,
}

impl Observed {
    /// None unless this node leads.
    fn at(this: &RaftConsensus) -> Option<Self> {
        let metrics = this.metrics();
        if metrics.state != ServerState::Leader {
            return None;
        }
        let membership = metrics.membership_config.membership();
        let configs = membership.get_joint_config();
        let last = metrics.last_log_index.unwrap_or(0);
        let state = this.state().borrow().clone();
        let mut caught_up = BTreeSet::from([this.me]);
        let mut heard_of = BTreeSet::from([this.me]);
        for (id, matched) in metrics.replication.iter().flatten() {
            let behind = last.saturating_sub(matched.as_ref().map_or(0, |log| log.index));
            if is_responsive(&metrics, *id) {
                heard_of.insert(NodeId(*id));
                if matched.is_some() && behind <= CAUGHT_UP_ENTRIES {
                    caught_up.insert(NodeId(*id));
                }
            }
        }
        let silent = state.members.keys().copied();
        let silent = silent.filter(|id| !heard_of.contains(id)).collect();
        let committed = metrics.cluster_committed.map_or(0, |log| log.index);
        Some(Self {
            state,
            applied: (this.last_applied(), committed),
            nodes: membership.nodes().map(|(id, _)| NodeId(*id)).collect(),
            voters: configs.last()?.iter().copied().map(NodeId).collect(),
            joint: configs.len() > 1,
            caught_up,
            silent,
        })
    }
}

/// `true` if a node has answered this leader within [`SILENCE_TIMEOUT`].
pub(crate) fn is_responsive(metrics: &RaftMetrics<TypeConfig>, id: u64) -> bool {
    let heard = last_heard(metrics, id);
    heard.is_some_and(|at| TypeConfig::now().saturating_duration_since(at) <= SILENCE_TIMEOUT)
}

/// When this leader sent the latest message that a node has answered.
fn last_heard(metrics: &RaftMetrics<TypeConfig>, id: u64) -> Option<InstantOf<TypeConfig>> {
    metrics.heartbeat.as_ref()?.get(&id)?.map(|at| *at)
}

async fn step(
    this: &RaftConsensus,
    observed: &Observed,
    loop_state: &mut LoopState,
) -> Result<(), String> {
    let since = loop_state.last_step.replace(Instant::now());
    let since = since.map_or(Duration::ZERO, |at| at.elapsed());
    loop_state.silence.observe(&observed.silent, since);
    if observed.joint {
        // A leader before this one, or a call of ours, was cut off half way.
        return change_voters(this, &observed.voters).await;
    }
    for (id, member) in &observed.state.members {
        if !observed.nodes.contains(id) {
            let node = RaftNode {
                peer_address: member.peer_address.clone(),
            };
            tracing::info!(node = %id, name = member.name, "adding a node as learner");
            let added = this.raft.add_learner(id.0, node, false).await;
            added.map_err(|error| error.to_string())?;
        }
    }
    let mut wanted = choose_voters(&observed.state, &observed.voters, &observed.caught_up);
    if observed.is_leaving(this.me) {
        let successors = observed.successors(this.me);
        if !successors.is_empty() {
            tracing::info!("this node is leaving the cluster; handing leadership over");
            this.hand_over_to(&successors).await;
            return Ok(());
        }
        // Whoever follows has to vote first.
        if !wanted.is_empty() && observed.voters.contains(&this.me) {
            wanted.insert(this.me);
        }
    }
    let probing = loop_state
        .probing
        .take()
        .filter(|(voters, _)| *voters == wanted);
    if wanted != observed.voters {
        // Once a change has begun, nothing is agreed without a majority of the new voters, and
        // some may have died a moment ago. Only responses to later heartbeats count.
        let since = probing.map_or_else(TypeConfig::now, |(_, since)| since);
        let metrics = this.metrics();
        let responded = |id: &&NodeId| **id == this.me || last_heard(&metrics, id.0) > Some(since);
        if 2 * wanted.iter().filter(responded).count() > wanted.len() {
            tracing::info!(voters = ?wanted, "changing the voters");
            return change_voters(this, &wanted).await;
        }
        loop_state.probing = Some((wanted, since));
        if TypeConfig::now().saturating_duration_since(since) < this.liveness_limit {
            // Voters first, so that the first epoch does not begin with a single one.
            return Ok(());
        }
    }
    let removed_learners = observed.removed_learners();
    if removed_learners.is_empty() {
        loop_state.notice_since = None;
    } else if removed_learners
        .iter()
        .any(|id| observed.caught_up.contains(&NodeId(*id)))
        && loop_state
            .notice_since
            .get_or_insert_with(Instant::now)
            .elapsed()
            < REMOVAL_NOTICE
    {
        return Ok(());
    } else {
        tracing::info!(nodes = ?removed_learners, "dropping removed nodes from raft's membership");
        let change = ChangeMembers::RemoveNodes(removed_learners);
        let changed = this.raft.change_membership(change, true).await;
        return changed.map(drop).map_err(|error| error.to_string());
    }
    if let Some(id) = member_to_remove(this, observed, loop_state).await {
        return remove(this, observed, id, loop_state.silence.of(id)).await;
    }
    activate(this, observed, &mut loop_state.waiting_since).await
}

impl Observed {
    /// `true` if a node is draining or was removed.
    fn is_leaving(&self, id: NodeId) -> bool {
        let member = self.state.members.get(&id);
        member.map_or(self.state.removed.contains(&id), |member| {
            member.status == MemberStatus::Draining
        })
    }

    /// Voters that may lead in this node's place.
    fn successors(&self, me: NodeId) -> BTreeSet<u64> {
        let candidates = self.voters.intersection(&self.caught_up);
        let successors = candidates.filter(|id| **id != me && !self.is_leaving(**id));
        successors.map(|id| id.0).collect()
    }

    /// Removed nodes that do not vote any more. The first node of a new cluster is in
    /// no table yet, and is not one of them.
    fn removed_learners(&self) -> BTreeSet<u64> {
        let learners = self.nodes.difference(&self.voters);
        let removed_learners = learners.filter(|id| self.state.removed.contains(id));
        removed_learners.map(|id| id.0).collect()
    }
}

/// The dead member to remove now, if any.
async fn member_to_remove(
    this: &RaftConsensus,
    observed: &Observed,
    loop_state: &mut LoopState,
) -> Option<NodeId> {
    let limit = observed.state.settings.auto_remove_after()?;
    let looked = loop_state.last_search;
    let is_due = looked.is_none_or(|at| at.elapsed() >= REMOVAL_INTERVAL);
    if !is_due || !loop_state.silence.lasts(limit) {
        return None;
    }
    loop_state.last_search = Some(Instant::now());
    let (state, silence) = (Arc::clone(&observed.state), loop_state.silence.clone());
    let (me, unusable) = (this.me, unusable_volumes(this, observed).await);
    let looking = move || to_remove(&View::from_state(me, &state, None), &silence, &unusable);
    // An error only when the runtime shuts down.
    blocking::run(looking).await.ok().flatten()
}

/// Members that take part in Raft but do not report a working volume. This node is asked over the
/// network like the others.
async fn unusable_volumes(this: &RaftConsensus, observed: &Observed) -> BTreeSet<NodeId> {
    let members = observed.state.members.keys().copied();
    let reports = members
        .filter(|id| !observed.silent.contains(id))
        .map(async |id| {
            let report = this.network.report(id, LEADER_DEADLINE).await;
            let volume = report.map(|report| report.volume);
            let works = matches!(volume, Ok(VolumeState::Ok | VolumeState::Refusing));
            (!works).then_some(id)
        });
    join_all(reports).await.into_iter().flatten().collect()
}

/// Removes a member that has been dead for as long as the settings allow.
/// Proposed here or nowhere: only a leader knows who is silent.
async fn remove(
    this: &RaftConsensus,
    observed: &Observed,
    id: NodeId,
    silent: Duration,
) -> Result<(), String> {
    let name = observed.state.members.get(&id).map(|member| &member.name);
    let seconds = silent.as_secs();
    tracing::warn!(node = %id, name, seconds, "removing a node that has been unreachable too long");
    let proposal = Proposal {
        request: RequestId(entropy::random()),
        command: Command::Remove { id, force: true },
    };
    match propose_as_leader(&this.raft, &this.clocks, vec![proposal]).await {
        ForwardResponse::Done(_) => Ok(()),
        ForwardResponse::NotLeader(_) => Err("this node is no longer the leader".into()),
        ForwardResponse::Failed(cause) => Err(cause),
    }
}

async fn change_voters(this: &RaftConsensus, voters: &BTreeSet<NodeId>) -> Result<(), String> {
    let ids: BTreeSet<u64> = voters.iter().map(|id| id.0).collect();
    // Voters that leave stay on as learners.
    let changed = this.raft.change_membership(ids, true).await;
    changed.map(drop).map_err(|error| error.to_string())
}

/// Makes owners of the nodes that joined and have caught up.
async fn activate(
    this: &RaftConsensus,
    observed: &Observed,
    waiting_since: &mut Option<Instant>,
) -> Result<(), String> {
    let joining = observed
        .state
        .members
        .iter()
        .filter(|(_, member)| member.status == MemberStatus::Joining);
    let (ready, coming): (Vec<_>, Vec<_>) = joining
        .map(|(id, _)| *id)
        .partition(|id| observed.caught_up.contains(id));
    let enough = !observed.state.epochs.is_empty()
        || ready.len() >= observed.state.settings.initial_nodes as usize;
    // A rejection takes an entry of the log as well, and a handoff may last for days.
    let has_room = observed.state.epochs.len() < LIVE_EPOCHS;
    if ready.is_empty() || !enough || !has_room {
        *waiting_since = None;
        return Ok(());
    }
    let since = *waiting_since.get_or_insert_with(Instant::now);
    if !coming.is_empty() && since.elapsed() < ACTIVATION_DELAY {
        return Ok(());
    }
    *waiting_since = None;
    tracing::info!(nodes = ?ready, "nodes become owners");
    let done = this.propose(Command::Activate { nodes: ready }).await;
    done.map(drop).map_err(|error| error.to_string())
}
