//! Dashboard: pages on the admin port that the node renders itself.
//!
//! The pages change nothing, run no script and load nothing from elsewhere. Their templates
//! escape every value, since clients choose the names of refs.

mod chart;
mod findings;
mod overview;

use std::{net::IpAddr, sync::Arc};

use axum::{
    Extension, Router,
    extract::{Query, Request, State},
    http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, HOST},
    middleware,
    response::{Html, IntoResponse, Response},
    routing::get,
};
use headers::{HeaderMapExt, Host};
use maud::{DOCTYPE, Markup, PreEscaped, html};

use super::{Admin, history::Period, pages::check_pull, search::Search};
use crate::{clock::unix_now, listen::caller::Connection};

const STYLE: &str = include_str!("style.css");
const POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; img-src data:; \
                      form-action 'self'; frame-ancestors 'none'";

/// Seconds after which the overview loads again.
const REFRESH_SECONDS: u32 = 30;

#[derive(Default, serde::Deserialize)]
#[serde(default)]
struct OverviewQuery {
    last: Period,
}

pub(super) fn routes() -> Router<Arc<Admin>> {
    Router::new()
        .route("/", get(overview_page))
        .route("/search", get(search_page))
        .route_layer(middleware::from_fn(check_pull))
        .route_layer(middleware::map_request(distrust_foreign_names))
}

/// Takes the rights of this machine from a request for another name. Any page in an operator's
/// browser can have its own name lead here (DNS rebinding).
async fn distrust_foreign_names(mut request: Request) -> Request {
    let headers = request.headers();
    let is_foreign = headers.contains_key(HOST)
        && headers.typed_get::<Host>().is_none_or(|host| {
            let name = host.hostname().trim_matches(['[', ']']);
            name != "localhost" && name.parse::<IpAddr>().is_err()
        });
    if is_foreign && let Some(connection) = request.extensions_mut().get_mut::<Connection>() {
        connection.address = None;
    }
    request
}

async fn overview_page(
    State(admin): State<Arc<Admin>>,
    Query(query): Query<OverviewQuery>,
) -> Response {
    let status = admin.status().await;
    let charts = chart::charts(&admin.history.lock(), query.last, unix_now());
    let state = admin.parts.consensus.state().borrow().clone();
    let content = overview::overview(&status, &charts, &state.retention.rules.text);
    page(status.health().name(), Some(REFRESH_SECONDS), &content)
}

async fn search_page(
    State(admin): State<Arc<Admin>>,
    Extension(operator): Extension<Connection>,
    Query(search): Query<Search>,
) -> Response {
    let found = match search.pinned || !search.text.trim().is_empty() {
        true => Some(admin.search(&search, &operator).await),
        false => None,
    };
    page("search", None, &findings::findings(&search, found.as_ref()))
}

fn page(title: &str, refresh_seconds: Option<u32>, content: &Markup) -> Response {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                @if let Some(seconds) = refresh_seconds {
                    meta http-equiv="refresh" content=(seconds);
                }
                title { "Weir: " (title) }
                link rel="icon" href="data:,";
                style { (PreEscaped(STYLE)) }
            }
            body {
                nav {
                    b { "Weir" }
                    a href="./" { "Overview" }
                    a href="search" { "Search" }
                    a href="search?pinned=true" { "Pins" }
                    a href="metrics" { "Metrics" }
                }
                main { (content) }
            }
        }
    };
    let headers = [
        (CONTENT_SECURITY_POLICY, POLICY),
        (CACHE_CONTROL, "no-store"),
    ];
    (headers, Html(page.into_string())).into_response()
}

/// A card with one figure.
fn figure(title: &str, value: &str, below: &Markup) -> Markup {
    html! { article { h3 { (title) } p.figure { (value) } (below) } }
}
