//! The user configuration of BuildStream 2.

use std::fmt::Write;

use weir_auth::access::Permission;
use weir_cache::publish::index_setting;
use weir_core::types::printable::shell_word;

use super::{
    client::{Auth, CA, CERTIFICATE, Client, KEY, OtherServer, TOKEN, quoted, yaml_path},
    recc_wrapper,
};

/// Idle time in seconds after which a client pings Weir, to detect a node that has lost its
/// network.
const KEEPALIVE_SECONDS: u32 = 10;
/// Keepalive interval in seconds for servers other than Weir. Most of them close a connection that
/// pings as often as Weir allows.
const OTHER_KEEPALIVE_SECONDS: u32 = 60;

const PUSH: &str = "    push: true\n";

/// Comment above the second, pull-only entry of a server. BuildStream stops using an entry whose
/// push probe fails, even for pulls (docs/design/clients.md#degraded-clusters).
const PULL_ONLY: &str =
    "  # The same without push: pulls continue while the cache cannot accept pushes.\n";

/// Disabled `push` setting for source caches. BuildStream 2.0 to 2.8 crash with a TypeError when
/// the upload of a source is rejected.
const PUSH_SOURCES: &str =
    "    # This publishes sources, and BuildStream then fails the build when the cache is full:
    # push: true
";

/// By default, BuildStream adds the sources, the build tree and the build root to a failed build.
const NO_BUILD_TREES: &str =
    "  # Without this, a failed build publishes its sources to everyone who may pull.
  cache-buildtrees: never
";

/// BuildStream makes three calls in turn for each element of a build that pushes, even if the cache
/// has it already. Its default is to handle four elements at a time.
const SCHEDULER: &str = "scheduler:
  # Each element waits for several round trips to the cache, so check and push many at once.
  pushers: 16
";

/// Returns the settings of a project that compiles with recc, as a comment.
fn recc() -> String {
    let variable = format!(
        r#"env RECC_SERVER=unix:/tmp/casd.sock RECC_CACHE_ONLY=1 RECC_FALLBACK_TO_LOCAL=1 RECC_SKIP_CACHE=1 \
RECC_CACHE_UPLOAD_LOCAL_BUILD=1 RECC_CACHE_UPLOAD_FAILED_BUILD=0 RECC_DEPS_GLOBAL_PATHS=1 \
PATH="$(mkdir -p /tmp/weir-recc && cd /tmp/weir-recc && cat > recc << 'END' && chmod 755 recc && pwd
{}END
):$PATH""#,
        recc_wrapper::SCRIPT
    );
    let variable = String::from_iter(variable.lines().flat_map(|line| ["#       ", line, "\n"]));
    format!(
        r#"# For recc, add this to project.conf, and write commands as: "%{{with-recc}} make CC='recc gcc'"
#   sandbox:
#     remote-apis-socket: {{path: /tmp/casd.sock, action-cache-enable-update: true}}
#   variables:
#     with-recc: |-
{variable}"#
    )
}

/// One entry of a `servers` list.
struct Server<'a> {
    url: &'a str,
    /// `index` or `storage` if the server has only one of these roles.
    kind: Option<&'static str>,
    auth: String,
    keepalive_seconds: u32,
}

/// Returns the sections `artifacts` and `source-caches`, and `cache` and `scheduler` where they are
/// needed.
pub(super) fn config(client: &Client) -> String {
    let servers = servers(client);
    let entry = |server: &Server<'_>, push: &str| {
        let mut entry = format!("  - url: {}\n", server.url);
        if let Some(kind) = server.kind {
            let _ = writeln!(entry, "    type: {kind}");
        }
        entry + &instance(client) + push + &server.auth + &connection(server.keepalive_seconds)
    };
    let entries = |push| -> String { servers.iter().map(|server| entry(server, push)).collect() };
    // Where anyone may push too, only the network protects the cache, so it has no public.
    let is_public = matches!(client.anonymous, Some(Permission::Pull | Permission::Store));
    let pushes_sources = client.executor.is_some() && !is_public;
    let (artifacts, sources) = if client.pushes() {
        // BuildStream probes only the server that stores the refs.
        (
            entries(PUSH) + PULL_ONLY + &entry(&servers[0], ""),
            entries(if pushes_sources { PUSH } else { PUSH_SOURCES }),
        )
    } else {
        (entries(""), entries(""))
    };
    let mut out = String::new();
    if let [index, storage] = &servers[..] {
        out = format!(
            "# {} stores the refs, and {} stores the blobs.\n\
             # Run this once on the cluster that stores the refs:\n\
             #   weir settings set refs.index_only+={}\n",
            index.url,
            storage.url,
            shell_word(index_setting(&client.instance))
        );
    }
    let mut cache = String::from(if client.pushes() && is_public {
        NO_BUILD_TREES
    } else {
        ""
    });
    if client.executor.is_some() {
        cache += "  # This uploads all sources. Whoever may pull can read them by their digests.\n";
        cache += &format!("  storage-service:\n{}", service(client));
    }
    if !cache.is_empty() {
        out += &format!("cache:\n{cache}");
    }
    if client.pushes() {
        out += SCHEDULER;
    }
    out + &format!("artifacts:\n  servers:\n{artifacts}source-caches:\n  servers:\n{sources}")
}

/// Returns the section `remote-execution`, which is commented out unless there is an executor.
/// BuildStream uploads every output with it, so it is not for clients that only pull.
pub(super) fn remote_execution(client: &Client) -> String {
    if let Some(executor) = &client.executor {
        let service = format!("    url: {executor}\n") + &instance(client);
        return format!(
            "remote-execution:\n  execution-service:\n{service}  action-cache-service:\n{service}\
             # Start the executor with this command. Whoever reaches its address can run commands and push.\n\
             # $ {}\n{}",
            casd_command(client, executor),
            recc()
        );
    }
    if client.other.is_some() || !client.pushes() {
        return String::new();
    }
    let service = service(client);
    let section = format!(
        "remote-execution:\n  storage-service:\n{service}  action-cache-service:\n{service}{PUSH}"
    );
    let mut out = String::from(
        "# The action cache, for recc and others in elements with a `remote-apis-socket`, from\n\
         # BuildStream 2.6 on. With it, builds fail while this server is down or full (see the setting\n\
         # build_reserve), and for callers who may only pull.\n",
    );
    let is_setting = |line: &&str| !line.trim_start().starts_with('#');
    for line in section.lines().filter(is_setting) {
        let _ = writeln!(out, "# {line}");
    }
    out
}

/// Returns the command for a buildbox-casd that executes actions, and stores everything in Weir.
/// By default it would run four at once, however many builders BuildStream has.
fn casd_command(client: &Client, executor: &str) -> String {
    let bind = shell_word(executor.trim_start_matches("http://"));
    let url = shell_word(&client.url);
    let mut command = format!(
        "buildbox-casd --bind {bind} --buildbox-run \"$(command -v buildbox-run)\" \
         --jobs \"$((4 * $(nproc)))\" --runner-arg=--nested-ac-enable-update --cas-remote {url} \
         --ac-remote {url} --keepalive-time {KEEPALIVE_SECONDS} --retry-limit 5 --retry-delay 1000"
    );
    if !client.instance.is_empty() {
        let _ = write!(
            command,
            " --instance={0} --proxy-instance={0}",
            shell_word(&client.instance)
        );
    }
    for (flag, file) in credential_files(client) {
        let _ = write!(command, " --{flag} {}", client.shell_file(file));
    }
    if client.auth == Auth::Token {
        command += " --token-reload-interval 1m";
    }
    command + " ~/.cache/executor"
}

/// Returns the keys with which a service of BuildStream reaches Weir.
fn service(client: &Client) -> String {
    format!("    url: {}\n", client.url)
        + &instance(client)
        + &auth(client)
        + &connection(KEEPALIVE_SECONDS)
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

/// Returns the client's files, each with its name as a key of BuildStream and a flag of casd.
fn credential_files(client: &Client) -> Vec<(&'static str, &'static str)> {
    let mut files = Vec::from_iter(client.private_ca.then_some(("server-cert", CA)));
    match client.auth {
        Auth::None => {}
        Auth::Token => files.push(("access-token", TOKEN)),
        Auth::Certificate => files.extend([("client-cert", CERTIFICATE), ("client-key", KEY)]),
    }
    files
}

fn auth(client: &Client) -> String {
    let line = |(key, file)| format!("      {key}: {}\n", yaml_path(&client.file(file)));
    let mut keys: String = credential_files(client).into_iter().map(line).collect();
    if client.auth == Auth::Token {
        // BuildStream otherwise reads the file once, and CI tokens expire within minutes.
        keys += "      access-token-reload-interval: 1  # minute\n";
    }
    if keys.is_empty() {
        keys
    } else {
        format!("    auth:\n{keys}")
    }
}
