//! The simulated cluster: its nodes, the phases of a run, and the final state that it must reach.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use rand::{RngExt, seq::IteratorRandom};
use tokio::time::{Instant, sleep, timeout};
use weir_core::{
    Digest, Error, NodeId,
    blob::{ByteRange, collect},
    entropy,
    testing::MemoryStore,
};
use weir_metadata::{
    ClusterState, Command, MemberStatus, Response, Settings, consensus::Consensus,
    placement::view::View, settings::MAX_INITIAL_NODES,
};
use weir_replication::chunking::ChunkingConfig;

use super::{
    clients::{KEYS, ref_key},
    network::Network,
    node::{self, Identity, Process, Volume},
    recorder::Recorder,
    results,
};
use crate::{Barred, RaftConfig};

/// Deadline for a cluster without faults to converge.
const TIMEOUT: Duration = Duration::from_secs(300);

/// A simulated cluster. Clones refer to the same cluster.
#[derive(Clone)]
pub(super) struct Cluster {
    recorder: Recorder,
    /// The Raft configuration for newly added nodes.
    raft: RaftConfig,
    chunking: Option<ChunkingConfig>,
    /// The zones of the nodes in the order in which they are added. Further nodes repeat them.
    zones: &'static [usize],
    pub(super) network: Network,
    // A blocking mutex: never held across an await.
    nodes: Arc<Mutex<BTreeMap<usize, Node>>>,
}

pub(super) struct Node {
    pub(super) identity: Arc<Identity>,
    /// The node's volume while its process is not running.
    volume: Option<Volume>,
    process: Option<Process>,
    /// `true` if the node was removed or lost its volume, and will not restart.
    pub(super) is_retired: bool,
    /// `true` if the node is expected to learn that it was removed.
    is_removal_expected: bool,
}

impl Cluster {
    pub(super) fn new() -> Self {
        let recorder = Recorder::new();
        Self {
            network: Network::new(recorder.clone()),
            recorder,
            raft: node::raft_config(),
            chunking: None,
            zones: &[0, 1, 2],
            nodes: Arc::default(),
        }
    }

    /// Sets the Raft configuration of the cluster's nodes.
    pub(super) fn with_raft(self, raft: RaftConfig) -> Self {
        Self { raft, ..self }
    }

    /// Enables the chunking layer on the cluster's nodes.
    pub(super) fn with_chunking(self, config: ChunkingConfig) -> Self {
        let chunking = Some(config);
        Self { chunking, ..self }
    }

    pub(super) fn with_zones(self, zones: &'static [usize]) -> Self {
        Self { zones, ..self }
    }

    pub(super) fn recorder(&self) -> &Recorder {
        &self.recorder
    }

    pub(super) fn nodes(&self) -> MutexGuard<'_, BTreeMap<usize, Node>> {
        self.nodes.lock()
    }

    /// Creates a cluster of `count` nodes and waits until it has converged.
    pub(super) async fn begin(&self, count: usize) {
        self.begin_with(count, Settings::default()).await;
    }

    /// Like [`Self::begin`], with other settings than the defaults.
    pub(super) async fn begin_with(&self, count: usize, settings: Settings) {
        let settings = Settings {
            initial_nodes: MAX_INITIAL_NODES.min(count as u32),
            ..settings
        };
        let first = self.add(Some(settings));
        self.start(first).await;
        // No node can be added to the node table before the cluster has been created.
        let founded = || {
            self.process(first)
                .is_some_and(|process| process.has_announced())
        };
        if !within(TIMEOUT, founded).await {
            return self.recorder.violation("the cluster is not founded".into());
        }
        for _ in 1..count {
            let number = self.add(None);
            self.agree(self.joining(number)).await;
            self.start(number).await;
        }
        self.converge().await;
    }

    /// Adds a node with an empty volume.
    pub(super) fn add(&self, founds: Option<Settings>) -> usize {
        let mut nodes = self.nodes();
        let number = nodes.len();
        let identity = Identity {
            number,
            id: NodeId::mint(&mut entropy::rng()),
            member: node::member(number, self.zones[number % self.zones.len()]),
            founds,
            raft: self.raft.clone(),
            chunking: self.chunking,
            store: MemoryStore::new(),
            clock_error: Arc::default(),
        };
        let node = Node {
            identity: Arc::new(identity),
            volume: Some(Volume::new()),
            process: None,
            is_retired: false,
            is_removal_expected: false,
        };
        nodes.insert(number, node);
        number
    }

    pub(super) fn joining(&self, number: usize) -> Command {
        let identity = &self.nodes()[&number].identity;
        let id = identity.id;
        let member = identity.member.clone();
        Command::AddMember { id, member }
    }

    /// Records that a node is about to be removed.
    pub(super) fn expect_removal(&self, number: usize) {
        if let Some(node) = self.nodes().get_mut(&number) {
            node.is_removal_expected = true;
        }
    }

    /// Starts a node's process, unless it is already running or has been retired. The node loses
    /// its volume if this future is dropped before it completes.
    pub(super) async fn start(&self, number: usize) {
        let (identity, volume) = {
            let mut nodes = self.nodes();
            let Some(node) = nodes.get_mut(&number).filter(|node| !node.is_retired) else {
                return;
            };
            let Some(volume) = node.volume.take() else {
                return;
            };
            (Arc::clone(&node.identity), volume)
        };
        match node::start(&identity, volume, &self.network, &self.recorder).await {
            Ok(process) => {
                if let Some(node) = self.nodes().get_mut(&number) {
                    node.process = Some(process);
                }
            }
            Err(reason) => self
                .recorder
                .violation(format!("node {number} cannot start: {reason}")),
        }
    }

    /// Starts a process with a node's identity on a different volume.
    pub(super) async fn start_copy(&self, number: usize, volume: Volume) -> Option<Process> {
        let identity = Arc::clone(&self.nodes()[&number].identity);
        let started = node::start(&identity, volume, &self.network, &self.recorder).await;
        started.ok()
    }

    /// Stops a node's process, optionally by cutting its power.
    pub(super) fn end(&self, number: usize, power_cut: bool) {
        let mut nodes = self.nodes();
        let Some(node) = nodes.get_mut(&number) else {
            return;
        };
        let Some(process) = node.process.take() else {
            return;
        };
        if power_cut {
            self.network.darken(number)
        } else {
            self.network.close(number)
        }
        node.volume = Some(process.end(power_cut));
        let how = if power_cut {
            "loses power"
        } else {
            "is killed"
        };
        self.recorder.trace(format_args!("node {number} {how}"));
    }

    /// Modifies the volume of a stopped node.
    pub(super) fn change_volume(&self, number: usize, change: impl FnOnce(Volume) -> Volume) {
        if let Some(node) = self.nodes().get_mut(&number) {
            node.volume = node.volume.take().map(change);
        }
    }

    /// Stops a node permanently.
    pub(super) fn retire(&self, number: usize) {
        self.end(number, false);
        if let Some(node) = self.nodes().get_mut(&number) {
            node.is_retired = true;
            node.volume = None;
        }
    }

    /// Drops all nodes, which breaks the reference cycle between the processes and the network.
    pub(super) fn forget(&self) {
        let nodes = std::mem::take(&mut *self.nodes());
        self.network.forget();
        drop(nodes);
    }

    /// Removes a blob from every store, including those of stopped nodes.
    pub(super) fn evict(&self, digest: Digest) {
        for node in self.nodes().values() {
            node.identity.store.remove(digest);
        }
        self.recorder.record().blobs.retain(|blob| *blob != digest);
        self.recorder.trace(format_args!("{digest} is evicted"));
    }

    /// Returns the numbers of the running nodes.
    pub(super) fn running(&self) -> Vec<usize> {
        let nodes = self.nodes();
        let running = nodes.iter().filter(|(_, node)| node.process.is_some());
        running.map(|(number, _)| *number).collect()
    }

    pub(super) fn ended(&self) -> Vec<usize> {
        let nodes = self.nodes();
        let ended = nodes
            .iter()
            .filter(|(_, node)| node.process.is_none() && !node.is_retired);
        ended.map(|(number, _)| *number).collect()
    }

    pub(super) fn process(&self, number: usize) -> Option<Process> {
        self.nodes().get(&number)?.process.clone()
    }

    /// Returns the number of copies of a blob, including those on lost volumes.
    pub(super) fn copies(&self, digest: Digest) -> usize {
        let nodes = self.nodes();
        let holds = |node: &&Node| node.identity.store.contains(digest);
        nodes.values().filter(holds).count()
    }

    /// Returns a random running node.
    pub(super) fn any(&self) -> Option<(usize, Process)> {
        let number = self.running().into_iter().choose(&mut entropy::rng())?;
        Some((number, self.process(number)?))
    }

    /// Returns the cluster state of the node that has applied the most entries.
    pub(super) fn state(&self) -> Arc<ClusterState> {
        let running = self.running();
        let processes = running.iter().filter_map(|number| self.process(*number));
        let most_advanced = processes.max_by_key(|process| process.consensus.roles().last_applied);
        most_advanced
            .map(|process| process.consensus.state().borrow().clone())
            .unwrap_or_default()
    }

    /// Proposes a command through random nodes until one responds. Returns the reason if it is
    /// rejected.
    pub(super) async fn try_agree(&self, command: Command) -> Result<(), String> {
        loop {
            if let Some((_, process)) = self.any() {
                let proposing = process.consensus.propose(command.clone());
                let response = tokio::select! {
                    biased;
                    () = process.life.cancelled() => None,
                    response = proposing => response.ok(),
                };
                match response {
                    Some(Response::Done { .. }) => return Ok(()),
                    Some(Response::Refused { reason }) => return Err(reason),
                    None => {}
                }
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    pub(super) async fn agree(&self, command: Command) {
        if let Err(reason) = self.try_agree(command.clone()).await {
            self.recorder
                .violation(format!("{command:?} is rejected: {reason}"));
        }
    }

    /// Clears all faults and restarts the stopped nodes.
    pub(super) async fn heal(&self) {
        self.recorder.trace(format_args!("all is healed"));
        self.network.heal();
        for number in self.ended() {
            self.start(number).await;
        }
    }

    /// Waits until all committed changes are complete and each blob is on its owners.
    pub(super) async fn converge(&self) {
        let begun = Instant::now();
        loop {
            self.check_barred();
            let open = self.unfinished();
            if open.is_empty() {
                let took = begun.elapsed().as_millis();
                self.recorder
                    .trace(format_args!("converged after {took} ms"));
                return;
            }
            if begun.elapsed() > TIMEOUT || !self.recorder.is_good() {
                let open = open.join("; ");
                return self
                    .recorder
                    .violation(format!("not converged after {TIMEOUT:?}: {open}"));
            }
            sleep(Duration::from_millis(250)).await;
        }
    }

    /// Checks that only removed nodes were barred from Raft.
    pub(super) fn check_barred(&self) {
        for number in self.running() {
            let Some(barred) = self.process(number).and_then(|process| process.barred()) else {
                continue;
            };
            let is_removal_expected = self.nodes()[&number].is_removal_expected;
            match barred {
                Barred::Removed { .. } if is_removal_expected => self.retire(number),
                barred => self.recorder.violation(format!("node {number}: {barred}")),
            }
        }
    }

    fn unfinished(&self) -> Vec<String> {
        let mut open = Vec::new();
        let state = self.state();
        let view = View::from_state(NodeId(0), &state, self.any_view().as_deref());
        if state.epochs.len() != 1 {
            open.push(format!("{} epochs", state.epochs.len()));
        }
        let blobs: BTreeSet<Digest> = self.recorder.record().stored();
        let mut leaders = BTreeSet::new();
        let nodes = self.nodes();
        for (id, member) in &state.members {
            let name = &member.name;
            if member.status != MemberStatus::Active {
                open.push(format!("{name} is {:?}", member.status));
            }
            let node = nodes.values().find(|node| node.identity.id == *id);
            let Some(process) = node.and_then(|node| node.process.as_ref()) else {
                open.push(format!("{name} does not run"));
                continue;
            };
            if !process.has_announced() {
                open.push(format!("{name} is not announced"));
            }
            let roles = process.consensus.roles();
            leaders.insert(roles.leader);
            let store = &node.expect("it has a process").identity.store;
            let held: BTreeSet<Digest> = store.digests().into_iter().collect();
            let missing = blobs
                .iter()
                .filter(|b| view.owns(*id, **b) && !held.contains(b))
                .count();
            let surplus = held.iter().filter(|b| !view.owns(*id, **b)).count();
            if missing + surplus > 0 {
                open.push(format!(
                    "{name} is missing {missing} blobs and has {surplus} too many"
                ));
            }
        }
        if leaders.len() != 1 || leaders.contains(&None) {
            open.push(format!("leaders {leaders:?}"));
        }
        open
    }

    fn any_view(&self) -> Option<Arc<View>> {
        let running = self.running();
        let views = running
            .iter()
            .filter_map(|number| Some(self.process(*number)?.gateway.view()));
        views.max_by_key(|view| view.epoch())
    }

    /// Reads all acknowledged data through every node.
    pub(super) async fn read_all(&self) {
        let blobs = self.recorder.record().blobs.clone();
        let keys = self.recorder.record().history.keys();
        for number in self.running() {
            let Some(process) = self.process(number) else {
                continue;
            };
            for digest in &blobs {
                if let Err(error) = read_blob(&process, *digest).await {
                    let what = format!("blob {digest} cannot be read through node {number}");
                    self.recorder.violation(format!("{what}: {error}"));
                }
            }
            for key in 0..KEYS {
                if let Err(error) = results::look_up(&self.recorder, &process, key).await {
                    let what = format!("result {key} cannot be read through node {number}");
                    self.recorder.violation(format!("{what}: {error}"));
                }
            }
            for key in &keys {
                let begun = self.recorder.record().history.read_begins();
                let read = async {
                    process.consensus.barrier().await?;
                    process.consensus.applied_ref(&ref_key(*key))
                };
                match read.await {
                    Ok(seen) => {
                        let seen = seen.as_ref().map(super::clients::revision_and_value);
                        self.recorder.record().history.read(*key, begun, seen);
                    }
                    Err(error) => self.recorder.violation(format!(
                        "ref {key} cannot be read through {number}: {error}"
                    )),
                }
            }
        }
    }
}

/// Reads a blob through a node's gateway.
pub(super) async fn read_blob(process: &Process, digest: Digest) -> Result<(), Error> {
    let stream = process.blobs.get(digest, ByteRange::ALL).await?;
    let bytes = collect(stream).await?;
    if Digest::of(&bytes) != digest {
        return Err(Error::Corrupt(digest));
    }
    Ok(())
}

/// Waits until `holds` is true. Returns `false` if `limit` expires first.
pub(super) async fn within(limit: Duration, mut holds: impl FnMut() -> bool) -> bool {
    let waiting = async {
        while !holds() {
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(limit, waiting).await.is_ok()
}

/// Sleeps for a random number of milliseconds in the given range.
pub(super) async fn pause(millis: std::ops::Range<u64>) {
    let millis = entropy::rng().random_range(millis);
    sleep(Duration::from_millis(millis)).await;
}
