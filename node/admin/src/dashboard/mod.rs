//! Dashboard: the pages for operators on the admin port, in the [layout](weir_api::ui::layout) of all
//! pages. They change nothing.

mod chart;
mod findings;
mod overview;
pub(crate) mod search;

use std::sync::Arc;

use axum::{
    Extension, Router,
    extract::{Query, Request, State},
    middleware,
    response::Response,
    routing::get,
};
use weir_api::ui::{
    layout::{self, Frame, Page, figure},
    session::distrust_foreign_name,
};
use weir_core::clock::unix_now;
use weir_server::listen::caller::Connection;

use crate::{Admin, dashboard::search::Search, monitor::history::Period, pages::check_pull};

/// Seconds after which the overview loads again.
const REFRESH_SECONDS: u32 = 30;

#[derive(Default, serde::Deserialize)]
#[serde(default)]
struct OverviewQuery {
    last: Period,
}

pub(crate) fn routes() -> Router<Arc<Admin>> {
    Router::new()
        .route("/", get(overview_page))
        .route("/search", get(search_page))
        .route_layer(middleware::from_fn(check_pull))
        .route_layer(middleware::map_request(distrust_foreign_names))
}

async fn distrust_foreign_names(request: Request) -> Request {
    let (mut head, body) = request.into_parts();
    if let Some(connection) = head.extensions.get_mut::<Connection>() {
        distrust_foreign_name(connection, &head.headers);
    }
    Request::from_parts(head, body)
}

async fn overview_page(
    State(admin): State<Arc<Admin>>,
    Extension(operator): Extension<Connection>,
    Query(query): Query<OverviewQuery>,
) -> Response {
    let status = admin.status().await;
    let charts = chart::charts(&admin.monitor.history.lock(), query.last, unix_now());
    let state = admin.cluster.consensus.state().borrow().clone();
    let content = overview::overview(&status, &charts, &state.retention.rules.text);
    let mut page = Page::new(status.health().name(), content);
    page.refresh_seconds = Some(REFRESH_SECONDS);
    respond(&operator, page)
}

async fn search_page(
    State(admin): State<Arc<Admin>>,
    Extension(operator): Extension<Connection>,
    Query(search): Query<Search>,
) -> Response {
    let found = match search.pinned || !search.text.trim().is_empty() {
        true => Some(admin.search.search(&search, &operator).await),
        false => None,
    };
    let content = findings::findings(&search, found.as_ref());
    respond(&operator, Page::new("search", content))
}

fn respond(viewer: &Connection, page: Page) -> Response {
    let frame = Frame {
        viewer,
        page: None,
        instance: None,
        has_session: false,
    };
    layout::response(frame.html(page).into())
}
