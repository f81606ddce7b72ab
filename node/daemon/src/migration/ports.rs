//! What a node serves while its cluster is being migrated: Raft, its report, and a sign of life.

use std::{future::ready, sync::Arc};

use axum::{
    Router,
    extract::Request,
    response::{IntoResponse, Response},
    routing::{MethodRouter, get, post},
};
use http::StatusCode;
use prost::{Message, Name};
use tonic::{Status, server::Grpc, service::Routes};
use tower::service_fn;
use weir_auth::{
    access::{Access, AccessSource},
    tls::NodeTls,
};
use weir_core::{
    clock::unix_now,
    report::{Report, VolumeReport, VolumeState},
};
use weir_listener::{listen::RunningServer, telemetry::requests::is_grpc};
use weir_metadata::{ClusterVersion, consensus::Consensus};
use weir_proto::{cluster::ReportRequest, codec::ReservingCodec};
use weir_raft::DeferredConsensus;
use weir_replication::peer::{
    codec::check_in::{check_in_response, start_of},
    identity,
};

use crate::{
    assemble::peer_port,
    config::Config,
    data_dir::{DataDir, Identity},
    listeners::{Listeners, client_tls},
};

const WAITING: &str = "the node waits for its cluster to be migrated, which needs all nodes to be upgraded; see its log";

/// Serves the peer port and the admin port. The client ports stay closed, so that clients move on
/// at once.
pub(super) async fn serve(
    config: &Config,
    data: &DataDir,
    tls: Arc<NodeTls>,
    consensus: &Arc<DeferredConsensus>,
) -> anyhow::Result<[RunningServer; 2]> {
    let Listeners { peer, admin, .. } =
        Listeners::bind(config, client_tls(config, data)?.as_ref()).await?;
    // Kubernetes would otherwise restart the nodes while they wait for each other.
    let alive = Router::new().route("/healthz", get(async || "ok\n"));
    let no_rules = || AccessSource::fixed(Access::default());
    Ok([
        peer.between_nodes(tls)
            .serve(peer_routes(data.identity(), consensus), no_rules()),
        admin.serve(Routes::from(alive.fallback(unavailable)), no_rules()),
    ])
}

fn peer_routes(own: &Identity, consensus: &Arc<DeferredConsensus>) -> Routes {
    let states = consensus.state();
    let report = unary(own, move |_: ReportRequest| {
        Ok(report(states.borrow().version))
    });
    let raft = Arc::clone(consensus);
    let check_in = unary(own, move |request| {
        let (node, start) = start_of(request);
        let response = raft.answer_check_in(node, &start);
        response
            .map(check_in_response)
            .ok_or_else(|| Status::aborted(WAITING))
    });
    let router = Routes::new(consensus.service())
        .into_axum_router()
        .route("/weir.cluster.v1.Peer/Report", report)
        .route("/weir.cluster.v1.Peer/CheckIn", check_in)
        .fallback(unavailable);
    peer_port::for_nodes(Routes::from(router))
}

/// Returns a report from which the status of any release shows that this node does no work, and why.
fn report(cluster_version: ClusterVersion) -> Report {
    Report {
        version: env!("CARGO_PKG_VERSION").into(),
        newest_version: ClusterVersion::NEWEST.0,
        cluster_version: cluster_version.0,
        volume: VolumeReport::of(VolumeState::Fenced, WAITING),
        raft_trouble: WAITING.into(),
        unix_seconds: unix_now(),
        ..Report::default()
    }
}

/// Returns the route of one gRPC method, for the calls that are addressed to this node.
fn unary<In, Out>(
    own: &Identity,
    respond: impl Fn(In) -> Result<Out, Status> + Clone + Send + Sync + 'static,
) -> MethodRouter
where
    In: Name + Default + 'static,
    Out: Message + 'static,
{
    let &Identity { cluster, node, .. } = own;
    let method = service_fn(move |call: tonic::Request<In>| {
        let checked = identity::check(call.metadata(), cluster, node);
        ready(
            checked
                .and_then(|()| respond(call.into_inner()))
                .map(tonic::Response::new),
        )
    });
    post(move |request: Request| async move {
        Grpc::new(ReservingCodec::default())
            .unary(method, request)
            .await
    })
}

async fn unavailable(request: Request) -> Response {
    if is_grpc(request.headers()) {
        Status::unavailable(WAITING).into_http()
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, WAITING).into_response()
    }
}
