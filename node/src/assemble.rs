//! Composition of a node: creates every part and connects them.
//!
//! ```text
//!   client port  grpc, http ─► service ┬──► Replicated ──┬──► LocalStore
//!                                      │                 └──► GrpcPeers ⇢ other nodes
//!                                      └──► RaftConsensus ⇢ other nodes
//!                Pins ──► admin
//!   peer port        PeerService ──► LocalStore       Raft ──► RaftConsensus
//!   admin port       admin ──► RaftConsensus, View, GrpcPeers, LocalStore
//! ```
//!
//! Raft starts in the background, since opening refs takes longer the more refs there
//! are. Until then [`DeferredConsensus`] stands in its place, and blobs are served by the
//! last known cluster state.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Instant,
};

use anyhow::Context;
use tokio::task::JoinHandle;
use tonic::service::Routes;
use tonic_health::ServingStatus;
use weir_cluster::{
    action_cache::ActionCache,
    blob::BlobStore,
    journal::disk::RealDisk,
    peer::{
        Peers,
        client::GrpcPeers,
        identity::RemovalNotice,
        server::{PeerParts, PeerService, ReportSource, ScrubTrigger},
    },
    placement::view,
    raft::{Consensus, DeferredConsensus, Location, Setup, Standing},
    replication::Replicated,
    retention::{self, Keeper, Retention, RetentionParts},
    state::{ClusterVersion, Member},
};

use crate::{
    access::AccessSource,
    admin::{Admin, AdminParts},
    background::{self, BackgroundParts},
    clock::unix_now,
    config::Config,
    data_dir::{CA_FILE, DataDir, HISTORY, ISSUER_KEYS, Identity, REMOVED, STATE},
    grpc::{self, Health},
    http::Usage,
    joining::JoiningService,
    readiness::Readiness,
    removals::RemovalLog,
    store::LocalStore,
    telemetry::{self, MeteredStore, metrics::Metrics},
    tls::{NodeCa, NodeTls, Tls},
};

mod client_port;
mod peer_port;
mod raft_files;
mod refusals;
mod taking_part;

pub use client_port::{ClientPort, ClientPortParts};
use raft_files::RaftFiles;
pub use taking_part::Starting;

/// A running node, without its sockets.
pub struct Node {
    identity: Identity,
    member: Member,
    store: Arc<LocalStore>,
    consensus: Arc<DeferredConsensus>,
    readiness: Arc<Readiness>,
    health: Health,
    admin: Arc<Admin>,
    metrics: Metrics,
    access: AccessSource,
    peer_tls: Arc<NodeTls>,
}

/// The services of each listener.
pub struct NodeRoutes {
    pub client: Routes,
    pub peer: Routes,
    pub admin: Routes,
}

impl Node {
    /// Opens the files on disk, apart from the refs, and connects the parts. Serves
    /// nothing yet, and waits for no other node.
    pub async fn start(
        config: &Config,
        data: &DataDir,
        tls: Option<Arc<Tls>>,
    ) -> anyhow::Result<(Self, NodeRoutes, Starting)> {
        let identity = data.identity().clone();
        let (cluster, me) = (identity.cluster, identity.node);
        let member = taking_part::member(config);

        // First, since it frees space on a full disk.
        let (raft_files, state_cache, log) = RaftFiles::open(data).await?;
        let boots = taking_part::begin_boot(data, &log)?;

        let blobs = Arc::new(RealDisk::new(&data.subfolder("blobs")?));
        let store_config = config.store.clone();
        let opening = move || LocalStore::open(store_config, blobs);
        let store = tokio::task::spawn_blocking(opening)
            .await?
            .context("cannot open the blob store")?;

        let removal_notice = RemovalNotice::default();
        let consensus = DeferredConsensus::new(me, state_cache.clone());
        let mode = config.tls.peer;
        let (ids, former) = ((cluster, me), &identity.former);
        let peer_tls = NodeTls::succeeding(mode, &data.ca()?, ids, former, consensus.state())?;
        let ca = NodeCa::new(
            data.path().join(CA_FILE),
            Arc::clone(&peer_tls),
            tls.clone().zip(config.certificate_names()),
            Arc::clone(&consensus) as _,
        );
        let dial = peer_tls.dial();
        let (removal_log, removed_refs) = RemovalLog::open(data.subfolder(REMOVED)?);
        let setup = Setup {
            removed_refs,
            cluster,
            me,
            config: config.raft.clone(),
            location: Location {
                address: member.peer_address.clone(),
                seeds: [&config.node.seeds[..], &identity.seeds].concat(),
            },
            standing: Standing::new(boots.catch_up()),
            clock: Arc::new(unix_now),
            disk: raft_files.disk(),
            state_dir: data.subfolder(STATE)?,
            dial: dial.clone(),
            removal_notice: removal_notice.clone(),
            state_cache,
        };
        let starting = Starting::new(boots, Arc::clone(&raft_files), setup, log);

        let view = view::watch(me, consensus.state());
        let peers = GrpcPeers::new(me, consensus.state(), dial).listening(removal_notice);
        let peers: Arc<dyn Peers> = Arc::new(peers);
        let local: Arc<dyn BlobStore> = Arc::clone(&store) as _;
        let replicated = Replicated::new(me, local, Arc::clone(&peers), view.clone());
        let parts = BackgroundParts {
            me,
            store: Arc::clone(&store),
            peers: Arc::clone(&peers),
            consensus: Arc::clone(&consensus) as _,
            view: view.clone(),
        };
        let (repair, offered) = background::start(parts, &replicated);
        let retention = Retention::start(RetentionParts {
            me,
            local: Arc::clone(&store) as _,
            peers: Arc::clone(&peers),
            consensus: Arc::clone(&consensus) as _,
            view: view.clone(),
            clock: Arc::new(unix_now),
            interval: retention::INTERVAL,
        });
        let foreground = replicated.foreground();
        let key_cache = data.path().join(ISSUER_KEYS);
        let access = AccessSource::follow_with_key_cache(consensus.state(), Some(key_cache));
        let mut metrics = Metrics {
            skipped: access.skipped(),
            ..Metrics::default()
        };
        let used = Arc::clone(&store);
        let client = ClientPort::new(ClientPortParts {
            usage: Arc::new(move || {
                let report = used.report();
                Usage {
                    blobs: report.blobs,
                    bytes: report.bytes,
                    capacity_bytes: report.capacity_bytes,
                }
            }),
            store: Arc::new(MeteredStore::new(replicated, metrics.sizes.clone())),
            consensus: Arc::clone(&consensus) as _,
            action_cache: ActionCache::new(
                me,
                Arc::clone(&store) as _,
                Arc::clone(&peers),
                view.clone(),
                store.result_events(),
            ),
            suspects: retention.suspects(),
            refusals: refusals::source(me, Arc::clone(&store), Arc::clone(&peers), view.clone()),
            config: config.api_on_this_volume(),
        })
        .await?;

        metrics.lookups = client.lookups;
        let unkept = client.unkept;
        let readiness = Readiness::new(view.clone(), Arc::clone(&consensus) as _);
        tokio::spawn(client.health.clone().follow(Arc::clone(&readiness)));
        let comparing = Arc::clone(&repair);
        let reporting = Arc::clone(&store);
        let counted = metrics.clone();
        let troubled = Arc::clone(&consensus);
        let started = Instant::now();
        let report: ReportSource = Arc::new(move || {
            let mut report = reporting.report();
            report.traffic = counted.traffic();
            report.repair = repair.report();
            report.raft_lacking_bytes = raft_files.disk().lacking();
            report.state_reloads = raft_files.replaced();
            report.raft_trouble = troubled.trouble().unwrap_or_default();
            report.dropped_log_lines = telemetry::dropped_log_lines();
            report.unkept_pushes = unkept.load(Relaxed);
            report.withdrawn_refs = retention.withdrawn();
            report.newest_version = ClusterVersion::NEWEST;
            report.up_seconds = started.elapsed().as_secs();
            report.unix_seconds = unix_now();
            report.certificate = tls.as_ref().map(|tls| tls.report());
            report
        });
        let scrubbing = Arc::clone(&store);
        let scrub: ScrubTrigger = Arc::new(move || {
            scrubbing.scrub_now();
            comparing.wake();
        });
        let keeper = Keeper::new(
            me,
            Arc::clone(&store) as _,
            Arc::clone(&peers),
            view.clone(),
        );
        let admin = Admin::start(AdminParts {
            keeper,
            results: client.results,
            removal_log,
            history_folder: Arc::new(RealDisk::new(data.subfolder(HISTORY)?)),
            me,
            cluster,
            consensus: Arc::clone(&consensus) as _,
            view: view.clone(),
            peers,
            report,
            scrub: Arc::clone(&scrub),
            readiness: Arc::clone(&readiness),
            metrics: metrics.clone(),
            ca,
        });
        let checking = Arc::clone(&consensus);
        let peer = PeerService::new(PeerParts {
            cluster,
            me,
            local: Arc::clone(&store) as _,
            view,
            report: admin.peer_report(),
            offered,
            check_in: Arc::new(move |node, start| checking.answer_check_in(node, start)),
            scrub,
            foreground,
            results: store.result_events(),
        });
        let joining = JoiningService {
            admin: Arc::clone(&admin),
            tls: Arc::clone(&peer_tls),
        };
        let routes = NodeRoutes {
            client: grpc::add_admitted(client.routes, admin.pins_service(), &client.limits),
            peer: peer_port::with_notice_of_recovery(
                &identity,
                peer_port::for_nodes(
                    Routes::new(peer.into_server())
                        .add_service(consensus.service())
                        .add_service(admin.ca_rotation_service())
                        .add_service(joining.into_server()),
                ),
            ),
            admin: grpc::admit_operators(admin.routes(), &config.api).prepare(),
        };
        let node = Self {
            identity,
            member,
            store,
            consensus,
            readiness,
            health: client.health,
            admin,
            metrics,
            access,
            peer_tls,
        };
        Ok((node, routes, starting))
    }

    /// Takes part in the cluster, in the background: waits for Raft to start, checks
    /// in, founds the cluster if this is its first node, and announces this start. The
    /// returned task ends with an error when this node cannot or may not take part.
    pub fn take_part(&self, starting: Starting) -> JoinHandle<anyhow::Error> {
        let early = Arc::clone(&self.consensus);
        let (identity, member) = (self.identity.clone(), self.member.clone());
        tokio::spawn(starting.run(early, identity, member))
    }

    /// The counters of requests and connections, for the listeners.
    #[must_use]
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// TLS of the peer port.
    pub(crate) fn peer_tls(&self) -> Arc<NodeTls> {
        Arc::clone(&self.peer_tls)
    }

    /// The access rules, for the listeners.
    #[must_use]
    pub fn access(&self) -> AccessSource {
        self.access.clone()
    }

    /// Prepares the stop: reports not ready, and hands over Raft leadership.
    pub async fn leave(&self) {
        self.readiness.stop();
        self.health.set(ServingStatus::NotServing).await;
        if let Some(raft) = self.consensus.raft() {
            raft.hand_over().await;
        }
    }

    /// Stops taking part in Raft.
    pub async fn stop_raft(&self) {
        if let Some(raft) = self.consensus.raft() {
            raft.shutdown().await;
        }
    }

    /// Saves the traffic history, and closes the blob store.
    pub async fn close(self) -> anyhow::Result<()> {
        self.admin.save_history().await;
        let store = self.store;
        tokio::task::spawn_blocking(move || store.close()).await?;
        Ok(())
    }
}
