//! `weir plan`: dry run of a change.

use clap::{Args, Subcommand};
use weir_proto::cluster::PlanRequest;

use crate::cli::{
    NodeArgs, Output,
    shared::{
        plans::{self, Labels},
        settings::assignments,
        terminal::json_help,
    },
};

/// Show the effects of a change without making it
///
/// Shows how many slots (of 16,384) get a new owner, about how many bytes move, how
/// much each node stores afterwards, and the impact of then losing a zone. Without a
/// change, shows the data that is moving now.
///
/// Examples:
///   weir plan
///   weir plan join --zone building-c
///   weir plan drain cache-2
///   weir plan settings replicas=2 write_quorum=1
///   weir plan --json remove cache-3
#[derive(Args)]
#[command(verbatim_doc_comment, mut_args = json_help("Print one JSON document"))]
pub(crate) struct Plan {
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    output: Output,
    #[command(subcommand)]
    change: Option<Change>,
}

#[derive(Subcommand)]
enum Change {
    /// Add a node
    Join {
        /// Its zone
        #[arg(long)]
        zone: String,
        /// Its share of the blobs relative to other nodes, 1 to 64
        #[arg(long, value_name = "N", default_value_t = 1)]
        weight: u32,
    },
    /// Drain a node
    Drain {
        /// The node, by name or id
        #[arg(value_name = "NODE")]
        member: String,
    },
    /// Remove a dead node
    Remove {
        /// The node, by name or id
        #[arg(value_name = "NODE")]
        member: String,
    },
    /// Change zone, host or weight of a node
    Set(Labels),
    /// Change cluster settings
    Settings {
        /// The settings that would change
        #[arg(value_name = "NAME=VALUE", required = true)]
        settings: Vec<String>,
    },
}

impl Plan {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        plans::print(&self.node, request(self.change), self.output).await
    }
}

fn request(change: Option<Change>) -> PlanRequest {
    let mut request = PlanRequest::default();
    match change {
        None => {}
        Some(Change::Join { zone, weight }) => {
            request.add_zone = zone;
            request.add_weight = weight;
        }
        Some(Change::Drain { member }) => request.drain = member,
        Some(Change::Remove { member }) => request.remove = member,
        Some(Change::Set(labels)) => request.relabel = Some(labels.into_request()),
        Some(Change::Settings { settings }) => request.settings = assignments(&settings),
    }
    request
}
