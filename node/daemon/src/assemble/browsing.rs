//! Adds the routes for browsing the cache: the web pages, and the services behind `weir ref files`
//! and `weir login`.

use std::sync::Arc;

use tonic::service::Routes;
use weir_admin::browse_service::BrowseService;
use weir_listener::listen::admission::Limits;
use weir_protocols::grpc;
use weir_web::ui::{self, UiParts};

pub(crate) fn add_for_clients(routes: Routes, parts: &UiParts, limits: &Arc<Limits>) -> Routes {
    let routes = grpc::add_admitted(
        routes,
        BrowseService::server(&parts.browser, limits),
        limits,
    );
    let routes = grpc::add_admitted(routes, grpc::LoginService::server(&parts.sign_in), limits);
    let pages = ui::routes(parts.clone(), limits);
    Routes::from(routes.into_axum_router().merge(pages)).prepare()
}

pub(crate) fn add_for_operators(routes: Routes, parts: &UiParts, limits: &Arc<Limits>) -> Routes {
    let routes = routes.add_service(BrowseService::server(&parts.browser, limits));
    let pages = ui::routes(parts.clone(), limits);
    Routes::from(routes.into_axum_router().merge(pages))
}
