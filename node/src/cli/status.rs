//! `weir status`: shows the state of the cluster.

use std::process::ExitCode;

use clap::Args;
use weir_admin::status::Health;

use super::{NodeArgs, admin_client, block_on, say};

/// Show the nodes, the leader, and any degraded guarantees
///
/// Examples:
///   weir status
///   weir status --node http://cache-2:8982 --json
///   weir status --tasks
///   weir status --check || echo "look at the cache"
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(super) struct Status {
    #[command(flatten)]
    node: NodeArgs,
    /// Print one JSON document
    #[arg(long)]
    json: bool,
    /// Exit with 3 if the cluster is degraded, and with 4 if it is unavailable (1: no response)
    #[arg(long)]
    check: bool,
    /// List the background tasks of that node, with their last run and last error
    #[arg(long)]
    tasks: bool,
}

impl Status {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        let (json, status) = block_on(admin_client::status(&self.node))??;
        if self.json {
            say(json);
        } else if self.tasks {
            say(status.tasks_text().trim_end());
        } else {
            say(status.to_text().trim_end());
        }
        Ok(match status.health() {
            Health::Degraded if self.check => ExitCode::from(3),
            Health::Unavailable if self.check => ExitCode::from(4),
            _ => ExitCode::SUCCESS,
        })
    }
}
