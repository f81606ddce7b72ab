//! Runs a node: serves its ports, and shuts it down in order.
//!
//! Shutdown proceeds from the outside in:
//!
//! 1. Readiness checks fail and leadership is transferred. The node keeps serving for
//!    `shutdown.delay_seconds`, so that load balancers can remove it.
//! 2. The client ports close, clients are told to reconnect elsewhere (GOAWAY), and their calls get
//!    `shutdown.grace_seconds` to finish.
//! 3. Background tasks stop, and then Raft, the other listeners and the store.
//!
//! By default this takes less than the ten seconds after which Docker kills a process. A killed
//! node loses no data, but takes longer to start.

use std::{iter, net::SocketAddr, sync::Arc, time::Duration};

use futures::future::{join_all, try_join_all};
use http::Request;
use tokio::{
    signal::unix::{SignalKind, signal},
    time::timeout,
};
use tonic::body::Body;
use tower::{Layer, Service, service_fn};
use tracing::{error, info, warn};
use weir_auth::{
    access::{Access, AccessSource},
    tls::Tls,
};
use weir_core::types::hasher::Backend;
use weir_core::{
    background,
    disk::open_files::{self, OpenFiles},
    memory,
    shortage::Resource,
    task::spawn,
    types::units::display::bytes_text,
};
use weir_net::{http2::WindowBudget, outbound::Outbound};
use weir_server::{
    listen::{ConnectionLimits, Listener, PortSettings, RunningServer},
    telemetry::requests::{Callers, RequestLayer},
};

use crate::{assemble::Node, config::Config, data_dir::DataDir, migration, telemetry};

struct Listeners {
    clients: Vec<Listener>,
    peer: Listener,
    admin: Listener,
}

/// Runs a node until it receives SIGTERM or SIGINT. SIGINT skips the shutdown delay. Returns an
/// error if the cluster excludes the node.
pub async fn run(config: Config) -> anyhow::Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    // SIGHUP reloads the TLS files. Handle it even without TLS, or it would terminate the process.
    let _hangup = signal(SignalKind::hangup())?;
    open_files::raise_limit();
    memory::install(config.memory_limit());
    Outbound::of_node(&config.outbound)?.install();
    tokio::select! {
        // Poll the migration first, so that a node with nothing to migrate starts and stops as
        // usual.
        biased;
        migrated = migration::migrate(&config) => migrated?,
        _ = interrupt.recv() => return Ok(()),
        _ = terminate.recv() => return Ok(()),
    }
    let data = DataDir::open(&config.node.data)?;
    let names = config.certificate_names();
    let issue = |names| data.ca()?.issue_for_clients(names);
    let tls = Tls::load(&config.tls, names.map(issue).transpose()?)?;
    let listeners = Listeners::bind(&config, tls.as_ref()).await?;
    let (node, routes, raft) = Node::start(&config, &data, tls.clone()).await?;
    if let Some(tls) = tls {
        background::spawn("tls-reload", |task| tls.follow(task));
    }
    // Serve peers first, because this node may have to take part in an election before it can serve
    // clients.
    let counted = |callers| RequestLayer::new(node.metrics(), callers);
    let others = counted(Callers::Others);
    let no_rules = AccessSource::fixed(Access::default());
    let access = node.access();
    let [peer, admin] = [listeners.peer, listeners.admin]
        .map(|listener| listener.counted(node.metrics().connections.clone()));
    let peer = peer
        .between_nodes(node.peer_tls())
        .with_window_budget(node.window_budget());
    let peer = peer.serve(others.layer(routes.peer), no_rules);
    let admin = admin.serve(others.layer(routes.admin), access.clone());
    // Operators' requests are counted separately, or scrapes and long commands would look like slow
    // clients.
    let (public_admin, builds) = (node.public_admin(), counted(Callers::Clients));
    let services = Arc::new((
        others.layer(public_admin.routes.clone()),
        builds.layer(routes.client),
        public_admin,
    ));
    let service = service_fn(move |request: Request<Body>| {
        let (for_operators, for_builds, public_admin) = &*services;
        let (mut head, body) = request.into_parts();
        let service = match public_admin.claim(&mut head) {
            true => for_operators,
            false => for_builds,
        };
        service.clone().call(Request::from_parts(head, body))
    });
    let clients = listeners.clients.into_iter().map(|listener| {
        let listener = listener.counted(node.metrics().connections.clone());
        let listener = listener.with_window_budget(node.window_budget());
        listener.serve(service.clone(), access.clone())
    });
    let clients: Vec<_> = clients.collect();
    info!(
        node = %data.identity().node,
        name = config.node.name,
        memory_limit = bytes_text(memory::limit()),
        sha256 = %Backend::selected(),
        client = %config.listen.client,
        peer = %config.listen.peer,
        admin = %config.listen.admin,
        "serving"
    );
    let mut raft = spawn(raft.run());
    let (delay, barred) = tokio::select! {
        _ = interrupt.recv() => (Duration::ZERO, None),
        _ = terminate.recv() => (config.shutdown.delay(), None),
        barred = &mut raft => (Duration::ZERO, Some(barred?)),
    };
    raft.abort();
    if let Some(error) = &barred {
        error!(%error, "this node may not participate in the cluster");
    }
    info!(delay_seconds = delay.as_secs(), "stopping");
    let clients = async {
        // Ctrl-C ends the delay early.
        let _ = timeout(delay, interrupt.recv()).await;
        join_all(clients.into_iter().map(RunningServer::stop)).await;
    };
    tokio::join!(node.leave(), clients);
    background::stop().await;
    telemetry::raft_ends();
    node.stop_raft().await;
    tokio::join!(peer.stop(), admin.stop());
    node.close().await?;
    info!("stopped");
    barred.map_or(Ok(()), Err)
}

/// Returns the connection limits of each client port: `listen.connections`, or fewer if that many
/// could exhaust the process's memory or open files.
fn connections_per_client_port(config: &Config) -> ConnectionLimits {
    let (files, wanted) = (OpenFiles::of_process(), config.listen.connections);
    let ports = 1 + config.listen.client_extra.len();
    let memory_bytes = config.api.memory_shares().connections / ports as u64;
    let limits = ConnectionLimits::within(wanted, memory_bytes, files.client_connections / ports);
    let allowed = limits.open;
    match limits.limited_by {
        Some(Resource::OpenFiles) => warn!(
            "the limit of {} open files allows {allowed} connections on a client port, not the \
             {wanted} of listen.connections; raise it to {} (LimitNOFILE, ulimit -Hn)",
            files.limit,
            OpenFiles::limit_for(wanted.saturating_mul(ports))
        ),
        Some(_) => info!(
            "the memory limit allows {allowed} connections on a client port, not the {wanted} of \
             listen.connections"
        ),
        None => {}
    }
    limits
}

impl Listeners {
    async fn bind(config: &Config, tls: Option<&Arc<Tls>>) -> anyhow::Result<Self> {
        let listen = &config.listen;
        if listen.public_admin && tls.is_none() && listen.trusted_proxies.is_empty() {
            warn!(
                "listen.public_admin has no effect without TLS; set acme.domains, tls.names or \
                 tls.certificate"
            );
        }
        let window = config.api.upload_window_bytes;
        let peer = PortSettings::peer(listen.peer).with_upload_window(window);
        let outside = |port: PortSettings| {
            let port = port
                .with_tls(&config.tls, tls)
                .with_names(config.host_names());
            port.with_trusted_proxies(&listen.trusted_proxies)
        };
        let admin = outside(PortSettings::admin(listen.admin));
        let bind = |port: PortSettings| Listener::bind(port.with_connections(listen.connections));
        let clients = iter::once(&listen.client).chain(&listen.client_extra);
        let client =
            |address: &SocketAddr| PortSettings::client(*address).with_upload_window(window);
        let connections = connections_per_client_port(config);
        let unread = WindowBudget::new(config.api.memory_shares().unread);
        let clients = clients.map(|address| {
            let port = outside(client(address)).with_stop_limit(config.shutdown.grace());
            let port = port.with_public_admin(listen.public_admin);
            let port = port.with_gzip(listen.gzip_ports.contains(&address.port()));
            Listener::bind(port.with_client_limits(connections, &config.api, &unread))
        });
        Ok(Self {
            clients: try_join_all(clients).await?,
            peer: bind(peer).await?,
            admin: bind(admin).await?,
        })
    }
}
