//! The operators' services on the client ports (`listen.public_admin`).
//!
//! [`PublicAdmin::claim`] picks out the requests of operators, which then use the routes and the
//! memory of the admin port. It claims no path of the cache. [`Connection::check_operator`] and
//! [`Connection::check_reader`] alone decide who may do what.

use std::sync::Arc;

use axum::{
    Extension, Json, Router,
    extract::Request,
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::get,
};
use http::{StatusCode, request::Parts};
use serde::Serialize;
use tonic::{Status, service::Routes};
use weir_auth::access::Permission;
use weir_listener::{listen::caller::Connection, telemetry::requests::is_grpc};
use weir_monitor::status::ClusterStatus;
use weir_protocols::http::{Figures, UsageSource, error_status::Rejection};
use weir_web::ui::session;

use crate::Admin;

/// The part of a client port that serves operators.
pub struct PublicAdmin {
    /// Routes that serve the requests for which `claim` returns `true`.
    pub routes: Routes,
    /// `true` if the client port has the web pages, and so a login form and the commands of readers.
    has_pages: bool,
}

/// The response to `/status` for operators. It includes the node's statistics, because build tools
/// with credentials expect them.
#[derive(Serialize)]
struct CombinedStatus {
    #[serde(flatten)]
    node: Figures,
    #[serde(flatten)]
    cluster: ClusterStatus,
}

impl PublicAdmin {
    pub fn new(admin: Arc<Admin>, admin_port: Routes, usage: UsageSource, has_pages: bool) -> Self {
        let status = move |Extension(viewer): Extension<Connection>| async move {
            let cluster = admin.status_for(&viewer).await;
            Json(CombinedStatus {
                node: usage().into(),
                cluster,
            })
        };
        let router = Router::new()
            .route("/status", get(status))
            .fallback_service(admin_port.into_axum_router())
            .layer(middleware::from_fn(admit));
        Self {
            routes: Routes::from(router).prepare(),
            has_pages,
        }
    }

    /// Returns `true` if a request is for [`Self::routes`]. A request for the dashboard, and no
    /// other, gets the identity of its login cookie.
    pub fn claim(&self, head: &mut Parts) -> bool {
        let connection = head.extensions.get::<Connection>();
        let may = |permission| {
            connection.is_some_and(|connection| connection.check_operator(permission).is_ok())
        };
        let path = head.uri.path();
        if is_grpc(&head.headers) {
            let method = path.strip_prefix("/weir.cluster.v1.");
            return match method.and_then(|method| method.split_once('/')) {
                // Clients that are no operators explain their misses within their own limits.
                Some(("Admin", "ListRefs" | "ListRemoved" | "ExplainResult"))
                | Some(("History", "ListHistory")) => {
                    let is_reader =
                        connection.is_some_and(|connection| connection.check_reader().is_ok());
                    may(Permission::Pull) || !(self.has_pages && is_reader)
                }
                Some(("Admin" | "Backups" | "History", _)) => true,
                // Ordinary clients can use these services too, within their own limits.
                Some(("Browse" | "Pins", _)) => may(Permission::Admin),
                _ => false,
            };
        }
        match (path, path.strip_prefix("/ui/")) {
            ("/metrics", _) => true,
            ("/status", _) => may(Permission::Monitor),
            (_, Some("dashboard" | "search")) => self.claim_dashboard(head),
            // A path with more segments belongs to an instance that is named `ui`.
            (_, Some(page)) => !self.has_pages && !page.contains('/') && may(Permission::Admin),
            _ => false,
        }
    }

    /// Decides whether to claim a request for the dashboard. A viewer who has to log in is left to
    /// the web pages, which show the login form.
    fn claim_dashboard(&self, head: &mut Parts) -> bool {
        match session::viewer(head) {
            Some(viewer) if viewer.is_operator() => {
                head.extensions.insert(viewer);
                true
            }
            viewer => {
                !(self.has_pages
                    && viewer.is_some_and(|connection| connection.route.has_public_admin))
            }
        }
    }
}

/// Middleware that rejects callers who are not operators, before they take any of the memory that
/// is reserved for operators.
async fn admit(Extension(caller): Extension<Connection>, request: Request, next: Next) -> Response {
    let Err(denied) = caller.check_operator(Permission::Monitor) else {
        return next.run(request).await;
    };
    match (caller.route.has_public_admin, is_grpc(request.headers())) {
        (true, true) => Status::from(denied).into_http(),
        (true, false) => Rejection::from(denied).into_response(),
        (false, true) => Status::unimplemented(denied.to_string()).into_http(),
        (false, false) => (StatusCode::NOT_FOUND, format!("{denied}\n")).into_response(),
    }
}
