//! The web pages below `/ui/`, on the client ports and on the admin port.
//!
//! They are rendered here, run no script, load nothing from elsewhere and change nothing. Templates
//! escape every value. All pages are in one directory and link to each other relatively, so they
//! work behind a proxy that adds a prefix.

mod action;
mod artifact;
mod builds;
mod catalog;
mod compare;
mod connect;
mod download;
mod failure;
mod files;
mod history;
pub mod layout;
pub mod link;
mod releases;
pub mod session;
mod sign_in;
mod space;
mod widgets;

use std::{sync::Arc, time::Duration};

use axum::{
    Router,
    body::Body,
    extract::Request,
    response::{IntoResponse, Redirect, Response},
    routing::{any, get},
};
use http::{Method, StatusCode, request::Parts};
use tokio::{sync::Semaphore, time::timeout};
use weir_auth::{
    access::{Permission, SignIn},
    tls::NodeCa,
};
use weir_core::NodeId;
use weir_listener::{
    build_log::Class,
    listen::{
        admission::{Limits, memory_budget::Share, response::ResponsePermit},
        caller::Connection,
    },
};
use weir_protocols::http::UsageSource;
use weir_reapi::inspect::Part;

use self::{
    failure::Failure,
    layout::{Frame, Page},
    link::Link,
};
use crate::browse::{Browser, Instance};

/// Maximum number of pages that are rendered concurrently on one kind of port. Further requests
/// wait.
const MAX_CONCURRENT_PAGES: usize = 4;

/// Timeout until a response begins, including the wait for a rendering permit.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Function that returns a clause about why pushes fail, if they do. Every viewer may read it.
pub type PushFailureSource = Arc<dyn Fn() -> Option<&'static str> + Send + Sync>;

/// Dependencies of the web pages.
#[derive(Clone)]
pub struct UiParts {
    pub browser: Arc<Browser>,
    pub sign_in: Arc<SignIn>,
    pub me: NodeId,
    pub ca: Arc<NodeCa>,
    pub usage: UsageSource,
    pub push_failure: PushFailureSource,
    pub client_port: u16,
    pub has_client_tls: bool,
    pub records_builds: bool,
}

struct Ui {
    parts: UiParts,
    limits: Arc<Limits>,
    render_permits: Semaphore,
}

/// The query parameters of all pages. Each page uses only some of them.
#[derive(Default, serde::Deserialize)]
#[serde(default)]
struct Query {
    instance: Option<String>,
    /// Name of a project, element, artifact or release.
    name: String,
    q: String,
    /// Position in a list: either the name after which it continues, or a zero-based page number.
    after: String,
    page: usize,
    action: String,
    part: Part,
    path: String,
    log: String,
    old: String,
    new: String,
    old_digest: String,
    new_digest: String,
    identity: String,
    invocation: String,
    address: String,
    since: u64,
    show: Class,
    by: space::Table,
    tool: String,
    push: bool,
    /// The page to return to after a sign-in, with its query.
    next: String,
}

/// Context of one page request.
struct Visit<'a> {
    ui: &'a Ui,
    head: &'a Parts,
    viewer: &'a Connection,
    query: Query,
}

/// Creates the routes of the pages for one kind of port. Responses are charged to the memory budget
/// in `limits`.
pub fn routes(parts: UiParts, limits: &Arc<Limits>) -> Router {
    let ui = Arc::new(Ui {
        parts,
        limits: Arc::clone(limits),
        render_permits: Semaphore::new(MAX_CONCURRENT_PAGES),
    });
    let respond = any(move |request: Request| async move { ui.respond(request).await });
    Router::new()
        .route("/ui", get(async || Redirect::to("ui/")))
        .route("/ui/", respond.clone())
        .route("/ui/{page}", respond)
}

impl Ui {
    async fn respond(&self, request: Request) -> Response {
        let (mut head, body) = request.into_parts();
        let call = self.limits.admit(&head.headers, &mut head.extensions);
        let Some(mut viewer) = session::viewer(&head) else {
            return StatusCode::INTERNAL_SERVER_ERROR.into_response();
        };
        session::wait_for_token(&mut viewer, &head, &self.parts.sign_in.access).await;
        let mut visit = Visit {
            ui: self,
            head: &head,
            viewer: &viewer,
            query: Query::default(),
        };
        let call = match call {
            Ok(call) => call,
            Err(error) => return Failure::unavailable(error).render(&visit),
        };
        let slow = || Failure::unavailable("the page took too long to load; try again");
        // Boxed because this future contains the state of every page's handler.
        let served = timeout(RESPONSE_TIMEOUT, Box::pin(visit.serve(body))).await;
        let response = served.unwrap_or_else(|_| Err(slow()));
        let response = response.unwrap_or_else(|failure| failure.render(&visit));
        call.respond(response.map(tonic::body::Body::new))
            .await
            .map(Body::new)
    }
}

impl Visit<'_> {
    async fn serve(&mut self, body: Body) -> Result<Response, Failure> {
        let query = axum::extract::Query::try_from_uri(&self.head.uri);
        self.query = query
            .map_err(|error| Failure::invalid(error.body_text()))?
            .0;
        match (&self.head.method, self.page()) {
            (&Method::POST, "login") => return session::log_in(self, body).await,
            (&Method::GET, "signin") => return sign_in::begin(self).await,
            (&Method::GET, "callback") => return sign_in::callback(self).await,
            (&Method::POST, "logout") => return session::log_out(self),
            (&Method::GET | &Method::HEAD, "ca.pem") => return connect::ca(self),
            (&Method::GET | &Method::HEAD, _) => {}
            _ => {
                return Err(Failure::new(
                    StatusCode::METHOD_NOT_ALLOWED,
                    "the pages are read-only",
                ));
            }
        }
        let _permit = self.ui.render_permits.acquire().await;
        let mut page = match self.page() {
            "login" => session::login_page(self),
            "connect" => connect::page(self)?,
            // The dashboard passes a request on to these routes only if the viewer has to log in.
            "dashboard" | "search" => {
                let checked = self.viewer.check_operator(Permission::Pull);
                checked.map_err(weir_cache::Error::from)?;
                session::login_page(self)
            }
            "builds" => builds::list(self).await?,
            // This viewer may pull only from instances without refs, such as those that Bazel uses.
            "" if self.query.instance.is_none()
                && !self.viewer.is_guest()
                && self.instance().await.is_err() =>
            {
                return Ok(Redirect::to("builds").into_response());
            }
            "download" => return download::start(self, self.instance().await?).await,
            name => self.page_of_instance(name).await?,
        };
        // A viewer starts at one of these two pages.
        if matches!(self.page(), "" | "builds") {
            page.warning = (self.ui.parts.push_failure)();
        }
        let html = self.frame().html(page);
        let permit = self.memory().acquire(html.len() as u64).await?;
        let mut response = layout::response(html.into());
        response
            .extensions_mut()
            .insert(ResponsePermit::from(permit));
        Ok(response)
    }

    async fn page_of_instance(&self, name: &str) -> Result<Page, Failure> {
        let instance = &self.instance().await?;
        match name {
            "" => catalog::projects(self, instance).await,
            "project" | "find" => catalog::elements(self, instance).await,
            "element" => catalog::artifacts(self, instance).await,
            "artifact" => artifact::page(self, instance).await,
            "action" => action::page(self, instance).await,
            "files" => files::page(self, instance).await,
            "compare" => compare::page(self, instance).await,
            "rebuilds" => compare::rebuilds(self, instance).await,
            "build" => builds::page(self, instance).await,
            "space" => space::page(self, instance).await,
            "releases" => releases::list(self, instance).await,
            "release" => releases::page(self, instance).await,
            _ => Err(Failure::not_found("there is no such page")),
        }
    }

    fn browser(&self) -> &Arc<Browser> {
        &self.ui.parts.browser
    }

    /// Returns the name of the requested page, which is empty for the home page.
    fn page(&self) -> &str {
        self.head.uri.path().rsplit('/').next().unwrap_or_default()
    }

    /// Returns the instance named in the request, or else the first instance with refs that the
    /// viewer may see.
    async fn instance(&self) -> Result<Instance, Failure> {
        let name = match &self.query.instance {
            Some(name) => name.clone(),
            None => {
                let names = self.browser().instances(self.viewer).await?;
                names.into_iter().next().unwrap_or_default()
            }
        };
        Ok(self.browser().instance(self.viewer, &name)?)
    }

    /// Returns a link to the current page with the same parameters.
    fn here(&self) -> Link {
        Link::parse(self.page(), self.head.uri.query().unwrap_or_default())
    }

    fn frame(&self) -> Frame<'_> {
        Frame {
            viewer: self.viewer,
            page: Some(self.page()),
            instance: self.query.instance.as_deref(),
            has_session: session::token(self.head).is_some(),
        }
    }

    fn memory(&self) -> Share {
        let call = self
            .head
            .extensions
            .get::<Connection>()
            .and_then(|connection| connection.call.as_ref());
        self.ui.limits.responses.share(call)
    }
}
