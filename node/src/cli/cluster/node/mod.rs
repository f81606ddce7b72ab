//! `weir node`: lists, relabels, drains and removes nodes.

mod drain;

use clap::{Args, Subcommand};
use weir_proto::cluster::{PlanRequest, RemoveRequest};

use crate::cli::{
    NodeArgs, Output,
    shared::{
        plans::{self, Labels},
        removal::Immediate,
        terminal::{json_help, note},
    },
};

/// List, change, drain and remove nodes
///
/// A node is given by name (node.name) or by id.
///
/// Examples:
///   weir node list
///   weir node drain cache-2 --wait && weir node remove cache-2
///   weir node remove --dead cache-3
///   weir node set cache-1 --zone building-b
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Node {
    #[command(subcommand)]
    command: NodeCommand,
}

#[derive(Subcommand)]
enum NodeCommand {
    #[command(visible_alias = "ls")]
    List(List),
    Set(Set),
    Drain(drain::Drain),
    #[command(visible_alias = "rm")]
    Remove(Remove),
}

impl Node {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        match self.command {
            NodeCommand::List(command) => command.run().await,
            NodeCommand::Set(command) => command.run().await,
            NodeCommand::Drain(command) => command.run().await,
            NodeCommand::Remove(command) => command.run().await,
        }
    }
}

/// List the nodes with zone, state, blobs and repair
///
/// REPAIR is `settled` when every blob is on its owners, `missing N` while the node
/// fetches blobs that it owns, `sending N` while it holds blobs for others, `short of
/// space` if it evicts blobs that a larger node keeps, and `comparing` before it
/// knows.
///
/// Examples:
///   weir node list
///   weir node list --json
#[derive(Args)]
#[command(verbatim_doc_comment, mut_args = json_help("Print one JSON document"))]
struct List {
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    output: Output,
}

impl List {
    async fn run(self) -> anyhow::Result<()> {
        let status = self.node.status().await?;
        self.output
            .report_indented(status.nodes_text().trim_end(), &status.nodes);
        Ok(())
    }
}

/// Change zone, host or weight of a node
///
/// Blobs then move to their new owners; `weir plan set` shows how many before you
/// change anything. Write the same values into the node's weir.toml.
///
/// Examples:
///   weir node set cache-2 --zone building-b
///   weir node set cache-4 --weight 2
#[derive(Args)]
#[command(verbatim_doc_comment)]
struct Set {
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    labels: Labels,
    #[command(flatten)]
    output: Output,
}

impl Set {
    async fn run(self) -> anyhow::Result<()> {
        let request = self.labels.into_request();
        let mut admin = self.node.admin().await?;
        let response = admin.relabel(request).await?;
        self.output.confirm(&response.into_inner().message);
        Ok(())
    }
}

/// Remove a node from the cluster permanently
///
/// Its id is never reused; a machine that returns joins as a new node. Drain a
/// running node first. Remove a dead one with --dead: the other nodes then restore
/// its copies from theirs.
///
/// The command fails if the last copy of a blob could be lost; --force-lose removes
/// the node anyway.
///
/// Examples:
///   weir node drain cache-2 --wait && weir node remove cache-2
///   weir node remove --dead cache-3
#[derive(Args)]
#[command(verbatim_doc_comment)]
struct Remove {
    #[command(flatten)]
    node: NodeArgs,
    /// The node, by name or id
    #[arg(value_name = "NODE")]
    member: String,
    /// The node is down and will not return
    #[arg(long)]
    dead: bool,
    /// Remove it even if blobs are lost with it
    #[arg(long)]
    force_lose: bool,
    #[command(flatten)]
    removal: Immediate,
    #[command(flatten)]
    output: Output,
}

impl Remove {
    async fn run(self) -> anyhow::Result<()> {
        if self.removal.dry_run {
            note("nothing is changed; this is the plan for the node's removal");
            let request = PlanRequest {
                remove: self.member,
                ..PlanRequest::default()
            };
            return plans::print(&self.node, request, self.output).await;
        }
        let request = RemoveRequest {
            node: self.member,
            dead: self.dead,
            force_lose: self.force_lose,
        };
        let mut admin = self.node.admin().await?;
        let response = admin.remove(request).await?;
        self.output.confirm(&response.into_inner().message);
        Ok(())
    }
}
