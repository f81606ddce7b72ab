//! `weir status`: shows the state of the cluster.

use anyhow::bail;
use clap::Args;
use weir_monitor::status::Health;

use crate::cli::{
    NodeArgs, Output, say,
    shared::{runner::Exit, terminal::json_help},
};

/// Show the nodes, the leader, and any degraded guarantees
///
/// Examples:
///   weir status
///   weir status --node http://cache-2:8982 --json
///   weir status --tasks
///   weir status --check || echo "look at the cache"
#[derive(Args)]
#[command(verbatim_doc_comment, mut_args = json_help("Print one JSON document"))]
pub(crate) struct Status {
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    output: Output,
    /// Exit with 3 if the cluster is degraded, and with 4 if it is unavailable (1: no response)
    #[arg(long)]
    check: bool,
    /// List the background tasks of that node, with their last run and last error
    #[arg(long)]
    tasks: bool,
}

impl Status {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        let (status, json) = self.node.status_and_json().await?;
        if self.output.json {
            say(json);
        } else if self.tasks {
            say(status.tasks_text().trim_end());
        } else {
            say(status.to_text().trim_end());
        }
        match status.health() {
            Health::Degraded if self.check => bail!(Exit(3)),
            Health::Unavailable if self.check => bail!(Exit(4)),
            _ => Ok(()),
        }
    }
}
