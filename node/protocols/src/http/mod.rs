//! The HTTP cache API of the client port, for Bazel, scripts and other clients without gRPC.
//!
//! ```text
//! GET, HEAD, PUT /[INSTANCE/]cas/HASH   a blob by its SHA-256           blobs ──► service::blobs
//! GET, HEAD, PUT /[INSTANCE/]ac/HASH    the result of an action         results ► service::action_results
//! GET, PUT, …    /kv/SPACE/KEY          the value of a key              values ──► service::values
//! GET, PUT, …    /kv/SPACE/v8/…         the API of Turborepo            turborepo ► values
//! GET, HEAD      /status, /             node statistics, and help       pages
//! ```
//!
//! This API serves the same blobs and results as gRPC, with the same permissions, instance names
//! and limits. In addition to the guarantees of the services:
//!
//! - a blob or result is sent with a `Content-Length`, never in chunked encoding, unless the client
//!   accepts it compressed;
//! - 404 means that a blob is certainly absent, and 503 that its presence cannot be determined
//!   right now (for values see `values`);
//! - the response to an upload is sent once it is durable, and is 200 even if the data was already
//!   present;
//! - the text of an error says what to do.
//!
//! Only `error_status` converts errors to HTTP statuses.

mod blobs;
mod coding;
pub mod error_status;
mod nix;
mod pages;
mod range;
mod results;
mod target;
mod turborepo;
mod upload_body;
mod values;
mod webdav;

use std::sync::{Arc, atomic::AtomicU64};

use axum::body::Body;
use http::{
    HeaderMap, HeaderValue, Method, Request, Response, StatusCode,
    header::{CONTENT_LENGTH, CONTENT_TYPE, EXPECT, USER_AGENT},
    request::Parts,
};

pub use self::{
    pages::{Figures, Usage, UsageSource},
    results::JsonMapping,
};
use weir_cache::{
    action_results::{ActionResults, tool_name},
    blobs::Blobs,
    values::Values,
};
use weir_listener::listen::{
    admission::Limits,
    caller::{Caller, Connection},
};

use self::{
    error_status::Rejection,
    target::{EntryKind, Target},
    upload_body::UploadBody,
    values::Entry,
};

/// The services behind the HTTP cache API.
pub struct HttpCache {
    pub blobs: Arc<Blobs>,
    pub results: ActionResults,
    pub values: Values,
    pub limits: Arc<Limits>,
    pub json: JsonMapping,
    pub usage: UsageSource,
    /// Number of uploads that were acknowledged but not stored.
    pub unkept: Arc<AtomicU64>,
    /// `true` if blobs are compressed for clients that accept it.
    pub compresses: bool,
    /// `true` if the port also serves the web pages.
    pub has_pages: bool,
}

impl HttpCache {
    /// Handles a request.
    pub async fn handle(&self, request: Request<Body>) -> Response<Body> {
        let (mut head, body) = request.into_parts();
        let call = match self.limits.admit(&head.headers, &mut head.extensions) {
            Ok(call) => call,
            Err(error) => return Rejection::from(error).into_response(),
        };
        call.begin().await;
        let mut body = UploadBody::new(&head, body, &call);
        let target = target::parse(head.uri.path());
        let error_response = match &target {
            Ok(Target::Value(_, path)) if turborepo::is_api(path.key()) => {
                turborepo::error_response
            }
            _ => Rejection::into_response,
        };
        let outcome = match target {
            Ok(target) => self.serve(target, &head, &mut body).await,
            Err(rejection) => Err(rejection),
        };
        let discard = body.finish(outcome.is_ok());
        let mut response = outcome.unwrap_or_else(error_response);
        response.extensions_mut().insert(discard);
        let response = response.map(|body| match head.method {
            Method::HEAD => tonic::body::Body::empty(),
            _ => tonic::body::Body::new(body),
        });
        call.respond(response).await.map(Body::new)
    }

    /// Rejects an upload for which the cluster has no space, if the client sent `Expect:
    /// 100-continue` and is still waiting to send the body.
    async fn check_expectation(
        &self,
        caller: &Caller,
        headers: &HeaderMap,
        size: u64,
    ) -> Result<(), Rejection> {
        if headers.contains_key(EXPECT) {
            self.blobs.check_space(caller, size).await?;
        }
        Ok(())
    }

    async fn serve(
        &self,
        target: Target<'_>,
        head: &Parts,
        body: &mut UploadBody,
    ) -> Result<Response<Body>, Rejection> {
        let connection = head
            .extensions
            .get::<Connection>()
            .ok_or_else(no_listener)?;
        let method = &head.method;
        let (kind, instance, hash) = match target {
            Target::Welcome if is_read(method) => {
                return Ok(pages::welcome(head, connection, self.has_pages));
            }
            Target::Status if is_read(method) => return Ok(pages::status((self.usage)())),
            Target::Welcome | Target::Status => return Err(Rejection::method("GET, HEAD")),
            Target::Value(instance, path) if turborepo::is_api(path.key()) => {
                let caller = turborepo::caller(connection, instance, &head.headers)?;
                return self.respond_turborepo(&caller, &path, head, body).await;
            }
            Target::Value(instance, path) if is_read(method) && nix::is_nix_file(path.key()) => {
                let caller = connection.caller(instance)?;
                return Box::pin(self.read_nix_file(&caller, &path, head, body)).await;
            }
            Target::Value(instance, path) => {
                let caller = connection.caller(instance)?;
                let entry = Entry::at(&path);
                return self.respond_value(&caller, entry, head, body).await;
            }
            Target::Cache(kind, instance, hash) => (kind, instance, hash),
        };
        let caller: Caller = connection.caller(instance)?;
        match (kind, method.as_str()) {
            (EntryKind::Blobs, "GET") => self.get_blob(&caller, hash, &head.headers).await,
            (EntryKind::Blobs, "HEAD") => self.head_blob(&caller, hash).await,
            (EntryKind::Blobs, "PUT") => self.put_blob(&caller, hash, &head.headers, body).await,
            (EntryKind::Results, "GET" | "HEAD") => {
                self.get_result(&caller, hash, &head.headers).await
            }
            (EntryKind::Results, "PUT") => {
                self.put_result(&caller, hash, &head.headers, body).await
            }
            _ => Err(Rejection::method("GET, HEAD, PUT")),
        }
    }
}

/// Returns `true` for the path of a blob, an action result or a key-value entry.
#[must_use]
pub fn is_cache_path(path: &str) -> bool {
    matches!(
        target::parse(path),
        Ok(Target::Cache(..) | Target::Value(..))
    )
}

fn is_read(method: &Method) -> bool {
    matches!(*method, Method::GET | Method::HEAD)
}

/// Returns the name of the client's tool, taken from `User-Agent`.
fn client_tool(headers: &HeaderMap) -> String {
    let agent = headers.get(USER_AGENT);
    tool_name(
        agent
            .and_then(|agent| agent.to_str().ok())
            .unwrap_or_default(),
    )
}

fn no_listener() -> Rejection {
    let text = "the request did not come through a listener of this node";
    Rejection::new(StatusCode::INTERNAL_SERVER_ERROR, text)
}

/// Builds a response whose whole body is in memory.
fn whole(
    status: StatusCode,
    content_type: &'static str,
    content: impl Into<bytes::Bytes>,
) -> Response<Body> {
    let content = content.into();
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_LENGTH, content.len().into());
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response.map(|_| content.into())
}
