//! Membership reconciler: the leader's loop that makes Raft's learners and voters
//! follow the node table.
//!
//! This is a simple loop around [`weir_metadata::membership`]. Losing leadership may interrupt any
//! step; the next leader's loop then reads the state and continues.
//!
//! The loop makes one membership change at a time, in this order: finish an incomplete change; add
//! members as learners; transfer leadership if this node is leaving; set the voters; drop removed
//! nodes. A removed voter is replaced before it is dropped, so the cluster always has voters.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::future::join_all;
use openraft::{
    ChangeMembers, Instant as _, RaftMetrics, ServerState, alias::InstantOf,
    type_config::TypeConfigExt,
};
use tokio::time::Instant;
use weir_core::{NodeId, background::Task, blocking, entropy, report::VolumeState};
use weir_metadata::{
    ClusterState, Command, LIVE_EPOCHS, MemberStatus, RequestId,
    consensus::Consensus,
    membership::{Silence, choose_voters, to_remove},
    placement::view::View,
};

use crate::{
    consensus::{LEADER_DEADLINE, RaftConsensus},
    proposals::propose_as_leader,
    transport::messages::ForwardResponse,
    types::{Proposal, RaftNode, TypeConfig},
};

/// Pause between two reconciliation steps.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum number of entries that a node may lag behind and still become a voter or a blob owner.
/// It receives the remaining entries while that change is being committed.
const CAUGHT_UP_ENTRIES: u64 = 1_000;

/// A node that has not responded for this long is not made a voter.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum time that caught-up nodes wait for other joining nodes, so that they all become owners
/// in one epoch. Each new epoch moves blobs.
const ACTIVATION_DELAY: Duration = Duration::from_secs(2);

/// How long a leader may fail to apply committed entries before it transfers leadership. This is
/// longer than a busy disk stalls or an election takes, and shorter than the callers' timeout.
const STUCK_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a removed node that still responds remains a learner. This lets it learn of its removal
/// from the log, before the other nodes start rejecting its messages.
const REMOVAL_NOTICE: Duration = Duration::from_secs(1);

/// Minimum interval between searches for a dead member to remove, and therefore between removals.
/// Each search computes all live placements, and the removal timeout is minutes anyway.
const REMOVAL_INTERVAL: Duration = Duration::from_secs(10);

/// Runs the reconciler forever. It only acts while this node is the leader.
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
        // A minority could not elect another leader, because it would need this node's vote.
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
            // The usual causes are a leader change or another membership change in progress.
            tracing::debug!(error, "membership change failed; retrying");
        }
    }
}

/// State that the reconciler carries between steps while this node is the leader.
#[derive(Default)]
struct LoopState {
    /// The time at which caught-up nodes started waiting for other joining nodes.
    waiting_since: Option<Instant>,
    /// The time at which the current [`REMOVAL_NOTICE`] period started.
    notice_since: Option<Instant>,
    /// A new voter set that is waiting for a majority of its nodes to respond, and the start of
    /// that wait.
    probing: Option<(BTreeSet<NodeId>, InstantOf<TypeConfig>)>,
    silence: Silence,
    last_step: Option<Instant>,
    /// Time of the last search for a member to remove.
    last_search: Option<Instant>,
    applying: ApplyProgress,
}

/// The index of the last applied entry, and the time since which it has not advanced.
#[derive(Default)]
struct ApplyProgress(Option<(u64, Instant)>);

impl ApplyProgress {
    /// Returns `true` if committed entries are pending and none has been applied for
    /// [`STUCK_TIMEOUT`], and then restarts the timer. A full disk has this effect, and blocks all
    /// pushes while this node leads.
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
    /// The last index applied on this node, and the last committed index.
    applied: (u64, u64),
    /// All nodes in Raft's membership, voters and learners.
    nodes: BTreeSet<NodeId>,
    /// The voters in the latest membership configuration.
    voters: BTreeSet<NodeId>,
    /// `true` while a change of voters is in progress (joint consensus).
    joint: bool,
    /// Nodes that are responsive and have caught up with the log.
    caught_up: BTreeSet<NodeId>,
    /// Members that have not responded within `SILENCE_TIMEOUT`.
    silent: BTreeSet<NodeId>,
}

impl Observed {
    /// Captures the current state, or returns `None` if this node is not the leader.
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
        let mut responsive = BTreeSet::from([this.me]);
        for (id, matched) in metrics.replication.iter().flatten() {
            let behind = last.saturating_sub(matched.as_ref().map_or(0, |log| log.index));
            if is_responsive(&metrics, *id) {
                responsive.insert(NodeId(*id));
                if matched.is_some() && behind <= CAUGHT_UP_ENTRIES {
                    caught_up.insert(NodeId(*id));
                }
            }
        }
        let silent = state.members.keys().copied();
        let silent = silent.filter(|id| !responsive.contains(id)).collect();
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

/// Returns `true` if the node has responded to this leader within [`SILENCE_TIMEOUT`].
pub(crate) fn is_responsive(metrics: &RaftMetrics<TypeConfig>, id: u64) -> bool {
    has_responded_within(metrics, id, SILENCE_TIMEOUT)
}

pub(super) fn has_responded_within(
    metrics: &RaftMetrics<TypeConfig>,
    id: u64,
    time: Duration,
) -> bool {
    let heard = last_heard(metrics, id);
    heard.is_some_and(|at| TypeConfig::now().saturating_duration_since(at) <= time)
}

/// Returns the time at which this leader sent the latest heartbeat that the node responded to.
pub(super) fn last_heard(
    metrics: &RaftMetrics<TypeConfig>,
    id: u64,
) -> Option<InstantOf<TypeConfig>> {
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
        // A membership change by this leader or an earlier one was interrupted.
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
        // A successor must become a voter before this node stops being one.
        if !wanted.is_empty() && observed.voters.contains(&this.me) {
            wanted.insert(this.me);
        }
    }
    let probing = loop_state
        .probing
        .take()
        .filter(|(voters, _)| *voters == wanted);
    if wanted != observed.voters {
        // Once the change has started, nothing can be committed without a majority of the new
        // voters, and some of them may have just died. So only responses to later heartbeats count.
        let since = probing.map_or_else(TypeConfig::now, |(_, since)| since);
        let metrics = this.metrics();
        let responded = |id: &&NodeId| **id == this.me || last_heard(&metrics, id.0) > Some(since);
        if 2 * wanted.iter().filter(responded).count() > wanted.len() {
            tracing::info!(voters = ?wanted, "changing the voters");
            return change_voters(this, &wanted).await;
        }
        loop_state.probing = Some((wanted, since));
        if TypeConfig::now().saturating_duration_since(since) < this.liveness_limit {
            // Change the voters first, so that the first epoch does not start with a single voter.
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
    // A rejected proposal also uses a log entry, and a handoff may last for days.
    if observed.state.epochs.len() >= LIVE_EPOCHS {
        loop_state.waiting_since = None;
        return Ok(());
    }
    if observed.state.cluster.is_some() && observed.state.majorities_since.is_none() {
        let adopted = this.propose(Command::AdoptMajorities).await;
        adopted.map_err(|error| error.to_string())?;
    }
    activate(this, observed, &mut loop_state.waiting_since).await
}

impl Observed {
    /// Returns `true` if the node is draining or was removed.
    fn is_leaving(&self, id: NodeId) -> bool {
        let member = self.state.members.get(&id);
        member.map_or(self.state.removed.contains(&id), |member| {
            member.status == MemberStatus::Draining
        })
    }

    /// Returns the voters that could take over leadership from this node.
    fn successors(&self, me: NodeId) -> BTreeSet<u64> {
        let candidates = self.voters.intersection(&self.caught_up);
        let successors = candidates.filter(|id| **id != me && !self.is_leaving(**id));
        successors.map(|id| id.0).collect()
    }

    /// Returns the removed nodes that are still learners. The first node of a new cluster is not in
    /// the node table yet, but does not count as removed.
    fn removed_learners(&self) -> BTreeSet<u64> {
        let learners = self.nodes.difference(&self.voters);
        let removed_learners = learners.filter(|id| self.state.removed.contains(id));
        removed_learners.map(|id| id.0).collect()
    }
}

/// Returns a dead member that is due for automatic removal, if there is one.
async fn member_to_remove(
    this: &RaftConsensus,
    observed: &Observed,
    loop_state: &mut LoopState,
) -> Option<NodeId> {
    let limit = observed.state.settings.auto_remove_after()?;
    let last_search = loop_state.last_search;
    let is_due = last_search.is_none_or(|at| at.elapsed() >= REMOVAL_INTERVAL);
    if !is_due || !loop_state.silence.lasts(limit) {
        return None;
    }
    loop_state.last_search = Some(Instant::now());
    let state = Arc::clone(&observed.state);
    let silence = loop_state.silence.clone();
    let me = this.me;
    let unusable = unusable_volumes(this, observed).await;
    let looking = move || to_remove(&View::from_state(me, &state, None), &silence, &unusable);
    // This only fails when the runtime is shutting down.
    blocking::run(looking).await.ok().flatten()
}

/// Returns the responsive members that do not report a working volume. This node is queried over
/// the network like the others.
async fn unusable_volumes(this: &RaftConsensus, observed: &Observed) -> BTreeSet<NodeId> {
    let members = observed.state.members.keys().copied();
    let reports = members
        .filter(|id| !observed.silent.contains(id))
        .map(async |id| {
            let report = this.network.report(id, LEADER_DEADLINE).await;
            let volume = report.map(|report| report.volume.state());
            let works = matches!(volume, Ok(VolumeState::Ok | VolumeState::Refusing));
            (!works).then_some(id)
        });
    join_all(reports).await.into_iter().flatten().collect()
}

/// Removes a member that has been unreachable for longer than the settings allow. The proposal is
/// never forwarded, because only the current leader knows which nodes are unresponsive.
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
    // Nodes that stop being voters remain learners.
    let changed = this.raft.change_membership(ids, true).await;
    changed.map(drop).map_err(|error| error.to_string())
}

/// Activates the joining nodes that have caught up, which makes them blob owners.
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
    if ready.is_empty() || !enough {
        *waiting_since = None;
        return Ok(());
    }
    let since = *waiting_since.get_or_insert_with(Instant::now);
    if !coming.is_empty() && since.elapsed() < ACTIVATION_DELAY {
        return Ok(());
    }
    *waiting_since = None;
    tracing::info!(nodes = ?ready, "activating nodes as blob owners");
    let done = this.propose(Command::Activate { nodes: ready }).await;
    done.map(drop).map_err(|error| error.to_string())
}
