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

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use http::Request;
use tokio::{
    signal::unix::{SignalKind, signal},
    time::timeout,
};
use tonic::body::Body;
use tower::{Layer, Service, service_fn};
use tracing::{error, info};
use weir_auth::access::{Access, AccessSource};
use weir_core::{
    background,
    disk::open_files,
    memory,
    task::spawn,
    types::{hasher::Backend, units::display::bytes_text},
};
use weir_listener::{
    listen::RunningServer,
    telemetry::requests::{Callers, RequestLayer},
};
use weir_net::outbound::Outbound;

use crate::{
    assemble::Node,
    config::Config,
    data_dir::DataDir,
    listeners::{Listeners, client_tls},
    migration, telemetry,
};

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
            migrated = migration::run(&config) => migrated?,
    _ = interrupt.recv() => return Ok(()),
            _ = terminate.recv() => return Ok(()),
        }
    let data = DataDir::open(&config.node.data)?;
    let tls = client_tls(&config, &data)?;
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
    let public_admin = node.public_admin();
    let builds = counted(Callers::Clients);
    let services = Arc::new((
        others.layer(public_admin.routes.clone()),
        builds.layer(routes.client),
        public_admin,
    ));
    let service = service_fn(move |request: Request<Body>| {
        let (for_operators, for_builds, public_admin) = &*services;
        let (mut head, body) = request.into_parts();
        let service = if public_admin.claim(&mut head) {
            for_operators
        } else {
            for_builds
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
    telemetry::set_raft_stopping(true);
    node.stop_raft().await;
    tokio::join!(peer.stop(), admin.stop());
    node.close().await?;
    info!("stopped");
    barred.map_or(Ok(()), Err)
}
