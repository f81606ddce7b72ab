//! The gRPC protocol of the client port, with one file per service.
//!
//! These handlers validate the arguments and then call `service`, which does the work. Clients
//! cannot reach any of the services between nodes.
//!
//! ```text
//! FindMissing, batches, GetTree   cas, get_tree ───────┐
//! ByteStream                      bytestream ──────────┼─► service::blobs
//! GetActionResult and update      action_cache ────────── ► service::action_results
//! FetchBlob, FetchDirectory       asset::fetch ────────── ► service::downloads
//! GetReference, UpdateReference   reference_storage ───┬─► service::refs
//! PushBlob, PushDirectory         asset::push ─────────┴─► service::publish
//! ```
//!
//! Every service is behind `admission`. `status` turns errors into gRPC codes, and nothing
//! else does.

use std::{convert::Infallible, sync::Arc};

use axum::{body::Body, response::IntoResponse};
use http::{Request, Response};
use tonic::{Status, server::NamedService, service::Routes};
use tower::{Service, ServiceExt};
use weir_cache::{Services, settings::ClusterSettings};
use weir_listener::{config::ApiConfig, listen::admission::Limits};
use weir_proto::{
    asset::{fetch_server::FetchServer, push_server::PushServer},
    buildstream::v2::reference_storage_server::ReferenceStorageServer,
    cluster::withdrawals_server::WithdrawalsServer,
    reapi::capabilities_server::CapabilitiesServer,
};

use self::{
    action_cache::ActionCacheService,
    admission::Admission,
    asset::{fetch::Fetch, push::Push},
    bytestream::{ByteStream, ByteStreamService},
    capabilities::Capabilities,
    cas::{Cas, CasService},
    reference_storage::ReferenceStorage,
};

mod action_cache;
mod admission;
pub mod arguments;
mod asset;
mod bytestream;
pub mod capabilities;
mod cas;
pub mod find_missing_codec;
mod framing;
mod get_tree;
mod gzip;
mod health;
mod login;
mod method;
mod reference_storage;
mod reflection;
pub mod resource_name;
pub(crate) mod status;
mod withdrawals;

pub use admission::{admit_operators, with_permit};
pub use health::Health;
pub use login::LoginService;

/// Maximum request size of the services whose messages carry only names and references.
const MAX_REQUEST_BYTES: usize = 4 << 20;

/// Creates the routes of all gRPC services, including health and reflection. All services start in
/// the NOT_SERVING state.
pub async fn routes(
    services: Services,
    limits: &Arc<Limits>,
    config: &ApiConfig,
) -> Result<(Routes, Health), tonic_reflection::server::Error> {
    let Services {
        blobs,
        finder,
        publisher,
        downloads,
        transfers: _,
        splitter,
        withdrawals,
        results,
        // Key-value entries are served over HTTP only.
        values: _,
    } = services;
    let results = ActionCacheService(results);
    let settings = ClusterSettings::of(&blobs);
    let withdrawals = WithdrawalsServer::new(withdrawals::WithdrawalsService(withdrawals));
    let cas = Cas::new(blobs.clone(), splitter.clone(), limits.clone(), config);
    let cas_message_bytes = cas.message_bytes();
    let cas = CasService(Arc::new(cas));
    let bytestream = ByteStreamService(Arc::new(ByteStream::new(blobs, limits.clone(), config)));
    let capabilities = CapabilitiesServer::new(Capabilities::new(config, splitter, settings));
    let fetch = FetchServer::new(Fetch::new(downloads));
    let push = PushServer::new(Push::new(publisher.clone()));
    let references = ReferenceStorageServer::new(ReferenceStorage::new(finder, publisher));
    let (health, health_server) = tonic_health::server::health_reporter();

    let names = [
        name_of(&health_server),
        name_of(&capabilities),
        name_of(&cas),
        name_of(&results),
        name_of(&bytestream),
        name_of(&fetch),
        name_of(&push),
        name_of(&references),
    ];
    let health = Health::new(health, &names);
    health.set(tonic_health::ServingStatus::NotServing).await;
    let routes = Routes::default()
        .add_service(Admission::new(capabilities, limits, MAX_REQUEST_BYTES))
        .add_service(Admission::new(cas, limits, cas_message_bytes))
        .add_service(Admission::new(
            results,
            limits,
            action_cache::MAX_MESSAGE_BYTES,
        ))
        .add_service(Admission::new(
            bytestream,
            limits,
            bytestream::MAX_MESSAGE_BYTES,
        ))
        .add_service(Admission::new(fetch, limits, MAX_REQUEST_BYTES))
        .add_service(Admission::new(push, limits, MAX_REQUEST_BYTES))
        .add_service(Admission::new(references, limits, MAX_REQUEST_BYTES))
        .add_service(Admission::new(withdrawals, limits, MAX_REQUEST_BYTES))
        .add_service(Admission::new(health_server, limits, MAX_REQUEST_BYTES));
    Ok((reflection::add(routes, limits, &names)?, health))
}

/// Adds a service to the routes of the client port, under its admission control.
pub fn add_admitted<S>(routes: Routes, service: S, limits: &Arc<Limits>) -> Routes
where
    S: Service<Request<tonic::body::Body>, Error = Infallible> + NamedService,
    S: Clone + Send + Sync + 'static,
    S::Future: Send + 'static,
    S::Response: IntoResponse,
{
    let service = service
        .map_response(|response: S::Response| response.into_response().map(tonic::body::Body::new));
    let admitted = Admission::new(service, limits, MAX_REQUEST_BYTES);
    let admitted =
        admitted.map_request(|request: Request<Body>| request.map(tonic::body::Body::new));
    let path = format!("/{}/{{*method}}", S::NAME);
    Routes::from(routes.into_axum_router().route_service(&path, admitted)).prepare()
}

/// Returns the UNIMPLEMENTED response to a call of an unknown service.
pub fn unknown_service(path: &str) -> Response<Body> {
    Status::unimplemented(format!("no service at {path}")).into_http()
}

fn name_of<S: NamedService>(_: &S) -> &'static str {
    S::NAME
}
