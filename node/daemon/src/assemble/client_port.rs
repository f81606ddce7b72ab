//! Composition of the client port: its services, and the protocol handlers that call them.

use std::sync::{Arc, atomic::AtomicU64};

use axum::{body::Body, extract::Request, response::Response};
use tokio::sync::mpsc;
use tonic::service::Routes;
use tonic_reflection::server::Error;
use weir_cache::{
    ServiceParts, Services,
    parts::Returned,
    publish::{Publisher, RejectionSource},
    read_through::Transfers,
    refs::RefFinder,
    result_finder::ResultFinder,
    sources::BlobSource,
};
use weir_core::blob::BlobStore;
use weir_listener::{
    config::ApiConfig,
    listen::admission::Limits,
    spool::Spool,
    telemetry::{
        metrics::{DroppedPushes, Lookups},
        requests::is_grpc,
    },
};
use weir_metadata::consensus::Consensus;
use weir_protocols::{
    grpc::{self, Health},
    http::{HttpCache, JsonMapping, UsageSource},
};
use weir_replication::{action_cache::ActionCache, chunking::Chunked, retention::Suspect};
use weir_upstream::UpstreamClients;

/// Dependencies of the client port.
pub struct ClientPortParts {
    pub store: Arc<dyn BlobStore>,
    /// The chunking layer below `store`, if there is one.
    pub chunked: Option<Chunked>,
    pub consensus: Arc<dyn Consensus>,
    pub action_cache: ActionCache,
    /// Receives refs that have lost a blob, to be withdrawn.
    pub suspects: mpsc::Sender<Suspect>,
    /// Reports the usage of this node's store.
    pub usage: UsageSource,
    /// Reports whether any node of the cluster is rejecting uploads.
    pub refusals: RejectionSource,
    pub outside: OutsideParts,
    pub config: ApiConfig,
}

/// Dependencies for blobs from outside the cluster. By default, there is no archive.
#[derive(Default)]
pub struct OutsideParts {
    pub archive: Option<Arc<dyn BlobSource>>,
    pub(crate) spool: Spool,
}

/// The client port, ready to be served.
pub struct ClientPort {
    pub routes: Routes,
    /// Sets the responses of `grpc.health.v1`. All services start as not serving.
    pub health: Health,
    /// Number of pushes and values that were acknowledged but not stored since the node started.
    pub(crate) unkept: Arc<AtomicU64>,
    /// Counts the lookups of refs.
    pub lookups: Lookups,
    pub(crate) dropped_pushes: DroppedPushes,
    pub results: ResultFinder,
    pub upstreams: Arc<UpstreamClients>,
    pub transfers: Transfers,
    pub refs: (RefFinder, Publisher),
    pub returned: mpsc::Receiver<Returned>,
    /// Admission control, for services that are added to the routes.
    pub limits: Arc<Limits>,
}

impl ClientPort {
    /// Creates the services and their routes. Must be called within a Tokio runtime.
    pub async fn new(parts: ClientPortParts) -> Result<Self, Error> {
        let config = &parts.config;
        let limits = Limits::for_clients(config, parts.outside.spool.clone());
        let upstreams = UpstreamClients::new(parts.consensus.state());
        let (services, returned) = Services::new(ServiceParts {
            store: parts.store,
            chunked: parts.chunked,
            consensus: parts.consensus,
            action_cache: parts.action_cache,
            suspects: parts.suspects,
            refusals: parts.refusals,
            limits: limits.clone(),
            upstreams: upstreams.clone(),
            archive: parts.outside.archive,
            spool: parts.outside.spool,
            config,
        });
        let unkept = services.publisher.unkept();
        let dropped_pushes = services.publisher.dropped();
        let lookups = services.finder.lookups();
        let results = services.results.finder();
        let transfers = services.transfers.clone();
        let refs = (services.finder.clone(), services.publisher.clone());
        let json = JsonMapping::new();
        let http = Arc::new(HttpCache {
            blobs: Arc::clone(&services.blobs),
            results: services.results.clone(),
            values: services.values.clone(),
            limits: Arc::clone(&limits),
            json: json.map_err(|error| Error::InvalidFileDescriptorSet(error.to_string()))?,
            usage: parts.usage,
            unkept: Arc::clone(&unkept),
            compresses: config.compression,
            has_pages: config.browsing,
        });
        let (routes, health) = grpc::routes(services, &limits, config).await?;
        let routes = routes.into_axum_router();
        let routes = routes.fallback(move |request| by_protocol(Arc::clone(&http), request));
        Ok(Self {
            routes: Routes::from(routes).prepare(),
            health,
            unkept,
            lookups,
            dropped_pushes,
            results,
            upstreams,
            transfers,
            refs,
            returned,
            limits,
        })
    }
}

/// Handles requests that match none of the gRPC services. HTTP cache paths can start with any
/// instance name, so the content type determines the protocol.
async fn by_protocol(http: Arc<HttpCache>, request: Request) -> Response<Body> {
    if is_grpc(request.headers()) {
        grpc::unknown_service(request.uri().path())
    } else {
        http.handle(request).await
    }
}
