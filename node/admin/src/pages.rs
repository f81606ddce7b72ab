//! The HTTP routes of the admin listener: probes, status, metrics and the dashboard.

use std::sync::Arc;

use axum::{
    Extension, Router,
    extract::{Request, State},
    http::StatusCode,
    middleware::{self, Next},
    response::{IntoResponse, Response as AxumResponse},
    routing::get,
};
use weir_auth::access::Permission;
use weir_listener::{listen::caller::Connection, readiness::VERSION_HEADER};
use weir_metadata::ClusterVersion;
use weir_monitor::{metrics, status::ClusterStatus};
use weir_protocols::http::error_status::Rejection;

use crate::{Admin, dashboard};

pub(crate) fn routes() -> Router<Arc<Admin>> {
    Router::new()
        .route("/status", get(status_page))
        .route("/metrics", get(metrics_page))
        .route_layer(middleware::from_fn_with_state(Permission::Monitor, admit))
        .merge(dashboard::routes())
        .route(
            "/healthz",
            get(async || ([(VERSION_HEADER, ClusterVersion::NEWEST.0)], "ok\n")),
        )
}

/// Middleware that admits only callers with a permission for the whole cluster. For other callers, a browser
/// prompts for a token.
pub(crate) async fn admit(
    State(needed): State<Permission>,
    request: Request,
    next: Next,
) -> AxumResponse {
    let connection = request.extensions().get::<Connection>();
    match connection.map(|connection| connection.check_operator(needed)) {
        Some(Ok(())) => next.run(request).await,
        Some(Err(denied)) => Rejection::from(denied).into_response(),
        None => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

async fn status_page(
    State(admin): State<Arc<Admin>>,
    Extension(viewer): Extension<Connection>,
) -> axum::Json<ClusterStatus> {
    axum::Json(admin.status_for(&viewer).await)
}

async fn metrics_page(
    State(admin): State<Arc<Admin>>,
    Extension(viewer): Extension<Connection>,
) -> ([(&'static str, &'static str); 1], String) {
    let text = admin
        .monitor
        .metrics_text(|instance| viewer.may_monitor(instance))
        .await;
    ([("content-type", metrics::CONTENT_TYPE)], text)
}
