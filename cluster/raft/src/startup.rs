//! Starts Raft on a node, and creates a cluster on its first node.
//!
//! Raft runs on dedicated threads, so that blob traffic cannot delay a heartbeat.

use std::{io, path::PathBuf, sync::Arc, thread, time::Duration};

use futures::{FutureExt, future::BoxFuture};
use openraft::{
    async_runtime::WatchReceiver,
    errors::{Fatal, RaftError},
    storage::RaftLogStorage,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    runtime::Runtime,
    sync::{Semaphore, mpsc},
};
use weir_core::{ClusterId, Error, NodeId, background, clock::WallClock, disk::Disk, task::spawn};
use weir_metadata::{
    ClusterVersion, Command, Member, Response, Settings,
    consensus::{Consensus, RemovedRefsSink},
};
use weir_replication::peer::{dial::Dial, identity::RemovalNotice};

use crate::{
    Divergence, LogStore, Raft,
    clock::Clocks,
    config::RaftConfig,
    confirmation,
    consensus::{QUEUE_LIMIT, RaftConsensus},
    log::compaction,
    membership::{
        addresses::{Addresses, Location},
        audit,
        contact::Contact,
        gate::{CatchUp, Gate, Stage, UnknownVoter},
        leader_liveness::LeaderLiveness,
        reach, reconciler, search,
    },
    proposals::{self, in_flight::InFlight, read_index, relay},
    snapshot::repair,
    state_machine::{LogHistory, StateCache, StateMachine, log_history},
    transport::{Network, NetworkParts},
    types::{LogId, RaftNode, TypeConfig},
};

/// A leader is no longer reported after this many maximum election timeouts without an
/// acknowledgement from a majority. By then a majority has had time to elect another leader.
const LIVENESS_TIMEOUTS: u64 = 2;

/// Maximum number of snapshots received concurrently. Each needs twice the disk space of all refs.
const MAX_CONCURRENT_SNAPSHOT_RECEIVES: usize = 1;

/// An error that prevents Raft from starting.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("the applied state cannot be opened")]
    State(#[source] io::Error),
    #[error("the log cannot be read")]
    Log(#[source] io::Error),
    #[error("raft cannot start: {0}")]
    Raft(#[from] Box<Fatal<TypeConfig>>),
    #[error("invalid raft settings: {0}")]
    Config(String),
    #[error("threads for raft cannot be started")]
    Threads(#[source] io::Error),
}

/// Determines at startup whether the node must check in or catch up before it may vote.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Standing(Stage);

impl Standing {
    /// Returns the standing for a new process, which must first catch up if `catch_up` is set.
    #[must_use]
    pub fn new(catch_up: Option<CatchUp>) -> Self {
        Self(catch_up.map_or(Stage::CheckingIn, Stage::AwaitingLeader))
    }

    /// Returns the standing for a restart with an empty log after a divergence. The leader is not
    /// confirmed again: it was confirmed when it found the divergence, and a second confirmation is
    /// impossible if most voters have diverged from it.
    #[must_use]
    pub fn after(divergence: &Divergence) -> Self {
        let term = divergence.term;
        Self(Stage::CatchingUp { term })
    }
}

/// Everything needed to start Raft on a node, except the log.
#[derive(Clone)]
pub struct Setup {
    pub cluster: ClusterId,
    pub me: NodeId,
    pub config: RaftConfig,
    pub location: Location,
    pub standing: Standing,
    pub clock: WallClock,
    /// The disk that holds the snapshots.
    pub disk: Arc<dyn Disk>,
    /// Directory of the applied state.
    pub state_dir: PathBuf,
    pub dial: Dial,
    /// Notified when another node responds that this one was removed.
    pub removal_notice: RemovalNotice,
    /// The last known cluster state. Raft keeps it up to date once it has started.
    pub state_cache: StateCache,
    /// Callback that is notified when refs are removed.
    pub removed_refs: RemovedRefsSink,
}

/// Raft's dedicated threads. Dropping this does not wait for them, so it is safe in async code.
pub(super) struct Threads(Option<Runtime>);

impl Threads {
    /// Blocks until the threads have exited.
    pub(super) fn join(mut self) {
        drop(self.0.take());
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

async fn history(setup: &Setup, log: &mut LogStore) -> Result<LogHistory, StartError> {
    let state_cache = setup.state_cache.clone();
    let removed_refs = Arc::clone(&setup.removed_refs);
    let history = log_history(log, state_cache, removed_refs).await;
    history.map_err(StartError::Log)
}

impl RaftConsensus {
    /// Starts Raft on this node. The peer listener must serve [`Self::service`] so that other nodes
    /// can reach it.
    pub fn start(setup: Setup, log: LogStore) -> BoxFuture<'static, Result<Arc<Self>, StartError>> {
        // An `async fn` would be compiled in each crate that awaits it, along with all of openraft.
        Self::start_on_own_threads(setup, log).boxed()
    }

    async fn start_on_own_threads(
        setup: Setup,
        mut log: LogStore,
    ) -> Result<Arc<Self>, StartError> {
        // Raft's tasks mostly run one after another. Without spare cores, waking a second thread
        // for each of them costs more than it gains.
        let has_spare_cores = thread::available_parallelism().is_ok_and(|cores| cores.get() > 4);
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(if has_spare_cores { 2 } else { 1 })
            .thread_name("weir-raft")
            .enable_all()
            .build()
            .map_err(StartError::Threads)?;
        let handle = runtime.handle().clone();
        let threads = Threads(Some(runtime));
        let starting = async {
            let history = history(&setup, &mut log).await?;
            let disk = Arc::clone(&setup.disk);
            let machine = StateMachine::open(&setup.state_dir, disk, history);
            Self::start_here(setup, machine.map_err(StartError::State)?, log).await
        };
        let started = handle.spawn(starting).await;
        let this = started.map_err(|error| StartError::Threads(io::Error::other(error)))??;
        *this.threads() = Some(threads);
        Ok(this)
    }

    pub(super) fn threads(&self) -> MutexGuard<'_, Option<Threads>> {
        self.threads.lock()
    }

    /// Starts Raft on the caller's runtime, with an in-memory ref store.
    #[cfg(all(test, tokio_unstable))]
    pub(crate) async fn start_simulated(
        setup: Setup,
        rows: Arc<super::MemoryRefStore>,
        mut log: LogStore,
    ) -> Result<Arc<Self>, StartError> {
        let history = history(&setup, &mut log).await?;
        let machine = StateMachine::over(rows, Arc::clone(&setup.disk), history);
        Self::start_here(setup, machine.map_err(StartError::State)?, log).await
    }

    async fn start_here(
        setup: Setup,
        machine: StateMachine,
        mut log: LogStore,
    ) -> Result<Arc<Self>, StartError> {
        let Setup {
            cluster,
            me,
            config,
            location,
            standing: Standing(stage),
            clock,
            dial,
            removal_notice,
            ..
        } = setup;
        let election_min = Duration::from_millis(config.election_min_ms);
        let liveness_limit = Duration::from_millis(LIVENESS_TIMEOUTS * config.election_max_ms);
        let snapshots = machine.snapshots().clone();
        let gate = Gate::new(stage);
        let contact = Contact::default();
        let clocks = Clocks::new(me.0, clock);
        let addresses = Addresses::new(location);
        let nodes = NetworkParts {
            cluster,
            me,
            state: machine.state(),
            dial,
            gate: gate.clone(),
            clocks: clocks.clone(),
            contact: contact.clone(),
            addresses: addresses.clone(),
            removal_notice: removal_notice.clone(),
            snapshots,
        };
        let network = Network::new(nodes);
        let is_unused = log.is_unused();
        let ended = log.get_log_state().await.map_err(StartError::Log)?;
        let snapshot_entries = config.snapshot_entries;
        let config = config
            .to_openraft(me)
            .validate()
            .map_err(|error| StartError::Config(error.to_string()))?;
        let raft = Raft::new(
            me.0,
            Arc::new(config),
            network.clone(),
            log.clone(),
            machine.clone(),
        )
        .await
        .map_err(|error| match error {
            RaftError::APIError(error) => StartError::Config(error.to_string()),
            RaftError::Fatal(error) => StartError::Raft(Box::new(error)),
        })?;
        wait_for_log_metrics(&raft, ended.last_log_id).await;
        // Verify the snapshot, which may not have been read since it was written months ago.
        machine.snapshots().request_check();
        background::spawn("snapshot-repair", |task| repair::run(machine.clone(), task));
        background::spawn("ref-compaction", |task| {
            machine.clone().run_compaction(task)
        });
        spawn(machine.clone().persist_state());
        network.attach_metrics(raft.metrics());
        let skips_check_in = is_unused || is_alone(&raft, &machine, me);
        let (proposals, queued) = mpsc::channel(QUEUE_LIMIT);
        let (barriers, queued_barriers) = mpsc::channel(QUEUE_LIMIT);
        let this = Arc::new(Self {
            me,
            raft,
            cluster,
            machine,
            network,
            gate,
            contact,
            addresses,
            clocks,
            grants: confirmation::Grants::default(),
            audit: Mutex::default(),
            unknown_voter: UnknownVoter::default(),
            removal_notice,
            election_min,
            liveness: LeaderLiveness::default(),
            liveness_limit,
            proposals,
            barriers,
            receiving: Arc::new(Semaphore::new(MAX_CONCURRENT_SNAPSHOT_RECEIVES)),
            in_flight: InFlight::default(),
            threads: Mutex::default(),
        });
        if stage == Stage::CheckingIn && skips_check_in {
            this.set_stage(Stage::Open);
        }
        spawn(proposals::run(Arc::clone(&this), queued));
        spawn(read_index::run(Arc::clone(&this), queued_barriers));
        background::spawn("membership", |task| {
            reconciler::run(Arc::clone(&this), task)
        });
        background::spawn("log-compaction", |task| {
            compaction::run(Arc::clone(&this), log, snapshot_entries, task)
        });
        background::spawn("leader-search", |task| search::run(Arc::clone(&this), task));
        spawn(proposals::expiry::run(Arc::clone(&this)));
        spawn(relay::run(Arc::clone(&this)));
        spawn(confirmation::renew(Arc::clone(&this)));
        spawn(audit::run(Arc::clone(&this)));
        spawn(reach::run(Arc::clone(&this)));
        Ok(this)
    }

    /// Creates a cluster with this node as its only member and with the given access rules, or
    /// resumes an interrupted earlier call. Call it only on the node that `weir init` created, and
    /// only if it [may vote](Self::may_vote): a node that has lost its log would create a second
    /// cluster.
    pub async fn init_cluster(
        &self,
        settings: Settings,
        access: String,
        member: Member,
    ) -> Result<(), Error> {
        let address = RaftNode {
            peer_address: member.peer_address.clone(),
        };
        let fatal = |error: Fatal<TypeConfig>| Error::Internal(error.to_string());
        if !self.raft.is_initialized().await.map_err(fatal)? {
            let nodes = std::collections::BTreeMap::from([(self.me.0, address)]);
            if let Err(error) = self.raft.initialize(nodes).await {
                // Another call initialized Raft first, which has the same result.
                tracing::debug!(%error, "raft is initialized already");
            }
        }
        if self.state().borrow().members.contains_key(&self.me) {
            return Ok(());
        }
        self.barrier().await?;
        let cluster = self.cluster;
        let id = self.me;
        for command in [
            Command::InitCluster {
                cluster,
                version: ClusterVersion::NEWEST,
                settings,
                access,
            },
            Command::AddMember { id, member },
        ] {
            // Each command is rejected if it was applied before, so repeating it is harmless.
            if let Response::Refused { reason } = self.propose(command).await? {
                tracing::debug!(
                    reason,
                    "skipping a cluster creation step that was already applied"
                );
            }
        }
        Ok(())
    }
}

/// Returns `true` if this node knows no other node that it could check in with.
fn is_alone(raft: &Raft, machine: &StateMachine, me: NodeId) -> bool {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let membership = metrics.membership_config.membership();
    let state = machine.state();
    let state = state.borrow();
    membership.nodes().all(|(id, _)| *id == me.0) && state.members.keys().all(|id| *id == me)
}

/// Waits until Raft's metrics reflect the log that it was started with, which ends at `last`. The
/// metrics are initially empty, and a node that checked in with them would be mistaken for an older
/// copy of itself.
async fn wait_for_log_metrics(raft: &Raft, last: Option<LogId>) {
    let last = last.map(|last| last.index);
    let mut changes = raft.metrics();
    loop {
        let metrics = changes.borrow_watched().clone();
        let has_stopped = metrics.running_state.is_err();
        if metrics.last_log_index >= last || has_stopped || changes.changed().await.is_err() {
            return;
        }
    }
}
