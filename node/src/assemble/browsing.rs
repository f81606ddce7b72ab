//! Composition of what people use to look inside the cache: the web pages, and the service behind
//! `weir ref files`.

use std::sync::Arc;

use tonic::service::Routes;
use weir_admin::browse_service::BrowseService;
use weir_api::{
    grpc,
    ui::{self, UiParts},
};
use weir_server::{config::ApiConfig, listen::admission::Limits};

/// Share of `api.memory_bytes` that responses on the admin port may have beside it: an eighth.
const OPERATORS_SHARE: u64 = 8;

pub(crate) fn add_for_clients(routes: Routes, parts: &UiParts, limits: &Arc<Limits>) -> Routes {
    let routes = grpc::add_admitted(
        routes,
        BrowseService::server(&parts.browser, limits),
        limits,
    );
    let pages = ui::routes(parts.clone(), limits);
    Routes::from(routes.into_axum_router().merge(pages)).prepare()
}

/// With limits of their own: clients must not be able to lock operators out.
pub(crate) fn add_for_operators(routes: Routes, parts: &UiParts, config: &ApiConfig) -> Routes {
    let limits = Limits::new(&ApiConfig {
        memory_bytes: config.memory_bytes / OPERATORS_SHARE,
        ..config.clone()
    });
    let routes = routes.add_service(BrowseService::server(&parts.browser, &limits));
    let pages = ui::routes(parts.clone(), &limits);
    Routes::from(routes.into_axum_router().merge(pages))
}
