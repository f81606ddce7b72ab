//! The pages `/` and `/status`: usage instructions for people, and node statistics for load
//! balancers.

use std::sync::Arc;

use axum::{
    body::Body,
    response::{IntoResponse, Redirect},
};
use http::{
    Response, StatusCode,
    header::{ACCEPT, HOST, UPGRADE_INSECURE_REQUESTS},
    request::Parts,
    uri::Authority,
};
use serde::Serialize;
use tokio::runtime::Handle;
use weir_core::clock::unix_now;
use weir_listener::listen::caller::Connection;

use super::whole;

/// Blobs, bytes and capacity of a node's store.
#[derive(Clone, Copy, Default, Debug)]
pub struct Usage {
    pub blobs: u64,
    pub bytes: u64,
    pub uncompressed_bytes: u64,
    /// Number of bytes that the store may use.
    pub capacity_bytes: u64,
}

/// Function that returns the current usage of the node's store.
pub type UsageSource = Arc<dyn Fn() -> Usage + Send + Sync>;

/// Statistics of a node, with the same field names as bazel-remote uses.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Figures {
    curr_size: u64,
    uncompressed_size: u64,
    reserved_size: u64,
    max_size: u64,
    num_files: u64,
    server_time: u64,
    git_commit: &'static str,
    git_tags: &'static str,
    num_goroutines: usize,
}

impl From<Usage> for Figures {
    fn from(usage: Usage) -> Self {
        Self {
            curr_size: usage.bytes,
            uncompressed_size: usage.uncompressed_bytes,
            reserved_size: 0,
            max_size: usage.capacity_bytes,
            num_files: usage.blobs,
            server_time: unix_now(),
            git_commit: "",
            git_tags: env!("CARGO_PKG_VERSION"),
            num_goroutines: Handle::current().metrics().num_alive_tasks(),
        }
    }
}

/// Serves `/status`, which needs no credentials and reveals no secrets. Some clients request it
/// before they use a cache.
pub(super) fn status(usage: Usage) -> Response<Body> {
    let json = serde_json::to_vec(&Figures::from(usage)).unwrap_or_default();
    whole(StatusCode::OK, "application/json", json)
}

/// Serves `/`: a short description and client configurations that use the host name of the request.
/// Browsers are redirected to the web pages.
pub(super) fn welcome(head: &Parts, connection: &Connection, has_pages: bool) -> Response<Body> {
    let accepted = head.headers.get(ACCEPT);
    // Browsers list `text/html` first. Some HTTP libraries do too, but they never send
    // `Upgrade-Insecure-Requests`.
    let is_browser = accepted.is_some_and(|value| value.as_bytes().starts_with(b"text/html"))
        && head.headers.contains_key(UPGRADE_INSECURE_REQUESTS);
    if has_pages && is_browser {
        return Redirect::temporary("ui/").into_response();
    }
    let host = head.headers.get(HOST).and_then(|host| host.to_str().ok());
    let host = host.and_then(|host| host.parse::<Authority>().ok());
    let host = host.as_ref().or_else(|| head.uri.authority());
    // Strip the credentials that some clients leave in the host.
    let host = host.map_or("HOST", |host| {
        let host = host.as_str();
        host.rsplit_once('@').map_or(host, |(_, host)| host)
    });
    let is_tls = connection.is_https();
    let (http, grpc) = if is_tls {
        ("https", "grpcs")
    } else {
        ("http", "grpc")
    };
    let ccache_off = if is_tls {
        "# This address uses TLS, and ccache does not. The next line fails every compilation,
  # unless ccache (4.13 or newer) has the helper ccache-storage-https.
  # "
    } else {
        ""
    };
    let version = env!("CARGO_PKG_VERSION");
    let mut text = format!(
        "This is Weir {version}, a build cache. Configure your build tool as follows.

BuildStream, in ~/.config/buildstream.conf:

  artifacts:
    servers:
    - url: {http}://{host}
      push: true
    - url: {http}://{host}  # for pulls while the cache cannot accept pushes

Bazel, in .bazelrc:

  build --remote_cache={grpc}://{host}

or, if a proxy does not support gRPC:

  build --remote_cache={http}://{host}

ccache, in ~/.config/ccache/ccache.conf:

  {ccache_off}remote_storage = {http}://{host}/kv/ccache

sccache and Gradle: {http}://{host}/kv/sccache, {http}://{host}/kv/gradle/

Statistics of this node: {http}://{host}/status
"
    );
    if has_pages {
        text += &format!("Artifacts and builds, in a browser: {http}://{host}/ui/\n");
    }
    whole(StatusCode::OK, "text/plain; charset=utf-8", text)
}
