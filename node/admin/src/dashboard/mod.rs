//! Dashboard: the pages for operators, in the [layout](weir_web::ui::layout) of all
//! pages. They change nothing. Client ports serve only the paths below `/ui/`.

mod chart;
mod findings;
mod overview;
pub(crate) mod search;

use std::sync::Arc;

use axum::{
    Extension, Router,
    extract::{Query, State},
    middleware,
    response::Response,
    routing::get,
};
use http::request::Parts;
use weir_auth::access::Permission;
use weir_core::clock::unix_now;
use weir_listener::listen::{Port, caller::Connection};
use weir_monitor::history::Period;
use weir_web::ui::{
    layout::{self, Frame, Page, figure},
    session,
};

use crate::{Admin, dashboard::search::Search, pages, privacy};

/// Interval at which the browser reloads the overview.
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
        .route("/ui/dashboard", get(overview_page))
        .route("/ui/search", get(search_page))
        .route_layer(middleware::from_fn_with_state(
            Permission::Pull,
            pages::admit,
        ))
}

async fn overview_page(
    State(admin): State<Arc<Admin>>,
    Extension(operator): Extension<Connection>,
    Query(query): Query<OverviewQuery>,
    head: Parts,
) -> Response {
    let status = admin.status_for(&operator).await;
    let charts = chart::charts(&admin.monitor.history.lock(), query.last, unix_now());
    let state = admin.cluster.consensus.state().borrow().clone();
    let rules = privacy::retention_rules(&state.retention.rules.text, &operator);
    let content = overview::overview(&status, &charts, &rules);
    let mut page = Page::new(status.state_text(), content);
    page.refresh_seconds = Some(REFRESH_SECONDS);
    respond(&operator, &head, page)
}

async fn search_page(
    State(admin): State<Arc<Admin>>,
    Extension(operator): Extension<Connection>,
    Query(search): Query<Search>,
    head: Parts,
) -> Response {
    let found = if search.pinned || !search.text.trim().is_empty() {
        Some(admin.search.search(&search, &operator).await)
    } else {
        None
    };
    let pages = if page_name(&head).is_some() {
        ""
    } else {
        "ui/"
    };
    let content = findings::findings(&search, found.as_ref(), pages);
    respond(&operator, &head, Page::new("search", content))
}

/// Returns the name of the requested page, if it is below `/ui/`.
fn page_name(head: &Parts) -> Option<&str> {
    head.uri.path().strip_prefix("/ui/")
}

fn respond(viewer: &Connection, head: &Parts, page: Page) -> Response {
    let frame = Frame {
        viewer,
        page: page_name(head),
        instance: None,
        has_session: viewer.port == Port::Client && session::token(head).is_some(),
    };
    layout::response(frame.html(page).into())
}
