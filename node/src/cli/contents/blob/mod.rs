//! `weir blob`: purges blobs, and lists and lifts purges.

mod argument;
mod purge;

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use weir_core::types::units::display::time_text;
use weir_monitor::status::count_text;
use weir_proto::cluster::{
    LiftPurgesRequest, ListPurgesRequest, ListPurgesResponse, list_purges_response::Node,
};

use crate::cli::{
    NodeArgs, Output, say,
    shared::{
        admin_client,
        terminal::{json_help, note},
    },
};

/// Erase blobs from every disk, such as a file with a leaked secret
#[derive(Args)]
pub(crate) struct Blob {
    #[command(flatten)]
    node: NodeArgs,
    #[command(subcommand)]
    command: BlobCommand,
}

#[derive(Subcommand)]
enum BlobCommand {
    Purge(purge::Purge),
    /// List active purges, and the nodes or the bucket that have not erased their blobs yet
    #[command(mut_args = json_help("Print one JSON document per purge"))]
    Purges {
        #[command(flatten)]
        output: Output,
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
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        match self.command {
            BlobCommand::Purge(purge) => purge.run(&self.node).await,
            BlobCommand::Purges { output } => list(&self.node, output).await,
            BlobCommand::Unpurge { blobs, output } => lift(&self.node, &blobs, output).await,
        }
    }
}

async fn list(node: &NodeArgs, output: Output) -> anyhow::Result<()> {
    let list = fetch_list(&mut node.admin().await?).await?;
    for purge in &list.purges {
        let at = time_text(purge.at);
        if output.json {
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
    note(&count_text(list.purges.len(), "purge"));
    if list.unconfirmed {
        note("this node reaches no majority, so the list may be out of date");
    }
    Ok(())
}

async fn lift(node: &NodeArgs, blobs: &[String], output: Output) -> anyhow::Result<()> {
    let blobs = argument::resolve(blobs)?;
    let mut admin = node.admin().await?;
    let lifted = admin.lift_purges(LiftPurgesRequest { blobs }).await;
    let lifted = lifted?;
    output.confirm(&lifted.into_inner().message);
    Ok(())
}

async fn fetch_list(admin: &mut admin_client::Client) -> anyhow::Result<ListPurgesResponse> {
    let list = admin.list_purges(ListPurgesRequest {}).await;
    Ok(list?.into_inner())
}

/// Formats the progress of a node with the purge `number`.
fn node_line(node: &Node, number: u64) -> String {
    match (node.erased >= number, &*node.obstacle) {
        (true, _) => format!("{}: erased", node.name),
        (false, "") => format!(
            "{}: pending: erasure is in progress; its log reports any failure",
            node.name
        ),
        (false, obstacle) => format!("{}: pending: {obstacle}", node.name),
    }
}

/// Returns the progress of the bucket with the purge `number` as JSON, or `None` if there is no
/// archive.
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
