//! The user configuration of BuildStream 2.

use std::fmt::Write;

use weir_auth::access::Permission;
use weir_service::publish::index_setting;

use super::client::{Auth, CA, CERTIFICATE, Client, KEY, OtherServer, TOKEN, quoted, yaml_path};

/// Idle time in seconds after which a client pings Weir, to detect a node that has lost its
/// network.
const KEEPALIVE_SECONDS: u32 = 10;
/// Keepalive interval in seconds for servers other than Weir. Most of them close a connection that
/// pings as often as Weir allows.
const OTHER_KEEPALIVE_SECONDS: u32 = 60;

const PUSH: &str = "    push: true\n";

/// Comment above the second, pull-only entry of a server. BuildStream stops using an entry whose
/// push probe fails, even for pulls (docs/adr/0017).
const PULL_ONLY: &str =
    "  # The same without push: pulls continue while the cache cannot accept pushes.\n";

/// Disabled `push` setting for source caches. BuildStream 2.0 to 2.8 crash with a TypeError when
/// the upload of a source is rejected.
const PUSH_SOURCES: &str =
    "    # This publishes sources, and BuildStream then fails the build when the cache is full:
    # push: true
";

/// By default, BuildStream adds the sources, the build tree and the build root to a failed build.
const NO_BUILD_TREES: &str = "cache:
  # Without this, a failed build publishes its sources to everyone who may pull.
  cache-buildtrees: never
";

/// One entry of a `servers` list.
struct Server<'a> {
    url: &'a str,
    /// `index` or `storage` if the server has only one of these roles.
    kind: Option<&'static str>,
    auth: String,
    keepalive_seconds: u32,
}

/// Returns the sections `artifacts` and `source-caches`, and `cache` for pushes to a public
/// instance.
pub(super) fn config(client: &Client) -> String {
    let servers = servers(client);
    let entry = |server: &Server<'_>, push: &str| {
        let mut entry = format!("  - url: {}\n", server.url);
        if let Some(kind) = server.kind {
            let _ = writeln!(entry, "    type: {kind}");
        }
        entry + &instance(client) + push + &server.auth + &connection(server.keepalive_seconds)
    };
    let entries = |push| -> String { servers.iter().map(|it| entry(it, push)).collect() };
    let (artifacts, sources) = match client.pushes() {
        // BuildStream probes only the server that stores the refs.
        true => (
            entries(PUSH) + PULL_ONLY + &entry(&servers[0], ""),
            entries(PUSH_SOURCES),
        ),
        false => (entries(""), entries("")),
    };
    let mut out = String::new();
    if let [index, storage] = &servers[..] {
        out = format!(
            "# {} stores the refs, and {} stores the blobs.\n\
             # Run this once on the cluster that stores the refs:\n\
             #   weir settings set refs.index_only='{}'\n",
            index.url,
            storage.url,
            index_setting(&client.instance)
        );
    }
    // Where anyone may push too, only the network protects the cache, so it has no public.
    if client.pushes() && client.anonymous.is_some_and(|it| it < Permission::Push) {
        out += NO_BUILD_TREES;
    }
    out + &format!("artifacts:\n  servers:\n{artifacts}source-caches:\n  servers:\n{sources}")
}

/// Returns the section `remote-execution`, commented out, or an empty string if blobs and refs are
/// on different servers.
pub(super) fn sandboxes(client: &Client) -> String {
    if client.other.is_some() {
        return String::new();
    }
    let url = &client.url;
    let service = format!("    url: {url}\n")
        + &instance(client)
        + &auth(client)
        + &connection(KEEPALIVE_SECONDS);
    let push = if client.pushes() { PUSH } else { "" };
    let section = format!(
        "remote-execution:\n  storage-service:\n{service}  action-cache-service:\n{service}{push}"
    );
    let mut out = String::from(
        "# The action cache, for recc and others in elements with a `remote-apis-socket`, from\n\
         # BuildStream 2.6 on. Then nothing is built while this server is down.\n",
    );
    let is_setting = |line: &&str| !line.trim_start().starts_with('#');
    for line in section.lines().filter(is_setting) {
        let _ = writeln!(out, "# {line}");
    }
    out
}

/// Returns the servers to configure, beginning with the one that stores the refs.
fn servers(client: &Client) -> Vec<Server<'_>> {
    let own = |kind| Server {
        url: &client.url,
        kind,
        auth: auth(client),
        keepalive_seconds: KEEPALIVE_SECONDS,
    };
    let other = |url, kind| Server {
        url,
        kind: Some(kind),
        auth: String::new(),
        keepalive_seconds: OTHER_KEEPALIVE_SECONDS,
    };
    match &client.other {
        None => vec![own(None)],
        Some(OtherServer::Index(url)) => vec![other(url.as_str(), "index"), own(Some("storage"))],
        Some(OtherServer::Storage(url)) => vec![own(Some("index")), other(url.as_str(), "storage")],
    }
}

/// Returns the keepalive and retry settings. BuildStream does not retry by default, so the first
/// network error would abort a pull.
fn connection(keepalive_seconds: u32) -> String {
    format!(
        "    # From BuildStream 2.5 on.
    connection-config:
      keepalive-time: {keepalive_seconds}
      retry-limit: 5
      retry-delay: 1000
"
    )
}

fn instance(client: &Client) -> String {
    match client.instance.as_str() {
        "" => String::new(),
        name => format!("    instance-name: {}\n", quoted(name)),
    }
}

fn auth(client: &Client) -> String {
    let line = |key, file| format!("      {key}: {}\n", yaml_path(&client.file(file)));
    let mut keys = String::new();
    if client.private_ca {
        keys += &line("server-cert", CA);
    }
    match client.auth {
        Auth::None => {}
        Auth::Token => {
            keys += &line("access-token", TOKEN);
            // BuildStream otherwise reads the file once, and CI tokens expire within minutes.
            keys += "      access-token-reload-interval: 1  # minute\n";
        }
        Auth::Certificate => {
            keys += &line("client-cert", CERTIFICATE);
            keys += &line("client-key", KEY);
        }
    }
    match keys.is_empty() {
        true => keys,
        false => format!("    auth:\n{keys}"),
    }
}
