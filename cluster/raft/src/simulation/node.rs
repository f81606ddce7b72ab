//! A simulated node, which consists of a process and a volume that outlives it.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
    time::Duration,
};

use tokio::{sync::mpsc, task::AbortHandle};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use weir_core::{
    ClusterId, NodeId,
    blob::ClusterBlobs,
    clock::WallClock,
    disk::Disk,
    entropy,
    report::Report,
    testing::{Keep, MemoryStore, SimDisk},
};
use weir_journal::JournalConfig;
use weir_metadata::{
    Command, Member, Response, Settings, action_records::ResultEvents, consensus::Consensus,
    membership::Start, placement::view,
};
use weir_replication::{
    action_cache::ActionCache,
    chunking::{Chunked, ChunkingConfig},
    gateway::Replicated,
    peer::{
        client::GrpcPeers,
        identity::RemovalNotice,
        server::{PeerParts, PeerService},
    },
    repair::{Repair, RepairParts},
    retention::{RetentionParts, RetentionTask},
};

use super::{
    network::{Listener, Network, address},
    recorder::Recorder,
};
use crate::{
    Applied, Barred, CatchUp, LogConfig, LogStore, MemoryRefStore, RaftConfig, RaftConsensus,
    Setup, Standing, StateCache,
};

const CLUSTER: ClusterId = ClusterId(42);

/// Interval between repair rounds. It is shorter than in production, to keep runs short.
const REPAIR_INTERVAL: Duration = Duration::from_secs(5);
/// The Unix time at which a simulation starts. It is late enough for a retention pass to be due.
pub(super) const BEGAN: u64 = 10 * 86_400;
/// Interval between sweeps for refs whose blobs are missing. It is short enough for many sweeps per
/// run.
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);
/// Number of Raft entries between snapshots. It is low, so that runs build and send snapshots and
/// remove log segments.
const SNAPSHOT_ENTRIES: u64 = 80;
const SEGMENT_BYTES: u64 = 16 << 10;
const CACHE_BYTES: usize = 8 << 10;
const SNAPSHOT_BYTES: u64 = 256 << 10;

/// The contents of a node's disk.
#[derive(Clone)]
pub(super) struct Volume {
    disk: SimDisk,
    /// The ref store, which survives a process exit but is lost in a power cut.
    rows: Applied,
    boots: Vec<u64>,
    standing: Standing,
}

impl Volume {
    pub(super) fn new() -> Self {
        Self {
            disk: SimDisk::new(),
            rows: Applied::default(),
            boots: Vec::new(),
            standing: Standing::new(None),
        }
    }

    /// Returns the volume without its log and applied state.
    pub(super) fn emptied(self) -> Self {
        Self {
            boots: self.boots,
            standing: Standing::new(Some(CatchUp::LogLost)),
            ..Self::new()
        }
    }

    /// Returns an independent copy of a volume that no process is using.
    pub(super) fn copy(&self) -> Self {
        Self {
            disk: self
                .disk
                .after_power_cut(self.disk.operations(), Keep::Everything),
            ..self.clone()
        }
    }

    /// Returns the volume with a ref missing from its applied state, unknown to the node itself.
    pub(super) fn without_a_ref(mut self) -> Self {
        self.rows.lose_ref();
        self
    }

    pub(super) fn with_standing(self, standing: Standing) -> Self {
        Self { standing, ..self }
    }

    /// Returns the volume's current contents, or what would remain of them after a power cut.
    fn left(&self, rows: &MemoryRefStore, power_cut: bool) -> Self {
        let keep = if power_cut {
            Keep::Sampled(entropy::random())
        } else {
            Keep::Everything
        };
        Self {
            disk: self.disk.after_power_cut(self.disk.operations(), keep),
            rows: if power_cut {
                Applied::default()
            } else {
                rows.applied()
            },
            boots: self.boots.clone(),
            standing: self.standing,
        }
    }
}

/// Fixed properties of a node.
pub(super) struct Identity {
    pub(super) number: usize,
    pub(super) id: NodeId,
    pub(super) member: Member,
    pub(super) founds: Option<Settings>,
    pub(super) raft: RaftConfig,
    /// The chunking configuration, or `None` to omit the chunking layer.
    pub(super) chunking: Option<ChunkingConfig>,
    pub(super) store: MemoryStore,
    /// Number of seconds by which the node's wall clock is ahead.
    pub(super) clock_error: Arc<AtomicI64>,
}

/// Returns the Raft configuration that most runs use.
pub(super) fn raft_config() -> RaftConfig {
    RaftConfig {
        snapshot_entries: SNAPSHOT_ENTRIES,
        ..RaftConfig::default()
    }
}

/// A running process. Clones refer to the same process.
#[derive(Clone)]
pub(super) struct Process {
    pub(super) life: CancellationToken,
    pub(super) consensus: Arc<RaftConsensus>,
    pub(super) gateway: Replicated,
    /// The blob interface for clients and retention: the gateway, or the chunking layer above it.
    pub(super) blobs: Arc<dyn ClusterBlobs>,
    pub(super) results: ActionCache,
    announced: Arc<AtomicBool>,
    entered: Arc<AtomicBool>,
    barred: Arc<std::sync::Mutex<Option<Barred>>>,
    tasks: Arc<Vec<AbortHandle>>,
    volume: Volume,
    rows: Arc<MemoryRefStore>,
    _repair: Arc<Repair>,
    _retention: Arc<RetentionTask>,
}

/// Starts a node's process on a volume. Fails with a message if the volume cannot be used.
pub(super) async fn start(
    identity: &Identity,
    mut volume: Volume,
    network: &Network,
    recorder: &Recorder,
) -> Result<Process, String> {
    let number = identity.number;
    let me = identity.id;
    let life = CancellationToken::new();
    let watching = life.clone();
    let watched = recorder.clone();
    let watcher = move |applied: &Applied| {
        // A stopped process may still run briefly, and must not be recorded.
        if !watching.is_cancelled() {
            watched.applied(number, applied);
        }
    };
    let rows = MemoryRefStore::new(volume.rows.clone(), Arc::new(watcher));
    let rows = Arc::new(rows);
    let log = LogConfig {
        journal: JournalConfig {
            segment_bytes: SEGMENT_BYTES,
            ..JournalConfig::new("log")
        },
        cache_bytes: CACHE_BYTES,
        snapshot_bytes: SNAPSHOT_BYTES,
    };
    let log = LogStore::open(Arc::new(volume.disk.clone()), log);
    let log = log.map_err(|error| error.to_string())?;
    let removal_notice = RemovalNotice::default();
    let dial = network.dial(number, life.clone());
    let timing = recorder.clone();
    let error = Arc::clone(&identity.clock_error);
    let clock: WallClock = Arc::new(move || {
        (BEGAN + timing.elapsed().as_secs()).saturating_add_signed(error.load(Ordering::Relaxed))
    });
    let setup = Setup {
        location: crate::Location {
            address: address(number),
            seeds: Vec::new(),
        },
        standing: volume.standing,
        clock: Arc::clone(&clock),
        cluster: CLUSTER,
        me,
        config: identity.raft.clone(),
        disk: Arc::new(volume.disk.clone()),
        state_dir: std::path::PathBuf::new(),
        dial: dial.clone(),
        removal_notice: removal_notice.clone(),
        state_cache: StateCache::load(&volume.disk).expect("a supported version"),
        removed_refs: Arc::new(|_| {}),
    };
    let consensus = RaftConsensus::start_simulated(setup, Arc::clone(&rows), log).await;
    let consensus = consensus.map_err(|error| error.to_string())?;
    let view = view::watch(me, consensus.state());
    let peers = GrpcPeers::new(me, consensus.state(), dial).listening(removal_notice);
    let peers = Arc::new(peers);
    let store = Arc::new(identity.store.clone());
    let gateway = Replicated::new(
        me,
        Arc::clone(&store) as _,
        Arc::clone(&peers) as _,
        view.clone(),
    );
    let results = ActionCache::new(
        me,
        Arc::clone(&store) as _,
        Arc::clone(&peers) as _,
        view.clone(),
        ResultEvents::default(),
    );
    let mut blobs: Arc<dyn ClusterBlobs> = Arc::new(gateway.clone());
    if let Some(config) = identity.chunking {
        blobs = Arc::new(Chunked::following(
            blobs,
            Arc::clone(&consensus) as _,
            config,
        ));
    }
    let (offered, offers) = mpsc::channel(64);
    let retention = RetentionTask::start(RetentionParts {
        clock: Arc::clone(&clock),
        me,
        blobs: Arc::clone(&blobs),
        peers: Arc::clone(&peers) as _,
        consensus: Arc::clone(&consensus) as _,
        interval: SWEEP_INTERVAL,
    });
    let repair = Repair::start(RepairParts {
        me,
        local: Arc::clone(&store) as _,
        peers,
        consensus: Arc::clone(&consensus) as _,
        view: view.clone(),
        offers,
        lacking: gateway.take_lacking().expect("nobody else takes them"),
        foreground: gateway.foreground(),
        interval: REPAIR_INTERVAL,
    });
    let checking = Arc::clone(&consensus);
    let peer = PeerService::new(PeerParts {
        cluster: CLUSTER,
        me,
        local: store,
        view,
        report: Arc::new(move || Report {
            unix_seconds: clock(),
            ..Report::default()
        }),
        offered,
        check_in: Arc::new(move |node, start| checking.answer_check_in(node, start)),
        scrub: Arc::new(|| {}),
        foreground: gateway.foreground(),
        results: ResultEvents::default(),
    });
    let services = Routes::new(peer.into_server()).add_service(consensus.service());
    let listener = Listener {
        services: services.prepare(),
        life: life.clone(),
    };
    network.listen(number, listener);
    let begun = Start {
        boot: entropy::random::<u64>().max(1),
        known_boots: volume.boots.clone(),
        last_log_index: 0,
    };
    volume.boots.push(begun.boot);
    let leading = Arc::clone(&consensus);
    let leads = recorder.clone();
    let watching = life.clone();
    let of = number;
    let leading = tokio::spawn(async move {
        let on_term = |term| {
            if !watching.is_cancelled() {
                leads.leads(of, term);
            }
        };
        leading.watch_terms_led(on_term).await;
    });
    let announced = Arc::default();
    let entered = Arc::default();
    let barred = Arc::default();
    let taking_part = tokio::spawn(take_part(
        Arc::clone(&consensus),
        (me, identity.member.clone(), identity.founds.clone()),
        begun,
        Arc::clone(&entered),
        Arc::clone(&announced),
        Arc::clone(&barred),
    ));
    recorder.trace(format_args!("node {number} starts"));
    let tasks = [leading, taking_part];
    Ok(Process {
        life,
        consensus,
        gateway,
        blobs,
        results,
        announced,
        entered,
        barred,
        tasks: Arc::new(tasks.iter().map(|task| task.abort_handle()).collect()),
        volume,
        rows,
        _repair: Arc::new(repair),
        _retention: Arc::new(retention),
    })
}

impl Process {
    /// Returns `true` once the process has announced its start to the cluster.
    pub(super) fn has_announced(&self) -> bool {
        self.announced.load(Ordering::Relaxed)
    }

    /// Returns `true` once the process participates in Raft.
    pub(super) fn has_entered(&self) -> bool {
        self.entered.load(Ordering::Relaxed)
    }

    /// Returns the reason why the process may not participate in Raft, if any.
    pub(super) fn barred(&self) -> Option<Barred> {
        let barred = self.barred.lock();
        barred.ok().and_then(|barred| barred.clone())
    }

    /// Makes the next journal write fail.
    pub(super) fn fail_journal(&self) {
        self.volume.disk.fail_write(1);
    }

    /// Fills the disk, which leaves Raft only the space that it has reserved.
    pub(super) fn fill_disk(&self) {
        self.volume.disk.set_capacity(0);
    }

    /// Returns `true` if the disk holds a snapshot.
    pub(super) fn has_snapshot(&self) -> bool {
        let files = self.volume.disk.list(Path::new("snapshots"));
        files.is_ok_and(|files| !files.is_empty())
    }

    /// Returns a copy of the volume's current contents.
    pub(super) fn copy_volume(&self) -> Volume {
        self.volume.left(&self.rows, false)
    }

    /// Stops the process, and returns its volume. Its tasks may run briefly afterwards, but are cut
    /// off from the disk and the network.
    pub(super) fn end(self, power_cut: bool) -> Volume {
        self.life.cancel();
        let mut left = self.volume.left(&self.rows, power_cut);
        if self.consensus.may_vote() {
            left.standing = Standing::new(None);
        }
        for task in &*self.tasks {
            task.abort();
        }
        tokio::spawn(async move { self.consensus.shutdown().await });
        left
    }
}

/// Runs the node's lifecycle around Raft: checks in, creates the cluster if it is the founder,
/// announces itself, and waits for its removal.
async fn take_part(
    consensus: Arc<RaftConsensus>,
    (id, member, founds): (NodeId, Member, Option<Settings>),
    start: Start,
    entered: Arc<AtomicBool>,
    announced: Arc<AtomicBool>,
    barred: Arc<std::sync::Mutex<Option<Barred>>>,
) {
    let bar = |reason: Barred| {
        if let Ok(mut barred) = barred.lock() {
            *barred = Some(reason);
        }
    };
    if let Err(reason) = consensus.check_in(&start).await {
        return bar(reason);
    }
    entered.store(true, Ordering::Relaxed);
    let announcing = async {
        if let Some(settings) = founds.filter(|_| consensus.may_vote()) {
            while consensus
                .init_cluster(settings.clone(), String::new(), member.clone())
                .await
                .is_err()
            {
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        }
        let command = Command::Announce {
            id,
            peer_address: address_of(&member),
            client_address: member.client_address.clone(),
            admin_address: member.admin_address.clone(),
            boot: start.boot,
            known_boots: start.known_boots.clone(),
        };
        loop {
            match consensus.propose(command.clone()).await {
                Ok(Response::Done { .. }) => break,
                Ok(Response::Refused { reason })
                    if consensus.state().borrow().removed.contains(&id) =>
                {
                    let _ = reason;
                    return Barred::Removed { node: id };
                }
                Ok(Response::Refused { reason }) => {
                    return Barred::Outdated {
                        node: id,
                        why: reason,
                    };
                }
                Err(_) => {}
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        announced.store(true, Ordering::Relaxed);
        std::future::pending().await
    };
    let reason = tokio::select! {
        reason = announcing => reason,
        reason = consensus.expelled(&start) => reason,
    };
    bar(reason);
}

fn address_of(member: &Member) -> String {
    member.peer_address.clone()
}

/// Returns a node's entry for the node table.
pub(super) fn member(number: usize, zone: usize) -> Member {
    let mut member =
        weir_metadata::testing::states::joining_member(&format!("n{number}"), &format!("z{zone}"));
    member.peer_address = address(number);
    member
}
