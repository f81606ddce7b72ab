//! `weir finalize`: ends an upgrade.

use std::process::ExitCode;

use clap::Args;
use weir_proto::cluster::FinalizeRequest;

use super::{NodeArgs, Output, admin_client, block_on};

/// Finalize an upgrade, after which no node can be downgraded
///
/// Until then, upgraded nodes write nothing that the previous version cannot read, so
/// both versions can run together and each node can be downgraded. Features that need
/// a new format are rejected until all nodes run the new version and you run this
/// command.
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
            let response = admin.finalize(FinalizeRequest {}).await;
            let response = response.map_err(admin_client::explain)?;
            self.output.confirm(&response.into_inner().message);
            Ok(ExitCode::SUCCESS)
        })?
    }
}
