//! Simulated node: its volume, which survives the process, and its process.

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
    journal::JournalConfig,
    report::Report,
    testing::{Keep, MemoryStore, SimDisk},
};
use weir_replication::{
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
use weir_state::{
    Command, Member, Response, Settings, action_records::ResultEvents, consensus::Consensus,
    membership::Start, placement::view,
};

use super::{
    network::{Listener, Network, address},
    recorder::Recorder,
};
use crate::raft::{
    Applied, Barred, CatchUp, LogConfig, LogStore, MemoryRefStore, RaftConfig, RaftConsensus,
    Setup, Standing, StateCache,
};

const CLUSTER: ClusterId = ClusterId(42);

/// Interval between rounds of repair. Shorter than in earnest, so that runs are
/// short.
const REPAIR_INTERVAL: Duration = Duration::from_secs(5);
/// Unix second at which a cluster begins: late enough for a retention pass to be due.
pub(super) const BEGAN: u64 = 10 * 86_400;
/// Interval between sweeps for refs whose blobs are gone: again and again in a run.
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);
/// Raft entries between snapshots. Few, so that snapshots are made and sent, and
/// segments removed.
const SNAPSHOT_ENTRIES: u64 = 80;
const SEGMENT_BYTES: u64 = 16 << 10;
const CACHE_BYTES: usize = 8 << 10;
const SNAPSHOT_BYTES: u64 = 256 << 10;

/// Content of a node's disk.
#[derive(Clone)]
pub(super) struct Volume {
    disk: SimDisk,
    /// A cache: whole after a process has ended, gone after a power cut.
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

    /// The volume without its log and applied state.
    pub(super) fn emptied(self) -> Self {
        Self {
            boots: self.boots,
            standing: Standing::new(Some(CatchUp::LogLost)),
            ..Self::new()
        }
    }

    /// An independent copy of a volume on which no process runs.
    pub(super) fn copy(&self) -> Self {
        Self {
            disk: self
                .disk
                .after_power_cut(self.disk.operations(), Keep::Everything),
            ..self.clone()
        }
    }

    pub(super) fn with_standing(self, standing: Standing) -> Self {
        Self { standing, ..self }
    }

    /// The volume as it is now, or as a power cut leaves it.
    fn left(&self, rows: &MemoryRefStore, power_cut: bool) -> Self {
        let keep = match power_cut {
            true => Keep::Sampled(entropy::random()),
            false => Keep::Everything,
        };
        Self {
            disk: self.disk.after_power_cut(self.disk.operations(), keep),
            rows: match power_cut {
                true => Applied::default(),
                false => rows.applied(),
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
    /// `None` leaves the chunking layer out.
    pub(super) chunking: Option<ChunkingConfig>,
    pub(super) store: MemoryStore,
    /// Seconds that its wall clock is ahead.
    pub(super) clock_error: Arc<AtomicI64>,
}

/// Configuration of Raft in most runs.
pub(super) fn raft_config() -> RaftConfig {
    RaftConfig {
        snapshot_entries: SNAPSHOT_ENTRIES,
        ..RaftConfig::default()
    }
}

/// A running process. Clones are the same.
#[derive(Clone)]
pub(super) struct Process {
    pub(super) life: CancellationToken,
    pub(super) consensus: Arc<RaftConsensus>,
    pub(super) gateway: Replicated,
    /// What clients and retention use: the gateway, or the chunking layer above it.
    pub(super) blobs: Arc<dyn ClusterBlobs>,
    announced: Arc<AtomicBool>,
    entered: Arc<AtomicBool>,
    barred: Arc<std::sync::Mutex<Option<Barred>>>,
    tasks: Arc<Vec<AbortHandle>>,
    volume: Volume,
    rows: Arc<MemoryRefStore>,
    _repair: Arc<Repair>,
    _retention: Arc<RetentionTask>,
}

/// Starts a process on a volume. An error says why the volume cannot be used.
pub(super) async fn start(
    identity: &Identity,
    mut volume: Volume,
    network: &Network,
    recorder: &Recorder,
) -> Result<Process, String> {
    let (number, me) = (identity.number, identity.id);
    let life = CancellationToken::new();
    let (watching, watched) = (life.clone(), recorder.clone());
    let watcher = move |applied: &Applied| {
        // A process that has ended may still work a little.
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
    let (timing, error) = (recorder.clone(), Arc::clone(&identity.clock_error));
    let clock: WallClock = Arc::new(move || {
        (BEGAN + timing.elapsed().as_secs()).saturating_add_signed(error.load(Ordering::Relaxed))
    });
    let setup = Setup {
        location: crate::raft::Location {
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
    let mut blobs: Arc<dyn ClusterBlobs> = Arc::new(gateway.clone());
    if let Some(config) = identity.chunking {
        blobs = Arc::new(Chunked::new(blobs, consensus.state(), config));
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
    let (leading, leads) = (Arc::clone(&consensus), recorder.clone());
    let (watching, of) = (life.clone(), number);
    let leading = tokio::spawn(async move {
        let told = |term| {
            if !watching.is_cancelled() {
                leads.leads(of, term);
            }
        };
        leading.tell_terms_led(told).await;
    });
    let (announced, entered) = (Arc::default(), Arc::default());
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
    /// `true` once the cluster knows of its start.
    pub(super) fn has_announced(&self) -> bool {
        self.announced.load(Ordering::Relaxed)
    }

    /// `true` once it takes part in Raft.
    pub(super) fn has_entered(&self) -> bool {
        self.entered.load(Ordering::Relaxed)
    }

    /// Reason why it may not take part.
    pub(super) fn barred(&self) -> Option<Barred> {
        let barred = self.barred.lock();
        barred.ok().and_then(|barred| barred.clone())
    }

    /// Makes the next write of its journal fail.
    pub(super) fn fail_journal(&self) {
        self.volume.disk.fail_write(1);
    }

    /// Takes all free space from its disk: Raft has only what it reserved.
    pub(super) fn fill_disk(&self) {
        self.volume.disk.set_capacity(0);
    }

    /// `true` if a snapshot is on its disk.
    pub(super) fn has_snapshot(&self) -> bool {
        let files = self.volume.disk.list(Path::new("snapshots"));
        files.is_ok_and(|files| !files.is_empty())
    }

    /// A copy of its volume as it is now.
    pub(super) fn copy_volume(&self) -> Volume {
        self.volume.left(&self.rows, false)
    }

    /// Ends the process, and returns its volume. What it has in memory goes on for
    /// a moment, cut off from disk and network.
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

/// Runs the parts of a node beside Raft: checks in, founds, announces itself, and
/// waits for its removal.
async fn take_part(
    consensus: Arc<RaftConsensus>,
    (id, member, founds): (NodeId, Member, Option<Settings>),
    start: Start,
    entered: Arc<AtomicBool>,
    announced: Arc<AtomicBool>,
    barred: Arc<std::sync::Mutex<Option<Barred>>>,
) {
    let bar = |why: Barred| {
        if let Ok(mut barred) = barred.lock() {
            *barred = Some(why);
        }
    };
    if let Err(why) = consensus.check_in(&start).await {
        return bar(why);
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
    let why = tokio::select! {
        why = announcing => why,
        why = consensus.expelled(&start) => why,
    };
    bar(why);
}

fn address_of(member: &Member) -> String {
    member.peer_address.clone()
}

/// Makes a node's row of the node table.
pub(super) fn member(number: usize, zone: usize) -> Member {
    let mut member =
        weir_state::testing::states::joining_member(&format!("n{number}"), &format!("z{zone}"));
    member.peer_address = address(number);
    member
}
