//! `weir blob`: purges blobs, and lists and lifts purges.

mod argument;
mod purge;

use std::process::ExitCode;

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use weir_core::types::units::display::time_text;
use weir_proto::cluster::{
    LiftPurgesRequest, ListPurgesRequest, ListPurgesResponse, list_purges_response::Node,
};

use super::{NodeArgs, Output, admin_client, block_on, say, terminal::note};

/// Erase blobs from every disk, such as a file with a leaked secret
#[derive(Args)]
pub(super) struct Blob {
    #[command(flatten)]
    node: NodeArgs,
    #[command(subcommand)]
    command: BlobCommand,
}

#[derive(Subcommand)]
enum BlobCommand {
    Purge(purge::Purge),
    /// List active purges, and the nodes or the bucket that have not erased their blobs yet
    Purges {
        /// Print one JSON document per purge
        #[arg(long)]
        json: bool,
    },
    /// Lift purges, so that clients can upload the blobs again. Nothing is restored
    Unpurge {
        /// A digest, a file to hash, or - for standard input
        #[arg(value_name = "DIGEST|FILE", required = true)]
        blobs: Vec<String>,
        #[command(flatten)]
        output: Output,
    },
}

impl Blob {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        match self.command {
            BlobCommand::Purge(purge) => block_on(purge.run(&self.node))?,
            BlobCommand::Purges { json } => block_on(list(&self.node, json))?,
            BlobCommand::Unpurge { blobs, output } => block_on(lift(&self.node, &blobs, output))?,
        }
    }
}

async fn list(node: &NodeArgs, json: bool) -> anyhow::Result<ExitCode> {
    let list = fetch_list(&mut admin_client::connect(node).await?).await?;
    for purge in &list.purges {
        let at = time_text(purge.at);
        if json {
            let nodes = list
                .nodes
                .iter()
                .map(|node| node_document(node, purge.number));
            let nodes: Vec<_> = nodes.collect();
            let archive = archive_document(&list, purge.number);
            say(
                json!({ "hashes": purge.hashes, "purged_at": at, "nodes": nodes, "archive": archive }),
            );
            continue;
        }
        say(format!("{at}  {}", purge.hashes.join(" ")));
        let mut pending = list
            .nodes
            .iter()
            .filter(|node| node.erased < purge.number)
            .peekable();
        if pending.peek().is_none() {
            say("  erased on all nodes");
        }
        pending.for_each(|node| say(format!("  {}", node_line(node, purge.number))));
        if let Some(archive) = &list.archive {
            say(format!("  {}", node_line(archive, purge.number)));
        }
    }
    note_remains(&list);
    note(&format!("{} purges", list.purges.len()));
    if list.unconfirmed {
        note("this node reaches no majority, so the list may be out of date");
    }
    Ok(ExitCode::SUCCESS)
}

async fn lift(node: &NodeArgs, blobs: &[String], output: Output) -> anyhow::Result<ExitCode> {
    let blobs = argument::resolve(blobs)?;
    let mut admin = admin_client::connect(node).await?;
    let lifted = admin.lift_purges(LiftPurgesRequest { blobs }).await;
    output.confirm(&lifted.map_err(explain)?.into_inner().message);
    Ok(ExitCode::SUCCESS)
}

async fn fetch_list(admin: &mut admin_client::Client) -> anyhow::Result<ListPurgesResponse> {
    let list = admin.list_purges(ListPurgesRequest {}).await;
    Ok(list.map_err(explain)?.into_inner())
}

/// As [`admin_client::explain`], for calls that nodes of earlier versions do not have.
fn explain(status: tonic::Status) -> anyhow::Error {
    let is_unknown = status.code() == tonic::Code::Unimplemented;
    let error = admin_client::explain(status);
    match is_unknown {
        true => anyhow::anyhow!("either this node runs a weir that cannot purge blobs, or {error}"),
        false => error,
    }
}

/// The progress of a node with the purge of this number.
fn node_line(node: &Node, number: u64) -> String {
    match (node.erased >= number, &*node.obstacle) {
        (true, _) => format!("{}: erased", node.name),
        (false, "") => format!(
            "{}: pending: it is working on it; its log reports any failure",
            node.name
        ),
        (false, obstacle) => format!("{}: pending: {obstacle}", node.name),
    }
}

/// The progress of the bucket with the purge of this number; none without an archive.
fn archive_document(list: &ListPurgesResponse, number: u64) -> Option<Value> {
    let archive = list.archive.as_ref()?;
    let erased = archive.erased >= number;
    let obstacle = (!erased && !archive.obstacle.is_empty()).then_some(&archive.obstacle);
    let remains = (!list.archive_remains.is_empty()).then_some(&list.archive_remains);
    Some(json!({ "url": archive.name, "erased": erased, "obstacle": obstacle, "remains": remains }))
}

fn note_remains(list: &ListPurgesResponse) {
    if !list.archive_remains.is_empty() {
        note(&format!("in the bucket, {}", list.archive_remains));
    }
}

fn node_document(node: &Node, number: u64) -> Value {
    let erased = node.erased >= number;
    let obstacle = (!erased && !node.obstacle.is_empty()).then_some(&node.obstacle);
    json!({ "node": node.name, "erased": erased, "obstacle": obstacle })
}
