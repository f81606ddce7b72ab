//! `weir upstream`: adds, lists and removes the caches that the cluster queries on a miss.

use std::path::PathBuf;

use anyhow::Context;
use clap::{Args, Subcommand};
use serde_json::json;
use weir_admin::status::table;
use weir_core::types::units::{display::bytes_text, parse_duration_ms, parse_rate, parse_seconds};
use weir_proto::cluster::{
    self as proto, AddUpstreamRequest, ListUpstreamsRequest, RemoveUpstreamRequest, UpstreamRow,
};
use weir_upstream::Address;

use super::{NodeArgs, Output, admin_client, ca_option::read_ca};

/// Add, list or remove upstreams: other caches that are asked on a miss
///
/// An artifact or action result that an upstream has is served at once, and copied in
/// the background. After that, the upstream may evict it or be down.
///
/// Examples:
///   weir upstream add sdk https://cache.example:11001
///   weir upstream list
///   weir upstream remove sdk
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(super) struct Upstream {
    #[command(subcommand)]
    command: Option<UpstreamCommand>,
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    output: Output,
}

#[derive(Subcommand)]
enum UpstreamCommand {
    Add(Box<Add>),
    /// List the upstreams, and check that the node can use them
    ///
    /// The counts are those of the responding node, since it started.
    #[command(alias = "ls")]
    List,
    /// Remove an upstream; what was copied from it stays
    #[command(alias = "rm")]
    Remove {
        /// Name of the upstream
        name: String,
        #[command(flatten)]
        removal: super::removal::Immediate,
    },
}

/// Add an upstream
///
/// The receiving node first checks that the upstream responds and accepts the
/// credentials, and lists the services that it has found. Each node reads the token and
/// the client certificate from its own disk, and again when they change. Clients'
/// credentials are never forwarded.
///
/// Examples:
///   weir upstream add sdk https://cache.example:11001 --rate 50MiB
///   weir upstream add hq https://hq.example:8980 --upstream-token-file /etc/weir/hq.token
///   weir upstream add old grpc://index.example:8981 --storage-url grpc://cas.example:8980
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(super) struct Add {
    /// A name for it; if several upstreams have a ref, the first name in order wins
    name: String,
    /// Its address: https:// or grpcs://, or without TLS http:// or grpc://
    url: String,
    /// Ask it only for this instance and those below it; for all by default
    #[arg(long, value_name = "PREFIX")]
    instance: Option<String>,
    /// The name that replaces that prefix in requests to the upstream
    #[arg(long, value_name = "NAME")]
    upstream_instance: Option<String>,
    /// Address of its blobs, if another server has them; it is asked for action results too
    #[arg(long, value_name = "URL")]
    storage_url: Option<String>,
    /// Its CA or its self-signed certificate, instead of the system's CAs; read now, on this machine
    #[arg(long, value_name = "FILE")]
    upstream_ca: Option<PathBuf>,
    /// Absolute path of a file on each node: a bearer token, `Basic USER:PASSWORD`, or `HEADER: VALUE`
    #[arg(long, value_name = "PATH")]
    upstream_token_file: Option<String>,
    /// Absolute path of a client certificate, on each node
    #[arg(long, value_name = "PATH")]
    upstream_cert: Option<String>,
    /// Absolute path of its private key, if that has a file of its own
    #[arg(long, value_name = "PATH", requires = "upstream_cert")]
    upstream_key: Option<String>,
    /// Also copy the build trees, build roots and sources of artifacts
    #[arg(long)]
    build_trees: bool,
    /// Age at which a copied ref or action result is compared with the upstream's again
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_seconds)]
    refresh: u32,
    /// Remove copies that the upstream no longer has, also if it evicted them; pinned and archived ones stay
    #[arg(long)]
    drop_absent: bool,
    /// Time after which a lookup counts as a miss
    #[arg(long, value_name = "DURATION", default_value = "3s", value_parser = parse_duration_ms)]
    lookup_timeout: u64,
    /// Maximum bytes per second that each node reads from it, e.g. 100MiB; no limit by default
    #[arg(long, value_name = "SIZE", value_parser = parse_rate)]
    rate: Option<u64>,
    /// Replace the upstream of this name; omitted options return to their defaults
    #[arg(long)]
    replace: bool,
    /// Add it without checking that it responds
    #[arg(long)]
    no_check: bool,
}

impl Upstream {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let Self {
            command,
            node,
            output,
        } = self;
        let connect = node.admin();
        let changed = match command.unwrap_or(UpstreamCommand::List) {
            UpstreamCommand::Add(add) => {
                let dropping = add.drop_absent.then(|| add.name.clone());
                let (request, mut admin) = (add.request()?, connect.await?);
                let added = admin.add_upstream(request).await?;
                if let Some(name) = dropping {
                    anyhow::ensure!(
                        find(admin, &name).await?.drop_absent,
                        "the upstream {name} is set without --drop-absent, which this node does not \
                             support; upgrade the cluster, run `weir finalize`, and repeat with --replace"
                    );
                }
                added
            }
            UpstreamCommand::Remove { name, removal } if removal.dry_run => {
                let url = find(connect.await?, &name).await?.url;
                output.confirm(&format!(
                    "the upstream {name} ({url}) would be removed; nothing was changed"
                ));
                return Ok(());
            }
            UpstreamCommand::Remove { name, .. } => {
                let request = RemoveUpstreamRequest { name };
                connect.await?.remove_upstream(request).await?
            }
            UpstreamCommand::List => return list(connect.await?, output).await,
        };
        output.confirm(&changed.into_inner().message);
        Ok(())
    }
}

impl Add {
    pub(super) fn request(self) -> anyhow::Result<AddUpstreamRequest> {
        let instance = |name: String| name.trim().trim_matches('/').to_owned();
        let storage_url = self.storage_url.as_deref().map(checked_url).transpose();
        let upstream = proto::Upstream {
            name: self.name,
            url: checked_url(&self.url)?,
            storage_url: storage_url.context("--storage-url")?,
            instance: self.instance.map(instance).unwrap_or_default(),
            upstream_instance: self.upstream_instance.map(instance),
            ca: self.upstream_ca.as_deref().map(read_ca).transpose()?,
            token_file: self.upstream_token_file,
            cert_file: self.upstream_cert,
            key_file: self.upstream_key,
            build_trees: self.build_trees,
            refresh_seconds: self.refresh,
            timeout_ms: self.lookup_timeout.try_into().unwrap_or(u32::MAX),
            bytes_per_second: self.rate.unwrap_or(0),
            drop_absent: self.drop_absent,
        };
        Ok(AddUpstreamRequest {
            upstream: Some(upstream),
            replace: self.replace,
            skip_check: self.no_check,
        })
    }
}

/// Validates and normalizes a URL. The node validates it too, but a password in it must not leave
/// this machine.
fn checked_url(url: &str) -> anyhow::Result<String> {
    url.parse::<Address>()?;
    Ok(url.trim().trim_end_matches('/').into())
}

async fn find(mut admin: admin_client::Client, name: &str) -> anyhow::Result<proto::Upstream> {
    let response = admin
        .list_upstreams(ListUpstreamsRequest::default())
        .await?;
    let rows = response.into_inner().rows;
    let mut upstreams = rows.into_iter().filter_map(|row| row.upstream);
    let found = upstreams.find(|it| it.name == name);
    found.with_context(|| format!("there is no upstream named {name}"))
}

async fn list(mut admin: admin_client::Client, output: Output) -> anyhow::Result<()> {
    let response = admin
        .list_upstreams(ListUpstreamsRequest { check: true })
        .await?;
    let rows = response.into_inner().rows;
    let documents: Vec<_> = rows.iter().map(document).collect();
    output.report(text(&rows).trim_end(), &documents);
    Ok(())
}

fn text(rows: &[UpstreamRow]) -> String {
    if rows.is_empty() {
        return "the cluster has no upstreams; see `weir upstream add --help`".into();
    }
    let (mut cells, mut errors) = (Vec::new(), String::new());
    for row in rows {
        let upstream = row.upstream.clone().unwrap_or_default();
        if let Some(error) = &row.error {
            errors += &format!("\n{}: {error}", upstream.name);
        }
        let instance = Some(upstream.instance).filter(|it| !it.is_empty());
        cells.push([
            upstream.name,
            upstream.url,
            instance.unwrap_or_else(|| "(all)".into()),
            if row.error.is_some() { "failing" } else { "up" }.into(),
            row.hits.to_string(),
            row.misses.to_string(),
            row.failures.to_string(),
            bytes_text(row.bytes),
        ]);
    }
    let head = [
        "NAME", "URL", "INSTANCE", "STATE", "HITS", "MISSES", "FAILURES", "READ",
    ];
    table(head.map(str::to_owned), cells) + &errors
}

fn document(row: &UpstreamRow) -> serde_json::Value {
    let upstream = row.upstream.clone().unwrap_or_default();
    json!({
        "name": upstream.name,
        "url": upstream.url,
        "storage_url": upstream.storage_url,
        "instance": upstream.instance,
        "upstream_instance": upstream.upstream_instance,
        "ca": upstream.ca,
        "token_file": upstream.token_file,
        "cert_file": upstream.cert_file,
        "key_file": upstream.key_file,
        "build_trees": upstream.build_trees,
        "refresh_seconds": upstream.refresh_seconds,
        "drop_absent": upstream.drop_absent,
        "timeout_ms": upstream.timeout_ms,
        "bytes_per_second": upstream.bytes_per_second,
        "error": row.error,
        "hits": row.hits,
        "misses": row.misses,
        "failures": row.failures,
        "blob_requests": row.blob_requests,
        "bytes": row.bytes,
    })
}
