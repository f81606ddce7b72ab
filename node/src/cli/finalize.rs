//! `weir finalize`: ends an upgrade.

use std::process::ExitCode;

use clap::Args;
use weir_proto::cluster::FinalizeRequest;

use super::{NodeArgs, Output, admin_client, block_on};

/// End an upgrade, after which no node can go back to the version before
///
/// Nodes of a new version of weir write nothing that the version before cannot read, so that
/// both run side by side and each node can go back. What needs a new format is refused until
/// all nodes run the new version and you run this.
///
/// Examples:
///   weir status
///   weir finalize
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(super) struct Finalize {
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    output: Output,
}

impl Finalize {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        block_on(async {
            let mut admin = admin_client::connect(&self.node).await?;
            let answer = admin.finalize(FinalizeRequest {}).await;
            let answer = answer.map_err(admin_client::explain)?;
            self.output.confirm(&answer.into_inner().message);
            Ok(ExitCode::SUCCESS)
        })?
    }
}
