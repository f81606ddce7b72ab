//! Second step of a node's start: consensus, connections to peers, replication, and the
//! background tasks that maintain replicas.

use std::sync::Arc;

use tokio::sync::{mpsc, watch};
use weir_auth::{
    access::{AccessSource, Sessions},
    tls::{
        NodeCa, NodeTls, Tls,
        acme::{Acme, AcmeParts},
    },
};
use weir_cache::removals::RemovalLog;
use weir_core::{Digest, NodeId, blob::ClusterBlobs, clock::unix_now, disk::RealDisk};
use weir_metadata::{
    ClusterState,
    consensus::Consensus,
    placement::view::{self, View},
};
use weir_net::http2::WindowBudget;
use weir_raft::DeferredConsensus;
use weir_replication::{
    chunking::Chunked,
    gateway::Replicated,
    peer::{Peers, client::GrpcPeers, identity::RemovalNotice},
    repair::Repair,
    retention::{self, RetentionParts, RetentionTask, survey::ListedName},
};
use weir_store::LocalStore;

use super::{
    RaftLifecycle, RaftParts, peer_bytes::PeerMeter, peer_port, raft_files::RaftFiles, replay,
    storage::Storage,
};
use crate::{
    background::{
        self, BackgroundParts,
        marks::{self, MarksParts},
    },
    config::Config,
    data_dir::{ACME_FILE, CA_FILE, DataDir, ISSUER_KEYS, PURGES, RAFT, REMOVED},
};

/// This node's handles to the cluster. The services are built from them.
pub(super) struct Cluster {
    pub(super) me: NodeId,
    /// This node's local blob store.
    pub(super) store: Arc<LocalStore>,
    /// The blobs of the whole cluster.
    pub(super) blobs: Arc<dyn ClusterBlobs>,
    /// The top layer of `blobs`.
    pub(super) chunked: Chunked,
    /// The lowest layer of `blobs`.
    pub(super) replicated: Replicated,
    pub(super) consensus: Arc<DeferredConsensus>,
    /// The cluster state whose access rules this node enforces, and those rules.
    pub(super) enforced: watch::Receiver<Arc<ClusterState>>,
    pub(super) access: AccessSource,
    /// The Unix time since which this node has run this release.
    pub(super) upgraded_at: u64,
    pub(super) raft_files: Arc<RaftFiles>,
    pub(super) removal_log: RemovalLog,
    pub(super) view: watch::Receiver<Arc<View>>,
    pub(super) peers: Arc<dyn Peers>,
    pub(super) peer_tls: Arc<NodeTls>,
    pub(super) peer_meter: Arc<PeerMeter>,
    pub(super) window_budget: WindowBudget,
    pub(super) ca: Arc<NodeCa>,
    pub(super) acme: Arc<Acme>,
    pub(super) repair: Arc<Repair>,
    /// Channel to the repair task for blobs that other nodes offer to this one.
    pub(super) offered: mpsc::Sender<Digest>,
    pub(super) retention: Arc<RetentionTask>,
    /// The reason why this node cannot catch up with the retention marks, or empty if it can.
    pub(super) marks_trouble: watch::Receiver<String>,
}

impl Cluster {
    /// Starts Raft, repair and retention in the background. Waits for no other node.
    pub(super) fn start(
        config: &Config,
        data: &DataDir,
        client_tls: Option<Arc<Tls>>,
        mut storage: Storage,
    ) -> anyhow::Result<(Self, RaftLifecycle)> {
        let identity = data.identity();
        let store = storage.store;
        let me = identity.node;
        let consensus = DeferredConsensus::new(me, storage.state_cache);
        let enforced = replay::without_replay(consensus.state(), data, &mut storage.raft.boots)?;
        let key_cache = data.path().join(ISSUER_KEYS);
        let is_private = config.start.is_private(identity);
        let (peer_tls, ca) = peer_tls(config, data, client_tls.clone(), &consensus)?;
        let access =
            AccessSource::of_node(consensus.clone(), enforced.clone(), key_cache, is_private)
                .with_sessions(Sessions::of_cluster(Arc::clone(&peer_tls)));
        let acme = Acme::start(AcmeParts {
            config: config.acme.clone(),
            cluster: identity.cluster,
            me,
            file: data.path().join(ACME_FILE),
            client_tls,
            peer_tls: Arc::clone(&peer_tls),
            consensus: Arc::clone(&consensus) as _,
        });
        let peer_meter = PeerMeter::new(me, consensus.state());
        let window_budget = config.api.window_budget();
        let dial = peer_meter.dial(peer_tls.dial_within(&window_budget));

        let removal_notice = RemovalNotice::default();
        let (removal_log, removed_refs) = RemovalLog::open(data.subfolder(REMOVED)?);
        let upgraded_at = storage.raft.boots.upgraded_at();
        let raft_files = Arc::clone(&storage.raft.files);
        let raft = RaftParts {
            storage: storage.raft,
            deferred: Arc::clone(&consensus),
            dial: dial.clone(),
            removal_notice: removal_notice.clone(),
            removed_refs,
        };
        let raft = RaftLifecycle::start(config, data, raft)?;

        let view = view::watch(me, consensus.state());
        let peers = GrpcPeers::new(me, consensus.state(), dial).listening(removal_notice);
        let peers: Arc<dyn Peers> = Arc::new(peers);
        let local = Arc::clone(&store) as _;
        let replicated = Replicated::new(me, local, Arc::clone(&peers), view.clone());
        let chunking = config.api.chunking_config();
        let chunked = Chunked::following(
            Arc::new(replicated.clone()),
            Arc::clone(&consensus) as _,
            chunking,
        );
        // Clients, retention and admin commands share this, so none of them bypasses a layer.
        let blobs: Arc<dyn ClusterBlobs> = Arc::new(chunked.clone());
        let parts = BackgroundParts {
            me,
            store: Arc::clone(&store),
            chunked: chunked.clone(),
            peers: Arc::clone(&peers),
            consensus: Arc::clone(&consensus) as _,
            view: view.clone(),
            purges_directory: Arc::new(RealDisk::new(data.subfolder(PURGES)?)),
        };
        let (repair, offered) = background::start(parts, &replicated);
        let retention = RetentionParts {
            me,
            blobs: Arc::clone(&blobs),
            peers: Arc::clone(&peers),
            consensus: Arc::clone(&consensus) as _,
            clock: Arc::new(unix_now),
            interval: retention::INTERVAL,
        };
        let marks_trouble = marks::start(MarksParts {
            me,
            store: Arc::clone(&store),
            consensus: Arc::clone(&consensus) as _,
            catch_up: retention::MarkCatchUp::new(&retention, Arc::clone(&store) as _),
            repair: Arc::clone(&repair),
            directory: Arc::new(RealDisk::new(data.path().join(RAFT))),
        });
        let cluster = Self {
            me,
            store,
            blobs,
            chunked,
            replicated,
            consensus,
            enforced,
            upgraded_at,
            raft_files,
            removal_log,
            view,
            peers,
            peer_tls,
            peer_meter,
            window_budget,
            ca,
            acme,
            repair,
            offered,
            retention: Arc::new(RetentionTask::start_with(retention, listed_name(&access))),
            access,
            marks_trouble,
        };
        Ok((cluster, raft))
    }
}

/// Returns the names under which the usage of instances is counted, by the current access rules.
pub(super) fn listed_name(access: &AccessSource) -> ListedName {
    let access = access.clone();
    ListedName::new(move |name| {
        access
            .now()
            .map_or(name, |access| access.rules.listed_name(name))
    })
}

/// Creates the TLS state for connections between nodes, and the handle to this node's copy of the
/// cluster CA, which a rotation replaces.
fn peer_tls(
    config: &Config,
    data: &DataDir,
    client_tls: Option<Arc<Tls>>,
    consensus: &Arc<DeferredConsensus>,
) -> anyhow::Result<(Arc<NodeTls>, Arc<NodeCa>)> {
    let peer_tls = peer_port::tls(config, data, consensus.state())?;
    let ca = NodeCa::new(
        data.path().join(CA_FILE),
        Arc::clone(&peer_tls),
        client_tls.zip(config.certificate_names()),
        Arc::clone(consensus) as _,
    );
    Ok((peer_tls, ca))
}
