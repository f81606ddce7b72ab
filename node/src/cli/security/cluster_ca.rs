//! `weir cluster-ca`: replaces the cluster CA of a running cluster.

use clap::{Args, Subcommand};

use super::ca_rotation::{Rotate, Switch};
use crate::cli::{Output, shared::terminal::json_help};

/// Replace the CA between the nodes
///
/// It also signs the certificates of tls.names. A CA for other certificates of the client
/// port is a directory of files: see `weir certs`.
#[derive(Args)]
#[command(verbatim_doc_comment, mut_args = json_help("Print the progress as JSON"))]
pub(crate) struct ClusterCa {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    output: Output,
}

#[derive(Subcommand)]
enum Command {
    Rotate(Rotate),
    Switch(Switch),
}

impl ClusterCa {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        match self.command {
            Command::Rotate(command) => command.run(self.output).await,
            Command::Switch(command) => command.run(self.output).await,
        }
    }
}
