//! Simulated operator, who changes the cluster while faults happen.

use std::time::Duration;

use rand::{RngExt, seq::IteratorRandom};
use tokio::{task::JoinHandle, time::timeout};
use tokio_util::sync::CancellationToken;
use weir_core::{NodeId, entropy};
use weir_metadata::{Command, MemberStatus, Settings};

use super::cluster::{Cluster, pause, within};

/// Maximum number of members in the cluster.
const MAX_MEMBERS: usize = 7;
/// Minimum number of members. A smaller cluster cannot survive the loss of a node.
const MIN_MEMBERS: usize = 3;
/// How long the operator waits for a drain before moving on to another change.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// Deadline for a membership change to finish once all faults are healed.
const FINISH_TIMEOUT: Duration = Duration::from_secs(120);

/// A simulated operator that runs in the background.
pub(super) struct Operator {
    stop: CancellationToken,
    task: JoinHandle<()>,
}

pub(super) fn start(cluster: &Cluster) -> Operator {
    let stop = CancellationToken::new();
    let cluster = cluster.clone();
    let stopped = stop.clone();
    let task = tokio::spawn(async move {
        let mut may_lose_a_volume = true;
        loop {
            pause(1_000..8_000).await;
            if stopped.is_cancelled() {
                return;
            }
            change(&cluster, &stopped, &mut may_lose_a_volume).await;
        }
    });
    Operator { stop, task }
}

impl Operator {
    /// Lets the operator finish its current change after the faults have been healed. A drain is
    /// cancelled.
    pub(super) async fn finish(self, cluster: &Cluster) {
        self.stop.cancel();
        match timeout(FINISH_TIMEOUT, self.task).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => std::panic::resume_unwind(error.into_panic()),
            Err(_) => cluster.recorder().violation(format!(
                "a change of members has not ended in {FINISH_TIMEOUT:?}"
            )),
        }
    }
}

async fn change(cluster: &Cluster, stop: &CancellationToken, may_lose_a_volume: &mut bool) {
    let members = cluster.state().members.len();
    cluster.recorder().record().counts.changes += 1;
    match entropy::rng().random_range(0..100) {
        0..35 if members < MAX_MEMBERS => join(cluster).await,
        35..65 if members > MIN_MEMBERS => leave(cluster, stop).await,
        65..85 if *may_lose_a_volume => {
            // Lose at most one volume, because only two copies of each blob are guaranteed.
            *may_lose_a_volume = false;
            replace(cluster).await;
        }
        _ => settle(cluster).await,
    }
}

/// Adds a new node to the cluster.
pub(super) async fn join(cluster: &Cluster) {
    let number = cluster.add(None);
    cluster
        .recorder()
        .trace(format_args!("node {number} joins"));
    if let Err(reason) = cluster.try_agree(cluster.joining(number)).await {
        cluster
            .recorder()
            .trace(format_args!("node {number} may not join: {reason}"));
        return cluster.retire(number);
    }
    cluster.start(number).await;
}

async fn leave(cluster: &Cluster, stop: &CancellationToken) {
    let state = cluster.state();
    let active = state.members.iter();
    let active = active.filter(|(_, member)| member.status == MemberStatus::Active);
    let Some(id) = active.map(|(id, _)| *id).choose(&mut entropy::rng()) else {
        return;
    };
    let Some(number) = number_of(cluster, id) else {
        return;
    };
    cluster
        .recorder()
        .trace(format_args!("node {number} drains"));
    if let Err(reason) = cluster.try_agree(Command::Drain { id, on: true }).await {
        return cluster
            .recorder()
            .trace(format_args!("node {number} stays: {reason}"));
    }
    let drained = || {
        let state = cluster.state();
        // After all nodes have lost power, none may have applied anything yet.
        let is_known = state.members.contains_key(&id);
        let owns = state.epochs.iter().any(|plan| plan.nodes.contains_key(&id));
        let store = &cluster.nodes()[&number].identity.store;
        stop.is_cancelled() || (is_known && !owns && store.digests().is_empty())
    };
    let done = within(DRAIN_TIMEOUT, drained).await && !stop.is_cancelled();
    let command = if done {
        cluster.expect_removal(number);
        Command::Remove { id, force: false }
    } else {
        Command::Drain { id, on: false }
    };
    let response = cluster.try_agree(command).await;
    cluster
        .recorder()
        .trace(format_args!("node {number} drained: {done}, {response:?}"));
    // The node's reaction is checked once it is barred from Raft.
}

/// Destroys a node's volume, and replaces the node with an empty one.
async fn replace(cluster: &Cluster) {
    let state = cluster.state();
    let Some(old) = state.members.keys().copied().choose(&mut entropy::rng()) else {
        return;
    };
    let Some(lost) = number_of(cluster, old) else {
        return;
    };
    cluster
        .recorder()
        .trace(format_args!("the volume of node {lost} is lost"));
    cluster.retire(lost);
    let number = cluster.add(None);
    let Command::AddMember { id, mut member } = cluster.joining(number) else {
        return;
    };
    member.name.clone_from(&state.members[&old].name);
    let response = cluster
        .try_agree(Command::Replace { old, id, member })
        .await;
    cluster
        .recorder()
        .trace(format_args!("node {number} replaces {lost}: {response:?}"));
    // The command is also rejected if an earlier attempt succeeded without a response.
    if cluster.state().members.contains_key(&id) {
        cluster.start(number).await
    } else {
        cluster.retire(number)
    }
}

async fn settle(cluster: &Cluster) {
    let settings = Settings {
        replicas: entropy::rng().random_range(2..=5),
        ..cluster.state().settings.clone()
    };
    let replicas = settings.replicas;
    let response = cluster
        .try_agree(Command::ChangeSettings {
            settings,
            replaces: None,
        })
        .await;
    cluster
        .recorder()
        .trace(format_args!("{replicas} replicas: {response:?}"));
}

fn number_of(cluster: &Cluster, id: NodeId) -> Option<usize> {
    let nodes = cluster.nodes();
    let found = nodes
        .iter()
        .find(|(_, node)| node.identity.id == id && !node.is_retired);
    found.map(|(number, _)| *number)
}
