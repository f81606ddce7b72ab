//! `weir upstream`: adds, lists and removes the caches that the cluster queries on a miss.

use anyhow::Context;
use clap::{Args, Subcommand};
use serde_json::json;
use weir_admin::guard::Consent;
use weir_core::types::units::display::bytes_text;
use weir_monitor::status::table;
use weir_proto::{
    cluster as proto,
    cluster::{ListUpstreamsRequest, RemoveUpstreamRequest, UpstreamRow},
};

use crate::cli::{
    NodeArgs, Output,
    shared::{admin_client, confirmation::Confirmation, removal::Immediate, upstream_args::Add},
};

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
pub(crate) struct Upstream {
    #[command(subcommand)]
    command: Option<UpstreamCommand>,
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    output: Output,
}

#[derive(Subcommand)]
enum UpstreamCommand {
    Add(Box<AddCommand>),
    /// List the upstreams, and check that the node can use them
    ///
    /// The counts are those of the responding node, since it started.
    List,
    /// Remove an upstream; what was copied from it stays
    Remove {
        /// Name of the upstream
        name: String,
        #[command(flatten)]
        removal: Immediate,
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
struct AddCommand {
    #[command(flatten)]
    add: Add,
    #[command(flatten)]
    confirmation: Confirmation,
}

impl Upstream {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        let Self {
            command,
            node,
            output,
        } = self;
        let connect = node.admin();
        let changed = match command.unwrap_or(UpstreamCommand::List) {
            UpstreamCommand::Add(command) => {
                let AddCommand { add, confirmation } = *command;

                let request = add.request()?;
                let mut admin = connect.await?;
                let change = async |consent: Consent| {
                    Ok(admin.add_upstream(consent.request(request.clone())).await?)
                };
                confirmation.run(&node, change).await?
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

async fn find(mut admin: admin_client::Client, name: &str) -> anyhow::Result<proto::Upstream> {
    let response = admin
        .list_upstreams(ListUpstreamsRequest::default())
        .await?;
    let rows = response.into_inner().rows;
    let mut upstreams = rows.into_iter().filter_map(|row| row.upstream);
    let found = upstreams.find(|upstream| upstream.name == name);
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
    let mut cells = Vec::new();
    let mut errors = String::new();
    for row in rows {
        let upstream = row.upstream.clone().unwrap_or_default();
        if let Some(error) = &row.error {
            errors += &format!("\n{}: {error}", upstream.name);
        }
        let instance = Some(upstream.instance).filter(|name| !name.is_empty());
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
