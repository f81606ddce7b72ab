//! Third step of a node's start: the services of the client, admin and peer ports.

use std::sync::Arc;

use tonic::service::Routes;
use weir_admin::{Admin, AdminParts, joining::JoiningService, public::PublicAdmin};
use weir_archive::{Archive, ArchiveParts};
use weir_auth::{
    access::{AccessSource, SignIn},
    tls::Tls,
};
use weir_core::{disk::RealDisk, task::spawn};
use weir_listener::{
    build_log::BuildLog,
    listen::admission::Limits,
    readiness::Readiness,
    spool::Spool,
    telemetry::{MeteredStore, activity::Activity, metrics::Metrics},
};
use weir_metadata::consensus::Consensus;
use weir_protocols::{
    grpc::{self, Health},
    http::{Usage, UsageSource},
};
use weir_replication::{
    action_cache::ActionCache,
    chunking::purge::ChunkPurger,
    peer::server::{CheckInSource, PeerParts, PeerService, ScrubTrigger},
    retention::RetentionAdmin,
};
use weir_store::INDEX_BYTES_PER_BLOB;
use weir_web::{
    browse::{Browser, BrowserParts},
    ui::UiParts,
};

use super::{
    ClientPort, ClientPortParts, OutsideParts, browsing,
    cluster::{Cluster, listed_name},
    full_stores::FullStoreCheck,
    peer_port,
    reporter::Reporter,
};
use crate::{
    config::Config,
    data_dir::{DataDir, HISTORY, Identity},
};

/// The routes that the client, peer and admin ports serve.
pub struct NodeRoutes {
    pub client: Routes,
    pub peer: Routes,
    pub admin: Routes,
}

/// Handles that the listeners and the shutdown need.
pub(super) struct Services {
    pub(super) access: AccessSource,
    pub(super) metrics: Metrics,
    pub(super) readiness: Arc<Readiness>,
    pub(super) health: Health,
    pub(super) admin: Arc<Admin>,
    pub(super) public_admin: Arc<PublicAdmin>,
}

impl Services {
    pub(super) async fn start(
        config: &Config,
        data: &DataDir,
        client_tls: Option<Arc<Tls>>,
        cluster: &Cluster,
    ) -> anyhow::Result<(Self, NodeRoutes)> {
        let Cluster {
            consensus, view, ..
        } = cluster;
        let access = cluster.access.clone();
        let history = Arc::new(RealDisk::new(data.subfolder(HISTORY)?));
        let load_builds = || Arc::new(BuildLog::load(&*history));
        let mut metrics = Metrics {
            activity: Activity::new(config.api.record_builds.then(load_builds)),
            skipped: access.skipped(),
            peer_bytes: cluster.peer_meter.bytes.clone(),
            ..Metrics::default()
        };
        let spool = Spool::new(data.path().to_owned());
        let archive = Archive::new(ArchiveParts {
            me: cluster.me,
            consensus: Arc::clone(consensus) as _,
            blobs: Arc::clone(&cluster.blobs),
            spool: spool.clone(),
            memory_bytes: config.api.memory_bytes,
        });
        archive.start(Arc::new(RealDisk::new(data.subfolder(HISTORY)?)));
        let outside = OutsideParts {
            archive: Some(archive.reader.clone()),
            spool: spool.clone(),
        };
        let client = ClientPort::new(client_port_parts(config, cluster, &metrics, outside)).await?;
        metrics.lookups = client.lookups;
        metrics.dropped_pushes = client.dropped_pushes;
        let store = Arc::clone(&cluster.store);
        let index_bytes = Box::new(move || store.report().blobs * INDEX_BYTES_PER_BLOB);
        metrics.load.watch(
            config.api.memory_shares(),
            Arc::clone(&client.limits),
            index_bytes,
        );

        let readiness = Readiness::new(view.clone(), Arc::clone(consensus) as _);
        spawn(client.health.clone().follow(Arc::clone(&readiness)));

        let has_client_tls = client_tls.is_some();
        let retention = RetentionAdmin::new(Arc::clone(&cluster.blobs), consensus.state())
            .listing_by(listed_name(&access));
        let reporter = Reporter::new(
            config,
            data,
            cluster,
            metrics.clone(),
            client.unkept,
            client_tls,
        );
        let admin = Admin::start(AdminParts {
            me: cluster.me,
            cluster: data.identity().cluster,
            consensus: Arc::clone(consensus) as _,
            view: view.clone(),
            peers: Arc::clone(&cluster.peers),
            retention: retention.clone(),
            chunks: ChunkPurger::new(cluster.replicated.clone()),
            removal_log: cluster.removal_log.clone(),
            history_folder: history,
            results: client.results.clone(),
            upstreams: client.upstreams,
            archive: Arc::clone(&archive),
            transfers: client.transfers,
            client_refs: Some(client.refs),
            report: reporter.into_source(),
            scrub: scrub_trigger(cluster),
            readiness: Arc::clone(&readiness),
            metrics: metrics.clone(),
            ca: Arc::clone(&cluster.ca),
        });

        admin.record_token_uses(access.clone());
        admin.erase_returned_parts(client.returned);

        let pages = UiParts {
            sign_in: SignIn::new(access.clone(), Arc::clone(consensus) as _),
            browser: Browser::new(BrowserParts {
                consensus: Arc::clone(consensus) as _,
                blobs: Arc::clone(&cluster.blobs),
                retention,
                archive: archive.reader.clone(),
                results: client.results,
                removals: cluster.removal_log.clone(),
                builds: admin.build_logs(),
            }),
            me: cluster.me,
            ca: Arc::clone(&cluster.ca),
            usage: usage_source(cluster),
            push_failure: admin.push_failure(),
            client_port: config.listen.client.port(),
            has_client_tls,
            records_builds: config.api.record_builds,
        };
        let for_clients = grpc::add_admitted(client.routes, admin.pins_service(), &client.limits);
        let for_clients =
            Routes::from(for_clients.into_axum_router().merge(readiness.routes())).prepare();
        let operators = Limits::for_operators(&config.api, spool);
        let for_operators = browsing::add_for_operators(admin.routes(), &pages, &operators);
        let routes = NodeRoutes {
            client: if config.api.browsing {
                let routes = admin.add_for_clients(for_clients, &client.limits);
                browsing::add_for_clients(routes, &pages, &client.limits)
            } else {
                for_clients
            },
            peer: peer_routes(data.identity(), cluster, &admin),
            admin: grpc::admit_operators(for_operators, &operators).prepare(),
        };
        let public_admin = PublicAdmin::new(
            Arc::clone(&admin),
            routes.admin.clone(),
            pages.usage,
            config.api.browsing,
        );
        let services = Self {
            public_admin: Arc::new(public_admin),
            access,
            metrics,
            readiness,
            health: client.health,
            admin,
        };
        Ok((services, routes))
    }
}

fn client_port_parts(
    config: &Config,
    cluster: &Cluster,
    metrics: &Metrics,
    outside: OutsideParts,
) -> ClientPortParts {
    let blobs = MeteredStore::new(Arc::clone(&cluster.blobs), metrics.sizes.clone());
    ClientPortParts {
        store: Arc::new(blobs),
        chunked: Some(cluster.chunked.clone()),
        consensus: Arc::clone(&cluster.consensus) as _,
        action_cache: ActionCache::new(
            cluster.me,
            Arc::clone(&cluster.store) as _,
            Arc::clone(&cluster.peers),
            cluster.view.clone(),
            cluster.store.result_events(),
        ),
        suspects: cluster.retention.suspects(),
        usage: usage_source(cluster),
        refusals: FullStoreCheck::new(cluster).into_source(),
        outside,
        config: config.api_on_this_volume(),
    }
}

fn peer_routes(identity: &Identity, cluster: &Cluster, admin: &Arc<Admin>) -> Routes {
    let peer = PeerService::new(PeerParts {
        cluster: identity.cluster,
        me: cluster.me,
        local: Arc::clone(&cluster.store) as _,
        view: cluster.view.clone(),
        report: admin.peer_report(),
        offered: cluster.offered.clone(),
        check_in: check_in_source(cluster),
        scrub: scrub_trigger(cluster),
        foreground: cluster.replicated.foreground(),
        results: cluster.store.result_events(),
    });
    let joining = JoiningService {
        admin: Arc::clone(admin),
        tls: Arc::clone(&cluster.peer_tls),
    };
    let services = Routes::new(peer.into_server())
        .add_service(cluster.consensus.service())
        .add_service(admin.ca_rotation_service())
        .add_service(cluster.acme.service())
        .add_service(admin.build_logs_service())
        .add_service(joining.into_server());
    let services = cluster.peer_meter.routes(services);
    let services = peer_port::with_claims(&cluster.peer_tls, services);
    peer_port::with_notice_of_recovery(identity, peer_port::for_nodes(services))
}

/// Returns a callback that reports the local store's usage, for the HTTP status page.
fn usage_source(cluster: &Cluster) -> UsageSource {
    let store = Arc::clone(&cluster.store);
    Arc::new(move || {
        let report = store.report();
        Usage {
            blobs: report.blobs,
            bytes: report.bytes,
            uncompressed_bytes: report.uncompressed_bytes.max(report.bytes),
            capacity_bytes: report.capacity_bytes,
        }
    })
}

/// Returns a callback that starts a scrub of the local store and a round of repair.
fn scrub_trigger(cluster: &Cluster) -> ScrubTrigger {
    let store = Arc::clone(&cluster.store);
    let repair = Arc::clone(&cluster.repair);
    Arc::new(move || {
        store.scrub_now();
        repair.wake();
    })
}

/// Returns a callback that responds to the check-in of another node that has just started.
fn check_in_source(cluster: &Cluster) -> CheckInSource {
    let consensus = Arc::clone(&cluster.consensus);
    Arc::new(move |node, start| consensus.answer_check_in(node, start))
}
